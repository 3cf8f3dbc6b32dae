//! Direct ways: while both ends of a pipe or a Unix connection are away, its bytes go from guest to guest.
//!
//! The kernel's object stays at home, empty. Each end has a guest warden, which answers its calls from queues ([`Ways`]), and a
//! home warden, which has lent it out ([`Loan`]). Both are state machines without socket, clock or process.
//!
//! ```text
//! guest            home               the other home
//!  a wish ───────▶  ◀──── Offer ────▶   nobody else has either end
//!  ◀──────── Hold                       the guests meet; calls under way are taken back, new ones wait
//!  Held ─────────▶  ◀──── Held ─────▶   still nobody else
//!  ◀──────── Open   ◀─── Drained ───▶   what was unread is the beginning of the queues
//!  ⋮
//!  ◀──────── Fold                       or the guest begins, at a call that it cannot answer
//!  Rest ─────────▶  ◀──── Rest ─────▶   what is unread goes back into the object
//!  ◀────── Folded   ◀──── Poured ───▶   calls go home again
//! ```
//!
//! 1. A way holds no more than the object takes, so it can be folded at any time.
//! 2. A writer keeps its bytes until they are read, so folding needs no link between the guests.
//! 3. A way has no end of file and no error: it is folded first, and home's kernel gives them.
//! 4. Nobody hears from a family before its earlier bytes have arrived, and no writer is told of a full queue before its reader
//!    was asked ([`Probe`]).

mod link;
mod loan;
pub mod protocol;
pub mod queue;
mod table;
pub mod talk;
#[cfg(test)]
mod tests;
mod way;

pub use link::Probe;
pub use loan::{Loan, LoanAction, LoanEvent};
pub use table::{Output, Ways};
pub(crate) use way::{Phase, Way};
