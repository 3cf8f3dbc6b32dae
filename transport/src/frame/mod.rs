//! Frames: a typed header and a raw tail, over a QUIC stream or any other byte stream.
//!
//! ```text
//! 0        4        8                 8 + H             8 + H + T
//! | H: u32 | T: u32 | header, H bytes | tail, T bytes   |          (little endian)
//! ```
//!
//! The header is a message in the [wire](crate::wire) encoding. The tail is raw bytes that bypass serde, such as memory
//! pages and system call buffers.

mod reader;
mod writer;

use std::io;

pub use reader::Reader;
pub use writer::Writer;

use crate::wire::{MESSAGE_BYTES_MAX, WireError};

/// Sends frames on a QUIC stream. Dropping it finishes the stream after the frames already sent.
pub type FrameSender = Writer<quinn::SendStream>;

/// Receives frames from a QUIC stream. Dropping it asks the peer to stop sending.
pub type FrameReceiver = Reader<quinn::RecvStream>;

/// Longest header of a frame, in bytes.
pub const HEADER_BYTES_MAX: usize = MESSAGE_BYTES_MAX;

/// Maximum size of a frame's tail, the raw bytes after its encoded header. It fits one batch of memory pages.
pub const TAIL_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Size of the two fields at the start of a frame, which give the lengths of its header and its raw tail.
const LENGTH_PREFIX_BYTES: usize = 8;

/// An error from sending or receiving a frame. The stream is unusable afterwards, except after a sender's
/// [`FrameError::HeaderEncoding`] or [`FrameError::TailTooLong`], where nothing was sent.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The header could not be encoded or decoded.
    #[error("cannot encode or decode the frame header")]
    HeaderEncoding(#[source] WireError),
    /// The peer declared a header longer than [`HEADER_BYTES_MAX`].
    #[error("frame header of {0} bytes, at most {HEADER_BYTES_MAX} are allowed")]
    HeaderTooLong(usize),
    /// The raw bytes after the frame's header exceed [`TAIL_BYTES_MAX`], or the peer declared that they do.
    #[error("frame tail of {0} bytes, at most {TAIL_BYTES_MAX} are allowed")]
    TailTooLong(usize),
    /// The stream could not be written: the peer stopped it or the connection is gone.
    #[error("cannot write a frame to the stream")]
    Write(#[source] io::Error),
    /// The stream could not be read: the peer reset it or the connection is gone.
    #[error("cannot read a frame from the stream")]
    Read(#[source] io::Error),
    /// The stream ended in the middle of a frame.
    #[error("stream ended inside a frame, {0} bytes into it")]
    Truncated(usize),
    /// The peer has replied that it does not know the request.
    #[error("the request is not supported by the peer's version of homing")]
    UnsupportedRequest,
    /// An earlier `send` was cancelled or failed halfway, so the peer could not find the start of this frame.
    #[error("stream is unusable: an earlier frame was only partly sent")]
    EarlierFrameIncomplete,
}

#[cfg(test)]
mod tests;
