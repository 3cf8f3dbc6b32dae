//! What a file or memory is that a deputy maps for its body: whose pages they are from then on.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;

use migration::travel::pages::{PAGE, PAGE_BYTES};
use migration::travel::shared;

use super::{Deputy, descriptors};
use crate::protocol::SharedPart;

/// What a process away from home has mapped there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Mapped {
    /// A file, whose pages home has.
    File,
    /// Memory that the family shares where it is.
    Shared(SharedPart),
    /// Memory that strangers have, too, or with too much in it: the family has to come for it.
    AtHome,
}

impl Deputy {
    /// Whether a file cannot be mapped for a body, but by the program itself: one that it can write through its memory, or memory that
    /// others share and that it wants a copy of.
    pub(super) fn must_map_itself(&self, pid: u32, [_, _, protection, flags, fd, _]: &[u64; 6]) -> bool {
        let is = |flag: i32| flags & u64::from(flag.unsigned_abs()) != 0;
        if self.is_confined() || is(libc::MAP_ANONYMOUS) {
            return false;
        }
        match is(libc::MAP_SHARED) {
            true => protection & libc::PROT_WRITE.unsigned_abs() as u64 != 0 && !is_memory(pid, *fd),
            false => self.shared.has_files() && self.shared.is_open_as(pid, *fd),
        }
    }

    /// What a deputy has mapped at this address for its body.
    pub(super) fn mapped(&mut self, pid: u32, address: i64) -> Mapped {
        if !self.terms.supplements {
            // It maps nothing shared that can be written, and fetches the rest like a file.
            return Mapped::File;
        }
        let family: Vec<u32> = self.pids().collect();
        let mapped = self.shared.mapped(&family, pid, address.cast_unsigned(), self.terms.fills_once);
        mapped.unwrap_or_else(|error| {
            tracing::warn!(pid, %error, "shared memory cannot be had away from home");
            Mapped::AtHome
        })
    }
}

/// Whether a mapping is shared and of a file that is open for writing: what [`migration::travel::layout`] calls a tie.
/// A single page is no database but a flag, as that of dconf, whose users end where it cannot be mapped.
pub(super) fn is_shared_writable(pid: u32, [_, length, _, flags, fd, _]: &[u64; 6]) -> bool {
    let is_shared = flags & SHARED != 0 && flags & ANONYMOUS == 0 && !is_memory(pid, *fd);
    is_shared
        && *length > PAGE
        && descriptors::flags(pid, *fd).is_some_and(|flags| flags & libc::O_ACCMODE != 0)
}

/// Whether a descriptor is of memory that the family can share where it is.
fn is_memory(pid: u32, fd: u64) -> bool {
    let name = fs::read_link(format!("/proc/{pid}/fd/{fd}"));
    name.is_ok_and(|name| shared::is_name(&name.to_string_lossy()))
}

/// The pages that are not empty, if they are few.
pub(super) fn content(file: &File, bytes: u64) -> io::Result<Option<BTreeMap<u64, Vec<u8>>>> {
    let mut content = BTreeMap::new();
    for part in shared::written(file, 0..bytes)? {
        for at in (part.start..part.end).step_by(PAGE_BYTES) {
            let mut page = vec![0; PAGE_BYTES];
            shared::read(file, at, &mut page)?;
            if page.iter().any(|byte| *byte != 0) {
                if content.len() == CONTENT_PAGES_MAX {
                    return Ok(None);
                }
                content.insert(at / PAGE * PAGE, page);
            }
        }
    }
    Ok(Some(content))
}

/// A bit of `MAP_SHARED` and of `MAP_SHARED_VALIDATE`.
const SHARED: u64 = 1;
const ANONYMOUS: u64 = libc::MAP_ANONYMOUS as u64;

/// What travels in the answer to `mmap`.
const CONTENT_PAGES_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn a_little_content_travels_with_the_answer() {
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        file.set_len(1 << 20).unwrap();
        file.write_all_at(&[0; PAGE_BYTES], 0).unwrap();
        file.write_all_at(b"x", 8 * PAGE + 5).unwrap();
        let found = content(&file, 1 << 20).unwrap().unwrap();
        assert_eq!((found.len(), found[&(8 * PAGE)][5]), (1, b'x'));
        file.write_all_at(&[1; (CONTENT_PAGES_MAX + 1) * PAGE_BYTES], 0).unwrap();
        assert_eq!(content(&file, 1 << 20).unwrap(), None);
    }
}
