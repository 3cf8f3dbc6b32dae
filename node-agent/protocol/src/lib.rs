//! The messages that agents exchange with each other ([`peer`], [`balance`]), with their wardens ([`control`]) and with
//! the command line ([`api`], [`view`]).
//!
//! They are sent through [`exchange`] in the [extensible](transport::wire::extensible) encoding, so they can gain
//! fields. Releases that predate that encoding are served by the adapter in `legacy`; no other code depends on their
//! formats.
#![forbid(unsafe_code)]

pub mod api;
pub mod balance;
pub mod exchange;
mod job_limits;
mod legacy;
pub mod peer;
pub mod rates;
pub mod view;

pub use ipc_messages::control;
