//! Marshals a call's buffers from the body's memory into the deputy's slot, and back.
//!
//! [`gather`] reads everything that a call needs up front, so no buffer costs a second round trip. It lays the bytes
//! out as they will appear in the *slot*, the shadow thread's argument buffer in the reserved region, and lists the
//! pointers to adjust (*fixups*). [`relocate`] validates the request and fills the slot. After the call has run,
//! [`RelocatedCall::collect_outputs`] extracts what the kernel wrote, and [`OutputDestinations::write_outputs`]
//! copies it into the program's buffers.
//!
//! ```text
//! slot:  | image: inputs, length cells, headers with pointers into the slot | outputs |
//!        0                                                        image.len()         slot_bytes
//! ```
//!
//! The *image* is the initial content of the slot. A *cell* is a pointer or length stored in it. An *anchor* is a part
//! of the slot that must also appear at the program's own address.
//!
//! Each output is bounded by the size of the program's buffer, by the length that the kernel reports, and by the
//! capacity declared in the request. The kernel is never given a buffer size larger than the slot.

mod buffer;
mod contained;
mod futex;
mod gather;
mod home;
mod inaccessible;
mod interfaces;
mod layout;
mod length;
mod memory;
mod message;
mod padding;
mod request;
mod scatter;
mod split;
mod text;
mod value;
pub(crate) mod vector;

pub use contained::BoundsCheckedCall;
pub(crate) use futex::{convert_to_time_left, relocate_futex};
pub(crate) use gather::gather_classified;
pub use gather::{Deviation, GatherError, GatheredCall, gather};
pub use home::{BadCallRequest, RelocatedCall, relocate};
pub(crate) use memory::read_string;
pub use memory::{MemFault, Memory};
pub(crate) use padding::RecordKind;
pub use request::{Fixup, OutputBuf, OutputCondition, OutputLength, PointerSite, Request, RestartBuffer};
pub use scatter::{BadReply, OutputDestinations};
pub use split::{AfterPiece, ChunkedIo, PiecewiseKind};

/// Maximum payload of one call or one piece of a split call, such as the buffer of a `read` or all buffers of a
/// `recvmmsg`.
pub const PAYLOAD_BYTES: u32 = 256 * 1024;

/// Space in the argument buffer for everything except the payload: paths, addresses, control messages and length
/// fields.
pub const SLOT_OVERHEAD_BYTES: u32 = 128 * 1024;

/// Size of the argument buffer that each shadow thread has in the deputy's reserved region.
pub const SLOT_BYTES: u32 = PAYLOAD_BYTES + SLOT_OVERHEAD_BYTES;

#[cfg(test)]
mod tests;
