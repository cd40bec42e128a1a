//! The byte stream below a connection: TCP, TLS over another stream, or a simulated transport.

use std::fmt::Debug;
use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::tls::{ServerTls, TlsConnection};

/// A stream of bytes in both directions, over whatever a simulated network uses.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin + Debug {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + Debug> Transport for T {}

/// Real TCP is not boxed: the hot path has no virtual call, with or without encryption.
#[derive(Debug)]
pub(crate) enum ByteStream {
    Tcp(TcpStream),
    /// An encrypted connection over another byte stream.
    Tls(Box<TlsConnection>),
    /// An accepted connection before its TLS handshake. Nothing can be read or written, so a server
    /// that forgets the handshake serves no client.
    BeforeHandshake(Box<ByteStream>, ServerTls),
    Other(Box<dyn Transport>),
}

impl ByteStream {
    /// Registers the socket with the current runtime instead of its previous one.
    pub(crate) fn register(&mut self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => {
                *stream = TcpStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?;
                Ok(())
            }
            Self::Tls(stream) => stream.byte_stream().register(),
            Self::BeforeHandshake(stream, _) => stream.register(),
            Self::Other(_) => Ok(()),
        }
    }
}

fn no_handshake<T>() -> Poll<io::Result<T>> {
    Poll::Ready(Err(io::Error::new(io::ErrorKind::NotConnected, "the handshake has not completed")))
}

/// Forwards a call to the stream within a [`ByteStream`].
macro_rules! forward {
    ($byte_stream:expr, $stream:ident => $call:expr) => {
        match $byte_stream.get_mut() {
            ByteStream::Tcp($stream) => $call,
            ByteStream::Tls(stream) => {
                let $stream = &mut **stream;
                $call
            }
            ByteStream::BeforeHandshake(..) => no_handshake(),
            ByteStream::Other($stream) => $call,
        }
    };
}

impl AsyncRead for ByteStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        forward!(self, stream => Pin::new(stream).poll_read(context, buffer))
    }
}

impl AsyncWrite for ByteStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        forward!(self, stream => Pin::new(stream).poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        forward!(self, stream => Pin::new(stream).poll_write_vectored(context, slices))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward!(self, stream => Pin::new(stream).poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward!(self, stream => Pin::new(stream).poll_shutdown(context))
    }
}
