//! Spares a new program the two round trips that glibc would cause before `main`: the query of the stack limit, and the
//! `munmap` of the dynamic linker's cache.

use std::collections::HashMap;
use std::ops::Range;

use machine::pid::HomePid;
use machine::procfs::StoppedProcess;
use machine::remote_addr::RemoteAddr;
use rustix::process::Resource;
use serde::{Deserialize, Serialize};

use super::{FamilyEvent, Handler, Verdict};
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;

/// The data that home sends with a new program for its first calls.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartupHints {
    /// The soft and hard `RLIMIT_STACK`, as prlimit(2) returns them.
    stack_limit: Option<[u64; 2]>,
    /// The mapping of `/etc/ld.so.cache`. It holds no lock, so the body need not wait until the deputy has unmapped it.
    linker_cache: Option<Range<u64>>,
}

impl StartupHints {
    /// Collects the hints for a program at home that has at most loaded its libraries.
    #[must_use]
    pub fn new(state: &StoppedProcess, linker_cache: Option<Range<u64>>) -> StartupHints {
        let stack_limit = state.limits.get(Resource::Stack).map(|limit| [limit.current, limit.maximum]);
        let stack_limit = stack_limit.map(|limits| limits.map(|bytes| bytes.unwrap_or(libc::RLIM_INFINITY)));
        StartupHints { stack_limit, linker_cache }
    }
}

/// The stack limits of the programs that have had no contact with home yet. Another process can change a limit at any
/// time, but only contact with home can tell the program so.
#[derive(Debug, Default)]
pub(crate) struct StartupHandler(HashMap<HomePid, [u64; 2]>);

impl Handler for StartupHandler {
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        let limit = self.0.remove(&call.tid)?;
        let [pid, resource, new, old, ..] = call.args;
        let is_query = i64::from(call.nr) == libc::SYS_prlimit64
            && [pid, resource, new] == [0, libc::RLIMIT_STACK.into(), 0]
            && old != 0;
        is_query.then_some(())?;
        let bytes = limit.map(u64::to_le_bytes);
        bodies.memory_of(call.tid)?.store(RemoteAddr::new(old), bytes.as_flattened()).ok()?;
        Some(Verdict::Return(0))
    }

    fn observe(&mut self, _: &mut Bodies, tid: HomePid, _: FamilyEvent<'_>) {
        self.0.remove(&tid);
    }
}

impl StartupHandler {
    pub(crate) fn add_hints(&mut self, bodies: &mut Bodies, pid: HomePid, hints: StartupHints) {
        let Some(process) = bodies.processes.get_mut(&pid) else { return };
        process.home_mappings.linker_cache = hints.linker_cache;
        self.0.extend(hints.stack_limit.map(|limit| (pid, limit)));
    }
}
