//! The messages that agents exchange with each other, with their wardens and with the command line.
#![forbid(unsafe_code)]

pub mod api;
pub mod balance;
pub mod control;
pub mod peer;
pub mod view;
