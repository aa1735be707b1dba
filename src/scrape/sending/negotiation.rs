//! Decides whether a destination gets zstd or snappy.
//!
//! *Flow:* a destination starts with snappy, which every receiver takes. It changes to zstd after a success that lists
//! zstd in `Accept-Encoding` (RFC 7694), or that comes from a VictoriaMetrics which confirms vmagent's handshake.
//!
//! *Invariants:* other receivers get neither zstd nor a handshake. The receiver behind a URL can change with every
//! request, so each answer to zstd must show again that the receiver takes it.
//!
//! *Not here:* sending the requests (`destination`).

use std::time::Duration;

use hyper::header::ACCEPT_ENCODING;
use parking_lot::Mutex;
use tokio::time::Instant;

use metrolith_net::http_client::Response;

/// VictoriaMetrics answers `1` to a write with this parameter if it takes zstd.
pub const VM_HANDSHAKE: &str = "get_vm_proto_version";
/// VictoriaMetrics and vmagent set it on every response.
const VM_HEADER: &str = "x-server-hostname";
/// The time between two attempts to change to zstd. Receivers of mixed versions cost a few requests this often.
const PAUSE: Duration = Duration::from_secs(60);

/// Serves one destination on one node.
#[derive(Default)]
pub(super) struct Negotiation(Mutex<State>);

#[derive(Default)]
enum State {
    #[default]
    Unknown,
    SnappyUntil(Instant),
    Zstd,
}

/// What a response says about its receiver.
pub(super) enum Offer {
    Zstd,
    /// It is a VictoriaMetrics, whose early versions lack zstd.
    VmHandshake,
}

impl Negotiation {
    pub(super) fn allows_zstd(&self) -> bool {
        matches!(*self.0.lock(), State::Zstd)
    }

    /// Returns the offer in a successful response, at most once in a [`PAUSE`] and only while snappy is in use.
    pub(super) fn next_offer(&self, success: &Response) -> Option<Offer> {
        let mut state = self.0.lock();
        let is_due = match *state {
            State::Unknown => true,
            State::SnappyUntil(end) => Instant::now() >= end,
            State::Zstd => false,
        };
        let offer = is_due.then(|| offer_in(success)).flatten()?;
        *state = State::SnappyUntil(Instant::now() + PAUSE);
        Some(offer)
    }

    pub(super) fn use_zstd(&self) {
        *self.0.lock() = State::Zstd;
    }

    pub(super) fn fall_back(&self) {
        *self.0.lock() = State::SnappyUntil(Instant::now() + PAUSE);
    }
}

/// Whether the response to a request with zstd comes from a receiver that could read it. A success alone is no proof:
/// a gateway may queue bodies that it never reads.
pub(super) fn has_understood_zstd(response: &Response) -> bool {
    match offer_in(response) {
        Some(Offer::Zstd) => true,
        Some(Offer::VmHandshake) => response.status.is_success(),
        None => false,
    }
}

fn offer_in(response: &Response) -> Option<Offer> {
    let lists = response.headers.get_all(ACCEPT_ENCODING).iter().filter_map(|list| list.to_str().ok());
    if lists.flat_map(|list| list.split(',')).any(|coding| coding.trim().eq_ignore_ascii_case("zstd")) {
        return Some(Offer::Zstd);
    }
    response.headers.contains_key(VM_HEADER).then_some(Offer::VmHandshake)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sending::tests::response;

    fn with_header(status: u16, name: &'static str, value: &str) -> Response {
        let mut response = response(status);
        response.headers.insert(name, value.parse().unwrap());
        response
    }

    #[test]
    fn only_a_receiver_that_shows_it_has_understood_zstd() {
        for (response, is_understood) in [
            (with_header(400, "accept-encoding", "gzip, ZSTD"), true),
            (with_header(204, VM_HEADER, "a"), true),
            (with_header(400, VM_HEADER, "a"), false),
            (with_header(204, "accept-encoding", "zstd;q=0, snappy"), false),
            (response(204), false),
        ] {
            assert_eq!(has_understood_zstd(&response), is_understood, "{:?}", response.headers);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn zstd_is_tried_again_after_a_pause() {
        let (negotiation, offer) = (Negotiation::default(), with_header(204, "accept-encoding", "zstd"));
        assert!(negotiation.next_offer(&response(204)).is_none() && !negotiation.allows_zstd());
        for _ in 0..2 {
            assert!(negotiation.next_offer(&offer).is_some());
            negotiation.use_zstd();
            assert!(negotiation.allows_zstd());
            negotiation.fall_back();
            assert!(negotiation.next_offer(&offer).is_none() && !negotiation.allows_zstd());
            tokio::time::sleep(PAUSE).await;
        }
    }
}
