//! Handles `mremap`. The guest's kernel runs it for anonymous memory. A mapping that the deputy has too can be remapped
//! or overwritten only at home.

use std::ops::Range;

use machine::pid::LocalPid;
use machine::procfs;

use super::{Handler, Verdict};
use crate::guest::memory::mapping::is_mapped_at_home;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;
use crate::syscall::vocabulary::{Route, Special};

/// Decides whether an `mremap` runs on the guest or brings the family home.
#[derive(Debug, Default)]
pub(crate) struct MremapHandler;

impl Handler for MremapHandler {
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        if call.class != Route::Special(Special::Mremap) {
            return None;
        }
        let [start, length, new_length, flags, target, _] = call.args;
        if is_mapped_at_home(bodies, call.tid, start, length) {
            return Some(Verdict::ComeHome("mremap of a file mapping", libc::ENOMEM));
        }
        // The deputy would keep the replaced mapping, and with it the file's locks.
        if flags & libc::MREMAP_FIXED as u64 != 0
            && bodies.can_come_home(call.tid)
            && is_mapped_at_home(bodies, call.tid, target, new_length)
        {
            return Some(Verdict::ComeHome("mremap over a file mapping", libc::ENOMEM));
        }
        let growth = start.saturating_add(length)..start.saturating_add(new_length);
        // Tracked memory that grows in place stays registered, so it would accept the pages of a file that was unmapped
        // there.
        if let Some(process) = bodies.process_of_mut(call.tid)
            && process.home_mappings.page_fetches.overlaps(&growth)
            && is_unmapped(process.outer_pid, &growth)
        {
            process.home_mappings.page_fetches.mark_outdated(growth);
        }
        Some(Verdict::RunLocally)
    }
}

fn is_unmapped(outer_pid: LocalPid, range: &Range<u64>) -> bool {
    let maps = procfs::maps(outer_pid).unwrap_or_default();
    !maps.iter().any(|map| map.start < range.end && range.start < map.end)
}
