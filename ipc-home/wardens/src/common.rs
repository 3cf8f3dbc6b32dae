//! The shared helpers that the home warden uses.

pub(super) use crate::bulk::{await_reply, timeout_unless_progressing};
pub(super) use crate::control_socket::{AgentConnection, AgentRequest, listen};
pub(super) use crate::describe;
pub(super) use crate::endpoints::{call_connection_options, follow_address, reachable_address};
pub(super) use crate::files::write_atomically;
pub(super) use crate::readiness::{Readiness, watch};
