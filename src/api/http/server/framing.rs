//! Tracks HTTP/1.1 request boundaries, to extract query strings that hyper would reject.
//!
//! hyper rejects request targets of 64 KiB or more. Grafana puts a variable's values into the query string of a GET
//! request, and the names of 3,000 pods exceed that limit. hyper also rejects unescaped quotes and angle brackets,
//! which Prometheus accepts and users type. Such a query string is cut out of the request line before hyper reads the
//! line, and is passed to the handler separately.
//!
//! *Invariants:* apart from extracted query strings, bytes pass through unchanged and in order. Bodies are counted,
//! never buffered. After anything that is not an HTTP/1.1 request, the rest of the connection is left to hyper.
//!
//! *Not here:* reading and writing (`server::stream`), parameters (`api::http::params`).

use std::borrow::Cow;
use std::mem::take;

/// Length of a request target above which its query string is cut out.
const MAX_TARGET_BYTES: usize = 60_000;
/// Maximum size of a request head, including its query string. Larger parameters must be sent as a POST form.
const MAX_HEAD_BYTES: usize = (1 << 20) + MAX_TARGET_BYTES;
/// hyper's limit on the number of headers.
const MAX_HEADERS: usize = 100;

/// Tracks the request boundaries of one connection.
#[derive(Debug, Default)]
pub(super) struct Framing {
    state: FramingState,
    /// Number of request heads forwarded.
    requests: u64,
}

/// The part of the connection that the next byte belongs to.
#[derive(Debug)]
enum FramingState {
    /// The head of a request.
    RequestHead(RequestHead),
    /// A body, or a chunk with its trailing line break, with `remaining` bytes still to come.
    Body { remaining: u64, chunked: bool },
    /// A chunk's size line: the size parsed so far, and whether its digits have ended.
    ChunkSize { size: u64, ended: bool },
    /// The lines after the last chunk. `empty` is true while the current line is empty.
    Trailers { empty: bool },
    /// Another protocol or invalid input, passed through.
    Other,
}

impl Default for FramingState {
    fn default() -> Self {
        Self::RequestHead(RequestHead::default())
    }
}

/// A partly received request head.
#[derive(Debug, Default)]
struct RequestHead {
    /// Bytes read but not yet forwarded.
    buffered: Vec<u8>,
    /// Length of the current line so far.
    line_len: usize,
    /// Whether a non-empty line was seen. Empty lines before a request are skipped, as in hyper.
    has_started: bool,
}

impl RequestHead {
    /// Returns the offset in `rest` after the empty line that ends the head; `None` if the head is still incomplete.
    fn end(&mut self, rest: &[u8]) -> Option<usize> {
        let mut at = 0;
        loop {
            let line_end = memchr::memchr(b'\n', &rest[at..]);
            let part = &rest[at..line_end.map_or(rest.len(), |length| at + length)];
            self.line_len += part.iter().filter(|b| **b != b'\r').count();
            at += part.len() + 1;
            line_end?;
            if self.line_len == 0 && self.has_started {
                return Some(at);
            }
            self.has_started |= self.line_len > 0;
            self.line_len = 0;
        }
    }
}

/// A query string that was cut out of a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CutQuery {
    /// Number of the request on its connection, from 0.
    pub request: u64,
    /// The query string, without the question mark.
    pub query: Vec<u8>,
}

impl Framing {
    /// Whether a request head is incomplete, or no request has arrived yet.
    pub(super) fn awaits_head(&self) -> bool {
        match &self.state {
            FramingState::RequestHead(head) => !head.buffered.is_empty() || self.requests == 0,
            _ => false,
        }
    }

    /// Whether the body of a request is not complete.
    pub(super) fn awaits_body(&self) -> bool {
        !matches!(self.state, FramingState::RequestHead(_) | FramingState::Other)
    }

    /// Bytes read but not yet forwarded.
    pub(super) fn buffered_bytes(&self) -> usize {
        match &self.state {
            FramingState::RequestHead(head) => head.buffered.len(),
            _ => 0,
        }
    }

