//! The files and shared memory that a family has mapped: where their pages are kept, and who else may change them.

pub(super) mod content_keys;
pub mod files;
pub(super) mod generations;
mod guard;
pub(super) mod leases;
pub(super) mod mounts;
pub(super) mod private_files;
pub(super) mod shared;
mod unmapped;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;

use machine::pid::LocalPid;
use machine::remote_addr::RemoteAddr;
use migration::pinned::PinnedFile;
use migration::travel;
use migration::travel::layout::is_jvm_perf_data;
use migration::travel::name_caches::NssCache;
use migration::travel::pages::{PAGE, PAGE_BYTES};
use transport::wire;

use self::content_keys::ContentKeys;
use self::shared::MappingFamily;
use super::calls::work::{Call, MAP_ANONYMOUS, MAP_SHARED};
use super::policy::Policy;
use super::process::Processes;
use super::{FileLeases, SharedMemory, descriptors};
use crate::protocol::SharedMapping;
use crate::syscall::marshal::RelocatedCall;

/// The kind of object that a migrated process has mapped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MappingKind {
    /// A file, whose pages are fetched from home.
    File,
    /// Shared memory of the family, which is kept on the guest.
    Shared(SharedMapping),
    /// Shared memory that stays at home, where the deputy accesses it for the body.
    HomeShared,
    /// Shared memory that would stay at home if it were smaller. The family must come home.
    TooLargeToStayHome,
    /// Shared memory that processes outside the family also use, or that has too much content to send. The family must
    /// come home.
    UnusableOnGuest,
}

/// How an `mmap` of a body is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MmapPlan {
    /// The deputy maps it, and the body gets copies of the pages.
    MapInDeputy,
    /// The family comes home, where the program makes the call.
    ComeHome,
    /// The call fails with ENODEV, as on a file system without `mmap`; programs have a fallback for that.
    Refuse,
}

/// The shared memory and the file mappings of a family, whose pages exist both at home and on the guest.
#[derive(Debug)]
pub(crate) struct MappedObjects {
    pub(super) shared: SharedMemory,
    pub(super) leases: FileLeases,
    keys: ContentKeys,
}

impl MappedObjects {
    pub(super) fn new(shared: SharedMemory, leases: FileLeases) -> MappedObjects {
        MappedObjects { shared, leases, keys: ContentKeys::new() }
    }

    /// Decides how to serve an `mmap`. This leases the file before the body can see any page of it.
    pub(super) fn plan_mmap(&mut self, pid: LocalPid, args: &[u64; 6], is_confined: bool) -> MmapPlan {
        let [_, length, _, flags, fd, _] = *args;
        // A zero length makes the call fail. Let the kernel choose the errno.
        if flags & MAP_ANONYMOUS != 0 || length == 0 {
            return MmapPlan::MapInDeputy;
        }
        // The kernel takes the descriptor as an int.
        let fd = fd & u64::from(u32::MAX);
        // The body's copy would have small pages.
        if travel::shared::is_huge_memfd(pid, fd) {
            return if is_confined { MmapPlan::Refuse } else { MmapPlan::ComeHome };
        }
        if flags & MAP_SHARED == 0 {
            // The current content of the family's shared memory is at the guest.
            let is_stale = self.shared.has_openable_objects() && self.shared.is_object_fd(pid, fd);
            return if is_stale { MmapPlan::ComeHome } else { MmapPlan::MapInDeputy };
        }
        let name = PinnedFile::from_descriptor(pid, fd).and_then(|file| file.name()).unwrap_or_default();
        if NssCache::from_path(&name).is_some() {
            return MmapPlan::Refuse;
        }
        let is_memory =
            travel::shared::is_shared_memory_fd(pid, fd) && !self.leases.fd_writes_mapped_file(pid, fd);
        if is_memory || is_jvm_perf_data(&name) || self.leases.monitor_descriptor(pid, fd) {
            return MmapPlan::MapInDeputy;
        }
        // The protection does not matter: `write` and `mprotect` can change a file behind a read-only mapping.
        if !is_confined {
            MmapPlan::ComeHome
        } else if length <= PAGE && name.rsplit('/').nth(1) == Some("dconf") {
            // dconf aborts without its flag file, which only announces new settings.
            MmapPlan::MapInDeputy
        } else {
            MmapPlan::Refuse
        }
    }

    /// Returns whether a descriptor accesses shared memory whose content is on the guest. If `checks_files` is set, also
    /// whether it writes to a file of which the guest has copies.
    pub(super) fn is_mapped_on_guest(&self, pid: LocalPid, fd: u64, checks_files: bool) -> bool {
        self.shared.has_openable_objects() && self.shared.is_object_fd(pid, fd)
            || checks_files && self.leases.must_check_own_writes && self.leases.fd_writes_mapped_file(pid, fd)
    }

