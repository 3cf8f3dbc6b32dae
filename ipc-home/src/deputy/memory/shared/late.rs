//! Classifies the shared memory that a process maps while it is away.
//!
//! An object is either carried by one family or at home for all processes. The family carries what no other process
//! uses. A file that no process can write is neither: it is leased, and any number of families copy its pages.
//!
//! A task whose memory is reserved at its guest cannot come home for a reader, so it leaves a file that other users
//! may open at home, if it can use it there.

use std::io;
use std::os::unix::fs::MetadataExt;

use machine::away_task::AwayMark;
use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use migration::leave::sharers::{self, HOME_SHARED_PAGES_MAX};
use migration::pinned::PinnedFile;
use migration::travel::pages::PAGE;
use migration::travel::shared;

use super::{MemoryObject, SharedMemory};
use crate::deputy::memory::leases::{FileLeases, file_id};
use crate::deputy::memory::{MappingKind, read_nonzero_pages};
use crate::protocol::SharedMapping;

/// The family of a process that has mapped something.
#[derive(Debug)]
pub(crate) struct MappingFamily {
    pub(crate) pids: Vec<LocalPid>,
    /// IDs of the objects that are home-shared in any of these processes.
    pub(crate) home_shared_ids: Vec<u64>,
    pub(crate) is_confined: bool,
}

impl SharedMemory {
    /// Determines what kind of object a deputy has mapped at this address for its body.
    pub(crate) fn classify_mapping(
        &mut self,
        pid: LocalPid,
        address: u64,
        family: &MappingFamily,
        leases: &mut FileLeases,
    ) -> io::Result<MappingKind> {
        // The kernel may have merged the mapping with an adjacent one of the same object.
        let map = procfs::maps(pid)?.into_iter().find(|map| (map.start..map.end).contains(&address));
        let Some(map) = map else { return Ok(MappingKind::File) };
        let Some(memory) = shared::id_of_mapping(pid, &map) else { return Ok(MappingKind::File) };
        if !self.objects.contains_key(&memory) && shared::is_openable_as_file(&map) {
            if lease_read_only_file(pid, &map, leases)? {
                return Ok(MappingKind::File);
            }
            // This check comes before any open is blocked, because the other processes keep using the object.
            let is_reserved_away = self.away_mark.as_ref().is_some_and(AwayMark::exists);
            let is_at_home = family.home_shared_ids.contains(&memory)
                || is_reserved_away && must_stay_for_other_users(pid, &map, family)?
                || (self.is_family_alone || is_reserved_away)
                    && sharers::is_used_by_others(memory, &family.pids);
            if is_at_home {
                return Ok(classify_memory_at_home(&map, family));
            }
        }
        self.carry_object(pid, (&map, address), memory, family, leases)
    }

    /// Makes an object part of the family's shared memory, if no other process uses it. Its initial content is sent
    /// with every mapping, and the guest applies it only once.
    fn carry_object(
        &mut self,
        pid: LocalPid,
        (map, address): (&MapLine, u64),
        memory: u64,
        family: &MappingFamily,
        leases: &mut FileLeases,
    ) -> io::Result<MappingKind> {
        let may_write = procfs::may_write_file_via(pid, map)?;
        let is_known = self.objects.contains_key(&memory);
        self.open_object(memory, pid, map, may_write)?;
        let protected =
            self.protect_object(memory, pid, leases, family.is_confined).map_err(io::Error::other);
        let watch = |()| self.objects.get_mut(&memory).map_or(Ok(()), MemoryObject::place_sentinel);
        if let Err(error) = protected.and_then(watch) {
            if !is_known {
                self.objects.remove(&memory);
            }
            return Err(error);
        }
        let reserved_bytes = self.reserved_bytes();
        let Some(object) = self.objects.get_mut(&memory) else { return Ok(MappingKind::UnusableOnGuest) };
        if !is_known && object.is_file {
            // A private mapping gets its pages from home, whose copy would be stale, and empty during a return.
            let is_needed_at_home = family.pids.iter().any(|pid| sharers::has_private_mapping(*pid, memory))
                || sharers::is_used_by_others(memory, &family.pids);
            let content =
                if is_needed_at_home { None } else { read_nonzero_pages(&object.file, object.bytes)? };
            let Some(content) = content else {
                self.objects.remove(&memory);
                return Ok(MappingKind::UnusableOnGuest);
            };
            object.initial_content = content;
        }
        if !family.is_confined
            && let Err(error) = object.reserve_space(pid, reserved_bytes, self.is_balanced)
        {
            if !is_known {
                self.objects.remove(&memory);
            }
            return Err(io::Error::other(error));
        }
        let (object_bytes, content) = (object.bytes, object.initial_content.clone());
        let offset = map.offset + (address - map.start);
        Ok(MappingKind::Shared(SharedMapping { object_id: memory, offset, may_write, object_bytes, content }))
    }
}

/// Starts monitoring the file behind a mapping if it is in `/dev/shm` and no process can write it. Returns whether the
/// file is monitored.
fn lease_read_only_file(pid: LocalPid, map: &MapLine, leases: &mut FileLeases) -> io::Result<bool> {
    if !shared::may_be_read_only_file(map) || procfs::may_write_file_via(pid, map)? {
        return Ok(false);
    }
    let file = PinnedFile::from_mapping(pid, map.start..map.end)?;
    let id = file_id(&file.metadata()?);
    Ok(leases.try_monitor_file(pid, Ok(file)) && leases.contains(id))
}

/// Returns whether the file of a mapping has a name, and is another user's or can stay at home for other users who may open it.
fn must_stay_for_other_users(pid: LocalPid, map: &MapLine, family: &MappingFamily) -> io::Result<bool> {
    let file = PinnedFile::from_mapping(pid, map.start..map.end)?.metadata()?;
    // The group bits are also the upper limit (mask) of an ACL.
    let has_permissions = file.mode() & (libc::S_IRWXG | libc::S_IRWXO) != 0;
    // Otherwise the task would wait for its home whether or not anybody opens the file.
    let can_stay = matches!(classify_memory_at_home(map, family), MappingKind::HomeShared);
    Ok(file.nlink() > 0 && (has_permissions && can_stay || file.uid() != procfs::real_uid(pid)?))
}

/// Decides whether a mapping can be reached by remote accesses, which code cannot, and is small enough for that.
fn classify_memory_at_home(map: &MapLine, family: &MappingFamily) -> MappingKind {
    if family.is_confined || map.protection & libc::PROT_EXEC.unsigned_abs() != 0 {
        MappingKind::UnusableOnGuest
    } else if map.end - map.start > HOME_SHARED_PAGES_MAX * PAGE {
        MappingKind::TooLargeToStayHome
    } else {
        MappingKind::HomeShared
    }
}
