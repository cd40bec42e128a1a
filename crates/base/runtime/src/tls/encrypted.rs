//! A TLS connection after its handshake, which is closed if the certificate of its other end is
//! revoked or its CA is removed.
//!
//! `TlsMaterial` is this process's loaded certificates and keys. `ReadAhead` buffers the reads from
//! the underlying `ByteStream`, below the encryption.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;

use super::ahead::ReadAhead;
use super::keyring::TlsMaterial;
use super::open::PeerCertificate;
use super::problems;
use crate::byte_stream::ByteStream;

/// An encrypted connection. It fails once the certificate of its other end is no longer accepted.
#[derive(Debug)]
pub(crate) struct TlsConnection {
    stream: TlsStream<ReadAhead>,
    /// The certificate of the other end, if it has presented one and the files are watched for
    /// changes.
    peer: Option<Arc<PeerCertificate>>,
    /// The unsupported property of our certificate, to explain a refusal.
    own_problem: Option<Arc<str>>,
}

impl TlsConnection {
    pub(super) fn new(
        stream: TlsStream<ReadAhead>,
        peer: Option<Arc<PeerCertificate>>,
        own: &TlsMaterial,
    ) -> Self {
        Self { stream, peer, own_problem: own.own_problem.clone() }
    }

    /// Returns the connection below the encryption.
    pub(crate) fn byte_stream(&mut self) -> &mut ByteStream {
        &mut self.stream.get_mut().0.byte_stream
    }

    /// Returns the stream, if the other end may still use it.
    fn accepted(self: Pin<&mut Self>) -> io::Result<Pin<&mut TlsStream<ReadAhead>>> {
        let Self { stream, peer, .. } = self.get_mut();
        if let Some(peer) = peer {
            peer.check()?;
        }
        Ok(Pin::new(stream))
    }
}

impl AsyncRead for TlsConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = self.as_mut().accepted()?.poll_read(context, buffer);
        match (read, &self.peer) {
            (Poll::Ready(Err(error)), _) => {
                Poll::Ready(problems::end_of_reading(error, self.own_problem.as_deref()))
            }
            // An idle reader is also woken, with an error, once the certificate is refused.
            (Poll::Pending, Some(peer)) => peer.poll_refused(context),
            (read, _) => read,
        }
    }
}

impl AsyncWrite for TlsConnection {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.accepted()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.accepted()?.poll_write_vectored(context, slices)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.accepted()?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.accepted()?.poll_shutdown(context)
    }
}