    /// Returns the bytes of `input` to forward, borrowed if unchanged. Appends extracted query strings to `cut`.
    pub(super) fn process<'a>(&mut self, input: &'a [u8], cut: &mut Vec<CutQuery>) -> Cow<'a, [u8]> {
        let mut rewritten: Option<Vec<u8>> = None;
        let mut rest = input;
        while !rest.is_empty() {
            let from = input.len() - rest.len();
            if let FramingState::RequestHead(head) = &mut self.state {
                let head = take(head);
                let (consumed, head) = self.head(head, rest, cut);
                rest = &rest[consumed..];
                let is_unchanged = matches!(head, Cow::Borrowed(head) if head.len() == consumed);
                if !is_unchanged || rewritten.is_some() {
                    rewritten.get_or_insert_with(|| input[..from].to_vec()).extend_from_slice(&head);
                }
            } else {
                let consumed = self.consume_body(rest);
                if let Some(out) = &mut rewritten {
                    out.extend_from_slice(&rest[..consumed]);
                }
                rest = &rest[consumed..];
            }
        }
        rewritten.map_or(Cow::Borrowed(input), Cow::Owned)
    }

    /// Continues parsing a head. Returns the number of bytes consumed and the bytes to forward.
    fn head<'a>(&mut self, mut head: RequestHead, rest: &'a [u8], cut: &mut Vec<CutQuery>) -> (usize, Cow<'a, [u8]>) {
        let Some(end) = head.end(rest) else {
            head.buffered.extend_from_slice(rest);
            if head.buffered.len() > MAX_HEAD_BYTES {
                self.state = FramingState::Other;
                return (rest.len(), Cow::Owned(head.buffered));
            }
            self.state = FramingState::RequestHead(head);
            return (rest.len(), Cow::Borrowed(&[]));
        };
        let head = if head.buffered.is_empty() {
            Cow::Borrowed(&rest[..end])
        } else {
            head.buffered.extend_from_slice(&rest[..end]);
            Cow::Owned(head.buffered)
        };
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut request = httparse::Request::new(&mut headers);
        if !matches!(request.parse(&head), Ok(httparse::Status::Complete(_))) {
            self.state = FramingState::Other;
            return (end, head);
        }
        self.state = state_after_head(request.headers);
        let number = self.requests;
        self.requests += 1;
        let target = request.path.unwrap_or_default();
        let is_rejected_by_hyper = |query: &str| {
            target.len() > MAX_TARGET_BYTES || memchr::memchr3(b'"', b'<', b'>', query.as_bytes()).is_some()
        };
        let query = target.split_once('?').filter(|(_, query)| is_rejected_by_hyper(query));
        let Some((path, query)) = query else { return (end, head) };
        cut.push(CutQuery { request: number, query: query.as_bytes().to_vec() });
        // `target` is a subslice of `head`.
        let at = target.as_ptr().addr() - head.as_ptr().addr();
        let without_query = [&head[..at + path.len()], &head[at + target.len()..]].concat();
        (end, Cow::Owned(without_query))
    }

    /// Continues through a body and returns the number of bytes consumed.
    fn consume_body(&mut self, rest: &[u8]) -> usize {
        match &mut self.state {
            FramingState::RequestHead(_) => 0,
            FramingState::Other => rest.len(),
            FramingState::Body { remaining, chunked } => {
                let consumed = rest.len().min(usize::try_from(*remaining).unwrap_or(usize::MAX));
                *remaining -= consumed as u64;
                if *remaining == 0 {
                    self.state = if *chunked {
                        FramingState::ChunkSize { size: 0, ended: false }
                    } else {
                        FramingState::default()
                    };
                }
                consumed
            }
            FramingState::ChunkSize { size, ended } => {
                let (byte, digit) = (rest[0], char::from(rest[0]).to_digit(16));
                match digit.filter(|_| !*ended) {
                    Some(digit) => *size = size.saturating_mul(16).saturating_add(u64::from(digit)),
                    None => *ended = true,
                }
                if byte == b'\n' {
                    let is_last = *size == 0;
                    // A chunk is followed by a line end of two bytes.
                    let remaining = size.saturating_add(2);
                    self.state = if is_last {
                        FramingState::Trailers { empty: true }
                    } else {
                        FramingState::Body { remaining, chunked: true }
                    };
                }
                1
            }
            FramingState::Trailers { empty } => {
                match rest[0] {
                    b'\n' if *empty => self.state = FramingState::default(),
                    b'\n' => *empty = true,
                    b'\r' => {}
                    _ => *empty = false,
                }
                1
            }
        }
    }
}

