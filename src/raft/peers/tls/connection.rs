//! A connection between two nodes, with or without TLS.
//!
//! *Invariants:* a plain connection delivers nothing once the node has stopped allowing plain text.
//!
//! *Not here:* handshakes (`peers::tls`).

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tonic::transport::server::Connected;

pub struct PeerConnection {
    socket: Box<dyn Socket>,
    /// For a plain connection, whether the node requires TLS by now.
    is_forbidden: Option<Arc<AtomicBool>>,
}

pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

impl PeerConnection {
    pub(super) fn plain(tcp: TcpStream, requires_tls: &Arc<AtomicBool>) -> Self {
        Self { socket: Box::new(tcp), is_forbidden: Some(Arc::clone(requires_tls)) }
    }

    pub(super) fn trusted(socket: impl Socket + 'static) -> Self {
        Self { socket: Box::new(socket), is_forbidden: None }
    }

    pub fn simulated(stream: tokio::io::DuplexStream) -> Self {
        Self::trusted(stream)
    }

    fn socket(&mut self) -> io::Result<Pin<&mut Box<dyn Socket>>> {
        if self.is_forbidden.as_ref().is_some_and(|is_forbidden| is_forbidden.load(Ordering::Relaxed)) {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "nodes now authenticate each other"));
        }
        Ok(Pin::new(&mut self.socket))
    }
}

impl Connected for PeerConnection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for PeerConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.socket()?.poll_read(cx, into)
    }
}

impl AsyncWrite for PeerConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        self.socket()?.poll_write(cx, from)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.socket()?.poll_write_vectored(cx, from)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
