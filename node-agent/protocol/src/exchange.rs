//! The codecs of this crate's messages, and the functions of [`ipc_messages::exchange`] that send them.

pub use ipc_messages::exchange::{Encoding, Message, recv_reply, recv_request, send, send_to_warden};
use ipc_messages::message;
use tokio::io::AsyncWrite;
use transport::frame::{FrameError, Writer};
use transport::wire::stored::{self, StorageFormat};
use transport::wire::{self, WireError, extensible};

use crate::api::{Request, Response};
use crate::legacy;
use crate::peer::{PeerRequest, PeerResponse};

message!(Request, wire::decode, wire::to_vec);
message!(Response, legacy::decode_response, legacy::encode_response);
message!(PeerRequest, legacy::decode_peer_request, wire::to_vec);
message!(PeerResponse, wire::decode, wire::to_vec);

/// Sends a request with the marker of a storage format after the first. A receiver that does not know that format
/// replies "unsupported", instead of skipping the fields that it does not know.
pub(crate) async fn send_in_format(
    writer: &mut Writer<impl AsyncWrite + Unpin>,
    request: &Request,
    format: StorageFormat,
) -> Result<(), FrameError> {
    writer.send_raw(&[], &stored::encode(request, format).map_err(FrameError::HeaderEncoding)?).await
}
