//! Which descriptors are busy enough for home to look whether they can have a way.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::transfer::direction;
use super::usage::descriptor;
use crate::guest::state::Waiting;
use crate::ways::protocol::Descriptor;

/// The forwarded reads and writes of the present second.
#[derive(Debug, Default)]
pub(super) struct Demand {
    calls: HashMap<Descriptor, u32>,
    until: Option<Instant>,
}

impl Demand {
    /// Counts a call that goes home. Its descriptor is returned whenever the count has doubled.
    pub(super) fn count(&mut self, pid: u32, call: &Waiting) -> Option<Descriptor> {
        direction(call.nr)?;
        if self.until.is_none_or(|until| call.began >= until) {
            self.until = Some(call.began + Duration::from_secs(1));
            self.calls.clear();
        }
        let descriptor = descriptor(pid, call.args[0]);
        let calls = self.calls.entry(descriptor).or_default();
        *calls += 1;
        (*calls >= CALLS_MIN && calls.is_power_of_two()).then_some(descriptor)
    }
}

/// Opening and folding a way takes about as long as so many forwarded calls.
const CALLS_MIN: u32 = 32;