    /// Returns whether a call would access shared memory whose content is on the guest, or change a file of which the
    /// guest has copies.
    pub(super) fn call_touches_mapping(
        &self,
        policy: &Policy,
        pid: LocalPid,
        nr: u32,
        placed: &RelocatedCall,
        slot: RemoteAddr,
        can_come_home: bool,
    ) -> bool {
        let checks_memory = self.shared.has_openable_objects();
        // Only the program can resolve the path, which may name the memory. A confined family's memory has no name, and
        // confinement has replaced any link in `/proc` by its text.
        if checks_memory && i64::from(nr) == libc::SYS_truncate && !policy.is_confined() {
            return true;
        }
        let checks_files = self.leases.must_check_own_writes && can_come_home;
        let conflicts = |fd| self.is_mapped_on_guest(pid, fd, checks_files);
        (checks_memory || checks_files)
            && descriptors::fds_with_content_access(nr, placed, slot).into_iter().any(conflicts)
    }

    /// Returns the source of keys for the page store. A confined family has none, so its guest learns nothing about
    /// files beyond the pages that it may read.
    pub(super) fn content_keys(&self, policy: &Policy) -> Option<&ContentKeys> {
        (!policy.is_confined()).then_some(&self.keys)
    }

    /// Returns the tail of the reply to an `mmap` of a file with this result: the mapping's content, if it has a key.
    pub(super) fn describe_new_mapping(
        &self,
        policy: &Policy,
        pid: LocalPid,
        call: &Call,
        result: i64,
    ) -> Vec<u8> {
        let mut tail = Vec::new();
        if let (Some(keys), Ok(address)) = (self.content_keys(policy), u64::try_from(result))
            && let Some(part) = &call.mapped_part
            && let Some(content) =
                keys.describe_new(pid, (address, part), call.creates_shared_mapping, &self.leases)
        {
            // After an error the tail is still empty, and the guest fetches the pages.
            let _ = wire::encode(&content, &mut tail);
        }
        tail
    }

    /// Classifies the mapping that the deputy has made at this address for its body.
    pub(super) fn classify_mapping(
        &mut self,
        policy: &Policy,
        processes: &Processes,
        pid: LocalPid,
        address: i64,
    ) -> MappingKind {
        let ids = processes.iter().flat_map(|process| process.home_shared.mapped_objects());
        let family = MappingFamily {
            pids: processes.pids().collect(),
            home_shared_ids: ids.collect(),
            is_confined: policy.is_confined(),
        };
        let mapped = self.shared.classify_mapping(pid, address.cast_unsigned(), &family, &mut self.leases);
        mapped.unwrap_or_else(|error| {
            tracing::warn!(%pid, %error, "cannot use this shared memory on a guest; the family must come home");
            MappingKind::UnusableOnGuest
        })
    }
}

/// Returns the non-zero pages of a file by offset, or `None` if there are more than [`MMAP_REPLY_PAGES_MAX`].
pub(super) fn read_nonzero_pages(file: &File, bytes: u64) -> io::Result<Option<BTreeMap<u64, Vec<u8>>>> {
    let mut content = BTreeMap::new();
    for at in
        travel::shared::data_ranges(file, 0..bytes)?.into_iter().flat_map(|part| part.step_by(PAGE_BYTES))
    {
        let mut page = vec![0; PAGE_BYTES];
        travel::shared::read(file, at, &mut page)?;
        if page.iter().any(|byte| *byte != 0) {
            if content.len() == MMAP_REPLY_PAGES_MAX {
                return Ok(None);
            }
            content.insert(at / PAGE * PAGE, page);
        }
    }
    Ok(Some(content))
}

/// Maximum number of non-zero pages of shared memory that home sends to the guest in its reply to `mmap`.
const MMAP_REPLY_PAGES_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn only_small_content_is_sent_with_the_reply() {
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        file.set_len(1 << 20).unwrap();
        file.write_all_at(&[0; PAGE_BYTES], 0).unwrap();
        file.write_all_at(b"x", 8 * PAGE + 5).unwrap();
        let found = read_nonzero_pages(&file, 1 << 20).unwrap().unwrap();
        assert_eq!((found.len(), found[&(8 * PAGE)][5]), (1, b'x'));
        file.write_all_at(&[1; (MMAP_REPLY_PAGES_MAX + 1) * PAGE_BYTES], 0).unwrap();
        assert_eq!(read_nonzero_pages(&file, 1 << 20).unwrap(), None);
    }
}
