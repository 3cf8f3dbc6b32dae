//! Sends and receives messages in the encoding that the other side reads.
//!
//! The legacy encoding is the header of a [frame](transport::frame). The current encoding is its tail, which releases
//! of the legacy encoding ignore. A receiver therefore needs no state, and replies in the encoding of the request. A
//! frame with neither header nor tail is the reply to a request that the receiver does not know. A reply in the current
//! encoding can have [additions](Message::encode_additions) in its header, which releases up to 0.3.0 ignore.
//!
//! | sender | how it chooses the encoding |
//! |---|---|
//! | an agent, to another agent | by the version of the connection: [`Encoding::for_peer`] |
//! | the command line | by the agent's greeting |
//! | an agent, to a warden | it sends both: [`send_to_warden`] |

use tokio::io::{AsyncRead, AsyncWrite};
use transport::frame::{FrameError, Reader, Writer};
use transport::text::ERROR_REASONS_MAX;
use transport::version::FIRST_MSGPACK_VERSION;
use transport::wire::{self, WireError, extensible, stored};

use crate::control::{FromWarden, ToWarden};

/// How a message is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// Bincode, as used by the earlier releases built from commits 8a4a5a0 and 162d9ef. It omits the fields that were
    /// [added](wire::added) since.
    LegacyBincode,
    /// The [`extensible`] encoding: `MessagePack`, in which messages can gain fields.
    MessagePack,
}

impl Encoding {
    /// Returns the encoding for a connection to another agent that has negotiated this version.
    #[must_use]
    pub fn for_peer(version: u16) -> Encoding {
        if version >= FIRST_MSGPACK_VERSION { Encoding::MessagePack } else { Encoding::LegacyBincode }
    }
}

/// A request or a reply that can be sent in either encoding.
///
/// The codecs are methods of each type instead of generic functions, so that they are compiled once, in its crate.
pub trait Message: Sized {
    /// Decodes the current encoding, which may follow the marker of a storage format.
    ///
    /// # Errors
    /// See [`stored::decode`].
    fn decode_current(bytes: &[u8]) -> Result<Self, WireError>;

    /// Returns the current encoding.
    ///
    /// # Errors
    /// See [`extensible::encode`].
    fn encode_current(&self) -> Result<Vec<u8>, WireError>;

    /// Decodes the legacy encoding.
    ///
    /// # Errors
    /// See [`wire::decode`].
    fn decode_legacy(bytes: &[u8]) -> Result<Self, WireError>;

    /// Returns the legacy encoding.
    ///
    /// # Errors
    /// See [`wire::encode`].
    fn encode_legacy(&self) -> Result<Vec<u8>, WireError>;

    /// Returns what a variant has gained that has no place for another field.
    fn encode_additions(&self) -> Vec<u8> {
        Vec::new()
    }

    /// Completes a reply with its additions, if they can be read.
    fn decode_additions(&mut self, _bytes: &[u8]) {}

    /// Returns whether the message is within the size limit in both encodings.
    fn fits_size_limit(&self) -> bool {
        self.encode_current().is_ok() && self.encode_legacy().is_ok()
    }
}

/// Implements [`Message`] for a type, with these functions for its legacy encoding, and any further methods.
/// `Message`, `WireError`, `extensible` and `stored` must be in scope.
#[macro_export]
macro_rules! message {
    ($type:ty, $decode_legacy:path, $encode_legacy:path $(, { $($methods:tt)* })?) => {
        impl Message for $type {
            $($($methods)*)?

            fn decode_current(bytes: &[u8]) -> Result<$type, WireError> {
                if stored::has_marker(bytes) { stored::decode(bytes) } else { extensible::decode(bytes) }
            }

            fn encode_current(&self) -> Result<Vec<u8>, WireError> {
                extensible::encode(self)
            }

            fn decode_legacy(bytes: &[u8]) -> Result<$type, WireError> {
                $decode_legacy(bytes)
            }

            fn encode_legacy(&self) -> Result<Vec<u8>, WireError> {
                $encode_legacy(self)
            }
        }
    };
}

message!(ToWarden, wire::decode, wire::to_vec);
message!(FromWarden, wire::decode, wire::to_vec, {
    fn encode_additions(&self) -> Vec<u8> {
        let FromWarden::Refused(reasons) = self else { return Vec::new() };
        let codes = reasons.iter().take(ERROR_REASONS_MAX).map(|reason| reason.code);
        extensible::encode(&codes.collect::<Vec<_>>()).unwrap_or_default()
    }

    fn decode_additions(&mut self, bytes: &[u8]) {
        if let (FromWarden::Refused(reasons), Ok(codes)) = (self, extensible::decode::<Vec<_>>(bytes)) {
            reasons.iter_mut().zip(codes).for_each(|(reason, code)| reason.code = code);
        }
    }
});

/// Sends a request or reply as one frame, in the given encoding.
///
/// # Errors
/// See [`FrameError`].
pub async fn send(
    writer: &mut Writer<impl AsyncWrite + Unpin>,
    message: &impl Message,
    encoding: Encoding,
) -> Result<(), FrameError> {
    match encoding {
        Encoding::LegacyBincode => {
            writer.send_raw(&message.encode_legacy().map_err(FrameError::HeaderEncoding)?, &[]).await
        }
        Encoding::MessagePack => {
            let current = message.encode_current().map_err(FrameError::HeaderEncoding)?;
            writer.send_raw(&message.encode_additions(), &current).await
        }
    }
}

/// Sends a request to a warden in both encodings, because a warden may be older than its agent and sends no greeting.
///
/// # Errors
/// See [`FrameError`].
pub async fn send_to_warden(
    writer: &mut Writer<impl AsyncWrite + Unpin>,
    request: &ToWarden,
) -> Result<(), FrameError> {
    let legacy = request.encode_legacy().map_err(FrameError::HeaderEncoding)?;
    writer.send_raw(&legacy, &request.encode_current().map_err(FrameError::HeaderEncoding)?).await
}

/// Returns the next reply, or `None` at a clean end of stream. Cancel-safe.
///
/// # Errors
/// [`FrameError::UnsupportedRequest`] if the other side does not know the request, or any other [`FrameError`].
pub async fn recv_reply<T: Message>(
    reader: &mut Reader<impl AsyncRead + Unpin>,
) -> Result<Option<T>, FrameError> {
    let Some((legacy, current)) = reader.recv_raw().await? else { return Ok(None) };
    let reply = match (legacy.is_empty(), current.is_empty()) {
        (true, true) => return Err(FrameError::UnsupportedRequest),
        (false, true) => T::decode_legacy(&legacy),
        (_, false) => T::decode_current(&current).map(|mut reply| {
            reply.decode_additions(&legacy);
            reply
        }),
    };
    reply.map(Some).map_err(FrameError::HeaderEncoding)
}

/// Returns the next request and the encoding for its replies, or `None` if the connection is to be closed. A request of
/// a newer version that cannot be decoded gets the reply "unsupported" and is skipped.
pub async fn recv_request<T: Message>(
    reader: &mut Reader<impl AsyncRead + Unpin>,
    writer: &mut Writer<impl AsyncWrite + Unpin>,
) -> Option<(T, Encoding)> {
    loop {
        let (legacy, current) = reader.recv_raw().await.ok()??;
        if current.is_empty() {
            return Some((T::decode_legacy(&legacy).ok()?, Encoding::LegacyBincode));
        }
        if let Ok(request) = T::decode_current(&current) {
            return Some((request, Encoding::MessagePack));
        }
        writer.send_raw(&[], &[]).await.ok()?;
    }
}
