//! The wardens' decision logic: state machines that do no I/O and read no clock. Each takes one event and returns
//! actions.
//!
//! They are driven by the warden processes, and by the simulator, which runs them in virtual time.

pub(crate) mod cooldown;
pub(crate) mod freezing;
mod guest;
mod home;
pub(crate) mod schedule;

pub use guest::{ExitReason, Guest, GuestAction, GuestEvent};
pub use home::{Home, HomeAction, HomeEvent};
