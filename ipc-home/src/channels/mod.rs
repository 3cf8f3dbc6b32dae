//! Direct channels: while both ends of a pipe or Unix connection are away from home, its bytes go straight from guest
//! to guest.
//!
//! The kernel object stays at home, empty. Each end has a guest warden that serves its calls from queues
//! ([`Channels`]), and a home warden that has offloaded it ([`Offload`]). Both are state machines that do no I/O and
//! read no clock.
//!
//! ```text
//! guest            home               the other home
//! request ───────▶  ◀──── Offer ────▶   no other process has either end
//! ◀───────── Hold                       the guests connect; pending calls are recalled, new ones wait
//! Held ──────────▶  ◀──── Held ─────▶   still no other process
//! ◀───────── Open   ◀─── Drained ───▶   the unread bytes seed the queues
//!  ⋮
//! ◀───── FallBack                       or the guest starts it, at a call that it cannot serve
//! Remainder ─────▶  ◀── Remainder ──▶   the unread bytes go back into the object
//! ◀───── FellBack   ◀─── Restored ──▶   calls go home again
//! ```
//!
//! 1. A channel buffers no more than the kernel object can hold, so it can fall back at any time.
//! 2. A writer keeps its bytes until they are read, so falling back needs no link between the guests.
//! 3. A channel never reports end of file or an error. It falls back first, and home's kernel reports them.
//! 4. No other output of a family becomes visible before its earlier channel writes have arrived, and no writer sees a
//!    full queue before its reader has been queried ([`PendingPing`]).

mod channel;
mod link;
mod offload;
pub mod partner;
pub mod protocol;
pub mod queue;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use channel::{DirectChannel, Phase};
pub use link::PendingPing;
pub use offload::{Offload, OffloadAction, OffloadEvent};
pub use table::{ChannelAction, Channels};
