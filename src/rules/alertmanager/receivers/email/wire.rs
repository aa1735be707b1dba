//! The stream under lettre's connection. It makes up for what lettre expects of a server, and RFC 5321 does not.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use lettre::transport::smtp::client::AsyncTokioStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

#[derive(Debug)]
pub(super) struct Wire {
    pub stream: Either<TcpStream, TlsStream<TcpStream>>,
    /// Read first. lettre waits for a greeting, which a server does not repeat after STARTTLS.
    pub greeting: &'static [u8],
    /// Whether the first command, which is always EHLO, is still to become HELO.
    pub says_helo: bool,
}

impl AsyncTokioStream for Wire {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        match &self.stream {
            Either::Left(tcp) => tcp.peer_addr(),
            Either::Right(tls) => tls.get_ref().0.peer_addr(),
        }
    }
}

impl AsyncRead for Wire {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.greeting.is_empty() {
            return Pin::new(&mut self.greeting).poll_read(cx, buf);
        }
        let start = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        // Only the code of a reply counts, but lettre fails on a text that is not UTF-8.
        let read = &mut buf.filled_mut()[start..];
        if str::from_utf8(read).is_err() {
            read.iter_mut().filter(|byte| !byte.is_ascii()).for_each(|byte| *byte = b'?');
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Wire {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let helo = buf.strip_prefix(b"EHLO").filter(|_| self.says_helo).map(|rest| [b"HELO", rest].concat());
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, helo.as_deref().unwrap_or(buf)));
        self.says_helo = false;
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
