//! The body's part of [`crate::proc_files`].

use std::ffi::CStr;

use bytes::Bytes;
use machine::procfs;

use super::{Handler, Verdict};
use crate::guest::calls::replies::Reply;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;
use crate::proc_files::{self, mappings};
use crate::protocol::{FileClass, FromBody};
use crate::syscall::marshal::SLOT_BYTES;

/// Makes the program's own `/proc` files show its body instead of its deputy.
#[derive(Debug, Default)]
pub(crate) struct ProcFilesHandler;

impl Handler for ProcFilesHandler {
    fn before_forward(&mut self, bodies: &mut Bodies, call: &PendingCall, image: &[u8]) -> Option<Verdict> {
        prepare_proc_file(bodies, call, image).map(|reason| Verdict::ComeHome(reason, libc::ENOENT))
    }

    /// Returns the result and outputs of a read of a `/proc` counter file, with the body's counters merged in.
    fn replace_outputs(
        &mut self,
        bodies: &Bodies,
        (nr, args): (u32, &[u64; 6]),
        reply: Reply<'_>,
    ) -> Option<(i64, Bytes)> {
        let FileClass::ProcUsage(pid, counters) = reply.file else { return None };
        let process = bodies.processes.get(&pid)?;
        let deputy_text = str::from_utf8(reply.tail.get(size_of::<u32>()..)?).ok()?;
        let body_text = procfs::read_text(format!("/proc/{}/{}", process.outer_pid, counters.name())).ok()?;
        let mut text = counters.merge(deputy_text, &body_text, process.cpu_ticks_away())?;
        if i64::from(nr) == libc::SYS_pread64 && text.len() < deputy_text.len() {
            // Pad the text, so that a following `pread` starts at the end of home's file.
            text.insert_str(text.rfind('\n')?, &" ".repeat(deputy_text.len() - text.len()));
        }
        let length = u32::try_from(text.len()).ok().filter(|length| u64::from(*length) <= args[2])?;
        Some((length.into(), [&length.to_le_bytes(), text.as_bytes()].concat().into()))
    }
}

/// Prepares a call that may open a `/proc` file about a body's memory, by sending home the content that the file
/// must show. Returns a reason to come home if only the program itself can open the file.
fn prepare_proc_file(bodies: &mut Bodies, call: &PendingCall, image: &[u8]) -> Option<&'static str> {
    if !proc_files::is_open_call(call.nr) || !bodies.can_come_home(call.tid) {
        return None;
    }
    let path = CStr::from_bytes_until_nul(image).ok()?.to_str().ok()?;
    // A bare file name may be relative to an open /proc directory. Home checks what it really is.
    let (pid, name) = proc_files::parse_path(path, call.pid).unwrap_or((call.pid, path));
    let process = bodies.processes.get(&pid)?;
    if !mappings::MAPS_FILE_NAMES.contains(&name) {
        return (path != name && PER_PAGE_PROC_FILES.contains(&name))
            .then_some("opening its pagemap, numa_maps or clear_refs in /proc");
    }
    let source_name = if name == "maps" { "smaps" } else { name };
    let mut text = procfs::read_text(format!("/proc/{}/{source_name}", process.outer_pid)).ok()?;
    if name != "smaps_rollup" {
        let special = process.special_vmas.iter().map(|vma| vma.start..vma.end);
        let hidden: Vec<_> = special.chain([bodies.reserved_region.range()]).collect();
        text = mappings::list_body_mappings(&text, &hidden, name != "maps");
    }
    if text.len() > MAPS_TEXT_BYTES_MAX {
        return Some("reading a /proc list of its mappings that is too long to send");
    }
    bodies.uplink.send_with_tail(call.tid, FromBody::ProcMaps(pid), text.into());
    None
}

/// The files in `/proc/PID` that concern individual pages, which the deputy's files cannot stand in for.
const PER_PAGE_PROC_FILES: [&str; 3] = ["pagemap", "numa_maps", "clear_refs"];

/// Maximum size of a mapping list that home stores for one thread: about 10,000 lines of `maps`.
const MAPS_TEXT_BYTES_MAX: usize = 2 * SLOT_BYTES as usize;
