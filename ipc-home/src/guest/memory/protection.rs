//! Checks the page protection of a body. `/proc/PID/mem` ignores protection, so it is checked before each access
//! through that file.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::ops::Range;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::{kernel, pagemap, procmap};
use migration::travel::pages::PAGE;

/// How a system call accesses memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

impl Access {
    fn is_allowed_by(self, protection: u32) -> bool {
        // On x86 a writable page is always readable.
        let any_of = match self {
            Access::Read => libc::PROT_READ | libc::PROT_WRITE,
            Access::Write => libc::PROT_WRITE,
        };
        protection.cast_signed() & any_of != 0
    }
}

/// Returns the end of the longest prefix of `range` that allows the access, or `None` if the kernel lacks
/// `PROCMAP_QUERY` (Linux 6.11).
pub(crate) fn query_accessible_end(maps: Option<&File>, range: Range<u64>, access: Access) -> Option<u64> {
    let maps = maps.filter(|_| kernel::has_async_write_tracking())?;
    let mut at = range.start;
    while at < range.end {
        match procmap::find_mapping(maps, at).ok()? {
            Some((mapping, protection)) if access.is_allowed_by(protection) => at = mapping.end,
            _ => return Some(at),
        }
    }
    Some(range.end)
}

/// Like [`query_accessible_end`], but parses `/proc/PID/maps`, which works on any kernel and is much slower.
pub(crate) fn scan_accessible_end(pid: LocalPid, range: Range<u64>, access: Access) -> Option<u64> {
    let lines = BufReader::new(File::open(format!("/proc/{pid}/maps")).ok()?).split(b'\n');
    let mut at = range.start;
    for line in lines {
        let mapping = procfs::parse_map_line(&String::from_utf8_lossy(&line.ok()?))?;
        if mapping.end <= at {
            continue;
        }
        if mapping.start > at || !access.is_allowed_by(mapping.protection) {
            break;
        }
        at = mapping.end;
        if at >= range.end {
            break;
        }
    }
    Some(at.min(range.end))
}

/// Returns the first page in `range` that faults because of `MADV_GUARD_INSTALL`, which its mapping does not show.
pub(crate) fn first_guard_page(pagemap: Option<&File>, range: Range<u64>) -> Option<u64> {
    let pagemap = pagemap.filter(|_| !range.is_empty())?;
    pagemap::first_guard_page(pagemap, range.start & !(PAGE - 1), range.end.checked_next_multiple_of(PAGE)?)
}
