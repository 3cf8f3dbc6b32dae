//! The terminal dashboard.
//!
//! The caller sends [`Event`]s that carry [`View`](protocol::view::View)s, and executes the [`Request`]s that come
//! back:
//!
//! ```text
//! caller --Event--> update(&mut App, Event) --Option<Request>--> caller
//!                        |
//!                   draw::draw_dashboard(&App, &mut Buffer) --> screen: the changed cells only
//! ```
//!
//! [`update`] and [`draw::draw_dashboard`] use no terminal and no clock; [`run`](fn@run) connects them to both.

#![forbid(unsafe_code)]

mod app;
pub mod draw;
pub mod escape;
mod event;
mod keys;
mod pace;
mod run;
#[cfg(test)]
mod sample;
pub mod screen;
pub mod terminal;
mod theme;

pub use app::{App, update};
pub use event::{Event, Key, Request, RequestOutcome, Signal};
pub use run::run;
pub use theme::Theme;
