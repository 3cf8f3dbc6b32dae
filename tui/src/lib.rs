//! The terminal dashboard.
//!
//! The caller sends [`Event`]s that carry [`View`](protocol::view::View)s, and executes the [`Request`]s that come
//! back:
//!
//! ```text
//! caller --Event--> update(&mut App, Event) --Option<Request>--> caller
//!                        |
//!                   draw::draw_dashboard(&mut App, &mut Buffer) --> screen: the changed cells only
//! ```
//!
//! `data` keeps what has arrived and what follows from it, `tables` declares each table's rows and columns, and `table`
//! sorts, filters and nests any of them. Only the tables of the current view are kept up to date.
//!
//! [`update`] and [`draw::draw_dashboard`] use no terminal and no clock; [`run`](fn@run) connects them to both.

#![forbid(unsafe_code)]

mod app;
mod data;
pub mod draw;
mod event;
mod format;
mod graph;
mod keys;
mod pace;
mod request;
mod run;
pub mod screen;
mod scroll;
mod table;
mod tables;
pub mod terminal;
mod text;
mod theme;

pub use app::{App, update};
pub use event::{
    Event, JobList, Key, LOG_BYTES_MAX, LogTail, MouseAction, MoveOption, PROCESSES_MAX, RequestOutcome,
    Subscription, UserUsage,
};
pub use request::{Request, Signal};
pub use run::run;
pub use theme::{Charset, Theme};
