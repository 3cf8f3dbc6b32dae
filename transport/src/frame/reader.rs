//! Receiving frames.

use bytes::{Buf, Bytes, BytesMut};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{FrameError, HEADER_BYTES_MAX, LENGTH_PREFIX_BYTES, TAIL_BYTES_MAX};
use crate::wire;

/// Receives frames from any byte stream.
///
/// `recv` is cancel-safe: partly read frames stay in the reader, so it can be used in `select!`.
#[derive(Debug)]
pub struct Reader<R> {
    stream: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    /// Receives frames from `stream`.
    pub fn new(stream: R) -> Reader<R> {
        Reader { stream, buffer: BytesMut::new() }
    }

    /// Returns the next frame's decoded message and the raw bytes after it (its tail), or `None` at a clean end of
    /// stream.
    ///
    /// # Errors
    /// See [`FrameError`]. After an error the stream is unusable.
    pub async fn recv<T: DeserializeOwned>(&mut self) -> Result<Option<(T, Bytes)>, FrameError> {
        let Some((header, tail)) = self.recv_raw().await? else { return Ok(None) };
        let message = wire::decode(&header).map_err(FrameError::HeaderEncoding)?;
        Ok(Some((message, tail)))
    }

    /// Returns the size of the next frame as soon as its length fields have arrived, or `None` at a clean end of
    /// stream. This lets the caller reserve memory before reading the frame. Cancel-safe.
    ///
    /// # Errors
    /// See [`Reader::recv`].
    pub async fn peek_frame_len(&mut self) -> Result<Option<usize>, FrameError> {
        Ok(self.peek_lengths().await?.map(|(header, tail)| LENGTH_PREFIX_BYTES + header + tail))
    }

    /// Like [`Reader::recv`], but returns the header without decoding it.
    ///
    /// # Errors
    /// See [`Reader::recv`].
    pub async fn recv_raw(&mut self) -> Result<Option<(Bytes, Bytes)>, FrameError> {
        let Some((header, tail)) = self.peek_lengths().await? else { return Ok(None) };
        let needed = LENGTH_PREFIX_BYTES + header + tail;
        while self.buffer.len() < needed {
            self.read_more(needed).await?;
        }
        self.buffer.advance(LENGTH_PREFIX_BYTES);
        let header = self.buffer.split_to(header).freeze();
        Ok(Some((header, self.buffer.split_to(tail).freeze())))
    }

    /// Returns the header and tail lengths of the next frame after checking their limits, or `None` at a clean end of
    /// stream.
    async fn peek_lengths(&mut self) -> Result<Option<(usize, usize)>, FrameError> {
        while self.buffer.len() < LENGTH_PREFIX_BYTES {
            if !self.read_more(LENGTH_PREFIX_BYTES).await? {
                return Ok(None);
            }
        }
        let mut lengths = &self.buffer[..];
        let (header, tail) = (lengths.get_u32_le() as usize, lengths.get_u32_le() as usize);
        if header > HEADER_BYTES_MAX {
            return Err(FrameError::HeaderTooLong(header));
        }
        if tail > TAIL_BYTES_MAX {
            return Err(FrameError::TailTooLong(tail));
        }
        Ok(Some((header, tail)))
    }

    /// Reads more of a frame of `needed` bytes. Returns false if the stream ends before the frame's first byte.
    async fn read_more(&mut self, needed: usize) -> Result<bool, FrameError> {
        // Growing the buffer copies its content, so it grows only once for a frame.
        if self.buffer.capacity() < needed {
            self.buffer.reserve(needed - self.buffer.len() + READ_AHEAD_BYTES);
        }
        let read = self.stream.read_buf(&mut self.buffer).await.map_err(FrameError::Read)?;
        match self.buffer.len() {
            _ if read > 0 => Ok(true),
            0 => Ok(false),
            partial => Err(FrameError::Truncated(partial)),
        }
    }
}

/// Buffer space beyond the current frame, so that one read can fetch several small frames.
const READ_AHEAD_BYTES: usize = 8 * 1024;
