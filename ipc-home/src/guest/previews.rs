//! Starts to transfer the data of the next piece of a large read or write while the current piece executes.
//!
//! This data is only a preview. The next piece is still gathered and executed in its turn, and the wardens use the
//! preview in place of its data if the two are equal.

use super::bodies::Bodies;
use super::outbox::Effect;
use super::state::PendingCall;
use crate::protocol::{FileClass, FromBody, NextRead};
use crate::syscall::marshal::{ChunkedIo, PiecewiseKind, gather_classified};

/// Tells home what a read asks for after the piece `split`. It must precede that piece's request.
pub(super) fn announce_next_read(bodies: &mut Bodies, call: &PendingCall, split: Option<ChunkedIo>) {
    let Some((start, bytes)) = split.as_ref().and_then(ChunkedIo::next_piece) else { return };
    let offset = match i64::from(call.nr) {
        libc::SYS_read | libc::SYS_readv => None,
        libc::SYS_pread64 | libc::SYS_preadv => Some(call.args[3].wrapping_add(start)),
        _ => return,
    };
    bodies.outbox.send(call.tid, FromBody::NextRead(NextRead { fd: call.args[0], offset, bytes }));
}

/// Sends the data that a write has after the piece `split`. It must follow that piece's request. Writes to other than
/// regular files are left out, because they are often short, which would waste the preview.
pub(super) fn preview_next_write(bodies: &mut Bodies, call: &PendingCall, split: Option<ChunkedIo>) {
    let next =
        split.filter(|split| split.kind == PiecewiseKind::Write && call.file == Some(FileClass::Regular));
    let Some((start, _)) = next.as_ref().and_then(ChunkedIo::next_piece) else { return };
    let Some(view) = bodies.memory_of(call.tid) else { return };
    if let Ok(piece) = gather_classified(call.class, call.nr, &call.args, start, &view) {
        bodies.outbox.push(Effect::SendPreview { tid: call.tid, tail: piece.input.into() });
    }
}