fn state_after_head(headers: &[httparse::Header<'_>]) -> FramingState {
    let header_value = |name| headers.iter().find(|h| h.name.eq_ignore_ascii_case(name)).map(|h| h.value);
    if header_value("upgrade").is_some() {
        return FramingState::Other;
    }
    if header_value("transfer-encoding").is_some() {
        return FramingState::ChunkSize { size: 0, ended: false };
    }
    let length = header_value("content-length").and_then(|v| std::str::from_utf8(v).ok()?.trim().parse().ok());
    match length {
        None | Some(0) => FramingState::default(),
        Some(remaining) => FramingState::Body { remaining, chunked: false },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `input` in chunks of `size`; returns the forwarded bytes and the extracted query strings.
    fn feed(input: &[u8], size: usize) -> (Vec<u8>, Vec<CutQuery>, Framing) {
        let (mut framing, mut cut, mut out) = (Framing::default(), Vec::new(), Vec::new());
        for chunk in input.chunks(size) {
            out.extend_from_slice(&framing.process(chunk, &mut cut));
        }
        (out, cut, framing)
    }

    fn get(path: &str) -> String {
        format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n")
    }

    #[test]
    fn a_long_query_string_is_cut_out_of_any_pipelined_request() {
        let query = "match%5B%5D=up&".repeat(10_000);
        let long = get(&format!("/api/v1/series?{query}"));
        let posts = "POST /a HTTP/1.1\r\nContent-Length: 12\r\n\r\nGET /?x HTTP\
                     POST /b?c HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n\
                     A;x=1\r\nGET /?y\r\n\r\r\n0\r\nT: GET /\r\n\r\n";
        let input = [&get("/short?a=b"), posts, &long, posts, "\r\n", &long, &get("/last")].concat();
        let expected =
            [&get("/short?a=b"), posts, &get("/api/v1/series"), posts, "\r\n", &get("/api/v1/series"), &get("/last")]
                .concat();
        for size in [1, 7, 1000, 16 << 10, input.len()] {
            let (out, cut, framing) = feed(input.as_bytes(), size);
            assert!(out == expected.as_bytes(), "pieces of {size}: {}", String::from_utf8_lossy(&out));
            let numbers: Vec<u64> = cut.iter().map(|c| c.request).collect();
            assert_eq!(numbers, [3, 6], "pieces of {size}");
            assert!(cut.iter().all(|c| c.query == query.as_bytes()));
            assert_eq!((framing.requests, framing.buffered_bytes(), framing.awaits_head()), (8, 0, false));
        }
    }

    #[test]
    fn a_query_that_is_not_escaped_is_cut_out() {
        let input = get("/api/v1/query?query=up{job=\"node\"}>0");
        let (out, cut, _) = feed(input.as_bytes(), 5);
        assert_eq!(String::from_utf8(out).unwrap(), get("/api/v1/query"));
        assert_eq!(cut, [CutQuery { request: 0, query: b"query=up{job=\"node\"}>0".to_vec() }]);
    }

    #[test]
    fn ordinary_requests_are_not_copied() {
        let (mut framing, mut cut) = (Framing::default(), Vec::new());
        assert!(framing.awaits_head());
        let input = get("/api/v1/query?query=up").repeat(3);
        assert!(matches!(framing.process(input.as_bytes(), &mut cut), Cow::Borrowed(_)));
        assert!(!framing.awaits_head());
        assert_eq!(framing.process(b"GET", &mut cut).len(), 0);
        assert!(framing.awaits_head());
    }

    #[test]
    fn other_protocols_pass_unchanged() {
        let endless = "GET /".to_owned() + &"a".repeat(MAX_HEAD_BYTES + 10);
        for input in ["PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nGET /?x", "no request\r\n\r\nat all", &endless] {
            let (out, cut, _) = feed(input.as_bytes(), 4096);
            assert!(out == input.as_bytes() && cut.is_empty());
        }
    }
}
