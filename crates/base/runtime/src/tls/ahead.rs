//! A read-ahead buffer below `rustls`, which reads 4 KiB at a time and would need five system calls
//! for a full TLS record.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::byte_stream::ByteStream;

/// Maximum number of bytes read at once: almost two full records.
const READ_MAX: usize = 32 * 1024;

/// A connection of which more is read than was requested. It holds memory only while bytes are
/// left, since most connections are idle.
#[derive(Debug)]
pub(super) struct ReadAhead {
    /// The underlying connection, usually a TCP socket.
    pub(super) byte_stream: ByteStream,
    /// Bytes that were read and not requested yet.
    bytes: Vec<u8>,
    /// The number of these that have been consumed since.
    consumed: usize,
}

impl ReadAhead {
    pub(super) fn new(byte_stream: ByteStream) -> Self {
        Self { byte_stream, bytes: Vec::new(), consumed: 0 }
    }

    /// Returns the connection itself, without the bytes that are left.
    pub(super) fn into_byte_stream(self) -> ByteStream {
        self.byte_stream
    }

    /// Waits for the first byte, which is still there to be read afterwards.
    pub(super) async fn first(&mut self) -> io::Result<u8> {
        poll_fn(|context| match self.buffered().is_empty() {
            true => self.poll_more(context, &mut ReadBuf::new(&mut [])),
            false => Poll::Ready(Ok(())),
        })
        .await?;
        self.buffered().first().copied().ok_or(io::ErrorKind::UnexpectedEof.into())
    }

    fn buffered(&self) -> &[u8] {
        &self.bytes[self.consumed..]
    }

    /// Reads as much as there is. The beginning goes to `buffer`, and the rest is kept. No earlier
    /// bytes may be left.
    fn poll_more(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut space = [MaybeUninit::<u8>::uninit(); READ_MAX];
        let mut read = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut self.byte_stream).poll_read(context, &mut read))?;
        let (now, later) = read.filled().split_at(read.filled().len().min(buffer.remaining()));
        buffer.put_slice(now);
        self.bytes.extend_from_slice(later);
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for ReadAhead {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.buffered().is_empty() {
            return this.poll_more(context, buffer);
        }
        let count = this.buffered().len().min(buffer.remaining());
        buffer.put_slice(&this.buffered()[..count]);
        this.consumed += count;
        if this.buffered().is_empty() {
            (this.bytes, this.consumed) = (Vec::new(), 0);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ReadAhead {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().byte_stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().byte_stream).poll_write_vectored(context, slices)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().byte_stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().byte_stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_record_is_read_at_once_and_an_idle_connection_holds_no_memory() {
        let (mut near, far) = tokio::io::duplex(READ_MAX);
        let mut ahead = ReadAhead::new(ByteStream::Other(Box::new(far)));
        let record: Vec<u8> = (0..16_406_u32).map(|at| (at % 251) as u8).collect();
        near.write_all(&record).await.unwrap();
        assert_eq!(ahead.first().await.unwrap(), record[0]);
        // Bytes that arrive now are left in the socket until the record has been consumed.
        near.write_all(b"next").await.unwrap();
        let mut came = Vec::new();
        while came.len() < record.len() {
            let mut piece = [0; 4_096];
            let count = ahead.read(&mut piece).await.unwrap();
            came.extend_from_slice(&piece[..count]);
        }
        assert!(came == record);
        assert_eq!(ahead.bytes.capacity(), 0);
        let mut piece = [0; 4_096];
        assert_eq!(ahead.read(&mut piece).await.unwrap(), 4);
        assert_eq!(ahead.bytes.capacity(), 0, "a small message is never copied");
        drop(near);
        assert_eq!(ahead.read(&mut piece).await.unwrap(), 0);
        assert_eq!(ahead.first().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
