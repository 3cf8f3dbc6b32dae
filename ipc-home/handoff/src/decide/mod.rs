//! The wardens' decision logic: state machines that do no I/O and read no clock. Each takes one event and returns
//! actions.
//!
//! They are driven by the warden processes, and by the simulator, which runs them in virtual time.

mod guest;
mod home;

pub use guest::{ExitReason, GuestAction, GuestEvent, GuestMachine};
pub use home::{HomeEvent, HomeMachine};

pub use crate::placement::HomeAction;
