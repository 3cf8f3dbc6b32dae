//! Sending frames.

use bytes::Bytes;
use serde::Serialize;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::{FrameError, HEADER_BYTES_MAX, LENGTH_PREFIX_BYTES, TAIL_BYTES_MAX};
use crate::wire::{self, WireError};

/// Sends frames on any byte stream.
///
/// A `send` is not cancel-safe: dropping it may leave half a frame on the stream, and every later `send` then fails
/// with [`FrameError::EarlierFrameIncomplete`].
#[derive(Debug)]
pub struct Writer<W> {
    stream: W,
    /// Buffer for the frame being sent, reused to avoid allocations.
    buffer: Vec<u8>,
    /// True while a frame is partly sent.
    is_mid_frame: bool,
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    /// Sends frames on `stream`.
    pub fn new(stream: W) -> Writer<W> {
        Writer { stream, buffer: Vec::new(), is_mid_frame: false }
    }

    /// Sends one frame. A small one is a single write, and so a single packet.
    ///
    /// # Errors
    /// See [`FrameError`].
    pub async fn send<T: Serialize>(&mut self, message: &T, tail: &[u8]) -> Result<(), FrameError> {
        self.encode_header(|buffer| wire::encode(message, buffer), tail.len())?;
        self.write_frame(tail).await
    }

    /// Like [`Writer::send`], with a header that is already encoded.
    ///
    /// # Errors
    /// See [`FrameError`].
    pub async fn send_raw(&mut self, header: &[u8], tail: &[u8]) -> Result<(), FrameError> {
        if header.len() > HEADER_BYTES_MAX {
            return Err(FrameError::HeaderEncoding(WireError::TooLong));
        }
        let copy = |buffer: &mut Vec<u8>| {
            buffer.extend_from_slice(header);
            Ok(())
        };
        self.encode_header(copy, tail.len())?;
        self.write_frame(tail).await
    }

    /// Writes the buffered frame header to the stream, followed by the tail.
    async fn write_frame(&mut self, tail: &[u8]) -> Result<(), FrameError> {
        let is_inline = tail.len() <= TAIL_COPIED_BYTES_MAX;
        if is_inline {
            self.buffer.extend_from_slice(tail);
        }
        self.is_mid_frame = true;
        self.stream.write_all(&self.buffer).await.map_err(FrameError::Write)?;
        if !is_inline {
            self.stream.write_all(tail).await.map_err(FrameError::Write)?;
        }
        self.stream.flush().await.map_err(FrameError::Write)?;
        self.finish_frame();
        Ok(())
    }

    /// Starts a frame: replaces the buffer's content with the two length fields and the header that `encode` appends.
    fn encode_header(
        &mut self,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), WireError>,
        tail_bytes: usize,
    ) -> Result<(), FrameError> {
        if self.is_mid_frame {
            return Err(FrameError::EarlierFrameIncomplete);
        }
        let tail_length = u32::try_from(tail_bytes).ok().filter(|_| tail_bytes <= TAIL_BYTES_MAX);
        let tail_length = tail_length.ok_or(FrameError::TailTooLong(tail_bytes))?;
        self.buffer.clear();
        self.buffer.resize(LENGTH_PREFIX_BYTES, 0);
        encode(&mut self.buffer).map_err(FrameError::HeaderEncoding)?;
        let header_bytes = self.buffer.len() - LENGTH_PREFIX_BYTES;
        let header_length = u32::try_from(header_bytes).expect("frame lengths are far below 4 GiB");
        self.buffer[..4].copy_from_slice(&header_length.to_le_bytes());
        self.buffer[4..LENGTH_PREFIX_BYTES].copy_from_slice(&tail_length.to_le_bytes());
        Ok(())
    }

    /// Marks the frame as sent and shrinks the buffer, so that one large frame does not pin memory for the life of the
    /// stream.
    fn finish_frame(&mut self) {
        self.is_mid_frame = false;
        self.buffer.shrink_to(IDLE_BUFFER_BYTES_MAX);
    }
}

/// Operations specific to QUIC streams.
impl Writer<quinn::SendStream> {
    /// Sends one frame of `message` followed by the raw bytes `tail`, which are handed to QUIC without a copy.
    ///
    /// # Errors
    /// See [`FrameError`].
    pub async fn send_bytes<T: Serialize>(&mut self, message: &T, tail: Bytes) -> Result<(), FrameError> {
        if tail.len() <= TAIL_COPIED_BYTES_MAX {
            return self.send(message, &tail).await;
        }
        self.encode_header(|buffer| wire::encode(message, buffer), tail.len())?;
        let head = Bytes::copy_from_slice(&self.buffer);
        self.is_mid_frame = true;
        let written = self.stream.write_all_chunks(&mut [head, tail]).await;
        written.map_err(|error| FrameError::Write(error.into()))?;
        self.finish_frame();
        Ok(())
    }

    /// Finishes the stream: the peer reads the frames already sent and then a clean end of stream. Later sends fail.
    pub fn finish(&mut self) {
        // This fails only if the stream is already closed.
        let _ = self.stream.finish();
    }

    /// Aborts the stream: the peer may lose frames already sent, and reads an error with this code.
    pub fn reset(&mut self, code: u32) {
        // This fails only if the stream is already closed.
        let _ = self.stream.reset(code.into());
    }
}

/// A frame's raw bytes (its tail) up to this size are copied into the header's buffer, which saves a second write.
const TAIL_COPIED_BYTES_MAX: usize = 16 * 1024;

/// Buffer capacity that an idle sender keeps.
const IDLE_BUFFER_BYTES_MAX: usize = 64 * 1024;
