//! Copies the content of a checkpoint in blocks, on several threads.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use machine::pid::LocalPid;
use machine::remote_addr::RemoteAddr;
use machine::sys::procvm;
use machine::units::to_usize;
use nix::sys::signal::SigSet;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::description::{Area, AreaOwner};

/// How much of a checkpoint's content has been copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The bytes that have been copied.
    pub done_bytes: u64,
    /// The size of the content.
    pub total_bytes: u64,
}

/// The memory of a stopped process, or a file.
#[derive(Debug)]
pub(crate) enum Store {
    Process(LocalPid, File),
    File(File),
    /// A file that is read through a process's memory, where it is mapped at this address.
    Mapping(File, u64),
    /// A sink that discards all writes.
    Ignored,
}

impl Store {
    pub(crate) fn read(&self, start: u64, buffer: &mut [u8]) -> io::Result<()> {
        match self {
            // This is faster than `/proc/PID/mem`, but respects the protection of pages.
            Store::Process(pid, _) if procvm::read(*pid, RemoteAddr::new(start), buffer).is_ok() => Ok(()),
            Store::Process(_, file) | Store::File(file) => file.read_exact_at(buffer, start),
            Store::Mapping(memory, address) => memory.read_exact_at(buffer, address + start),
            Store::Ignored => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    pub(crate) fn write(&self, start: u64, data: &[u8]) -> io::Result<()> {
        match self {
            Store::Process(pid, _) if procvm::write(*pid, RemoteAddr::new(start), data).is_ok() => Ok(()),
            Store::Process(_, file) | Store::File(file) => file.write_all_at(data, start),
            Store::Mapping(..) => Err(io::ErrorKind::Unsupported.into()),
            Store::Ignored => Ok(()),
        }
    }
}

/// The store of each area.
#[derive(Debug, Default)]
pub(crate) struct Stores(HashMap<AreaOwner, Store>);

impl Stores {
    pub(crate) fn insert(&mut self, owner: AreaOwner, store: Store) {
        self.0.insert(owner, store);
    }

    pub(crate) fn get(&self, owner: AreaOwner) -> io::Result<&Store> {
        self.0.get(&owner).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

/// Maps offsets in the content to the ranges that they belong to.
#[derive(Debug)]
pub(crate) struct ContentIndex {
    /// The offset at which each range ends, its owner and its end there.
    ends: Vec<(u64, AreaOwner, u64)>,
}

impl ContentIndex {
    pub(crate) fn new(areas: &[Area]) -> ContentIndex {
        let (mut ends, mut offset) = (Vec::new(), 0);
        for Area { owner, ranges } in areas {
            for (start, length) in ranges {
                offset += length;
                ends.push((offset, *owner, start + length));
            }
        }
        ContentIndex { ends }
    }

    /// Calls `visit` with the owner, the address or offset there, and the bytes of each part of the block at `offset`.
    pub(crate) fn for_each_part(
        &self,
        mut offset: u64,
        mut block: &mut [u8],
        mut visit: impl FnMut(AreaOwner, u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let first = self.ends.partition_point(|(end, ..)| *end <= offset);
        for (end, owner, end_at_owner) in &self.ends[first..] {
            if block.is_empty() {
                break;
            }
            let (part, rest) = block.split_at_mut(block.len().min(to_usize(end - offset)));
            visit(*owner, end_at_owner - (end - offset), part)?;
            (offset, block) = (offset + part.len() as u64, rest);
        }
        Ok(())
    }
}

/// Calls `copy` with the offset of each block and a buffer of its size, in no particular order. `report` is called on
/// this thread. The first error of either on this thread ends the work.
///
/// A block that fails on another thread is repeated on this one. Since Linux 7.1, only the thread that traces a process can
/// override the protection of its pages.
pub(crate) fn for_each_block<E: Send>(
    total_bytes: u64,
    copy: impl Fn(u64, &mut [u8]) -> Result<(), E> + Sync,
    mut report: impl FnMut(Progress) -> Result<(), E>,
) -> Result<(), E> {
    let next = AtomicU64::new(0);
    let offsets = || {
        std::iter::repeat_with(|| next.fetch_add(BLOCK_BYTES, Ordering::Relaxed))
            .take_while(|offset| *offset < total_bytes)
    };
    let new_buffer = || vec![0; to_usize(BLOCK_BYTES.min(total_bytes))];
    let end_of = |offset: u64| total_bytes.min(offset + BLOCK_BYTES);
    let copy = |offset, buffer: &mut [u8]| copy(offset, &mut buffer[..to_usize(end_of(offset) - offset)]);
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let count = cores.min(COPY_THREADS_MAX).min(to_usize(total_bytes / BYTES_PER_THREAD_MIN));
    thread::scope(|scope| {
        let other = || -> Vec<u64> {
            // The calling thread decides what a signal means.
            let _ = SigSet::all().thread_block();
            let mut buffer = new_buffer();
            offsets().filter(|offset| copy(*offset, &mut buffer).is_err()).collect()
        };
        // At the limit on processes, this thread does all the work.
        let others: Vec<_> =
            (1..count).flat_map(|_| thread::Builder::new().spawn_scoped(scope, other)).collect();
        let failed = others
            .into_iter()
            .flat_map(|other| other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        let (mut buffer, mut done_bytes) = (new_buffer(), 0);
        let copied = offsets().chain(failed).try_for_each(|offset| {
            copy(offset, &mut buffer)?;
            done_bytes = done_bytes.max(end_of(offset));
            report(Progress { done_bytes, total_bytes })
        });
        // After an error, this stops the others.
        next.store(total_bytes, Ordering::Relaxed);
        copied
    })
}

/// Returns the digest of the bytes at an offset, which differs from that of the same bytes elsewhere.
pub(crate) fn digest(offset: u64, bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot(bytes) ^ offset
}

pub(crate) fn block_count(total_bytes: u64) -> u64 {
    total_bytes.div_ceil(BLOCK_BYTES)
}

/// The size of the blocks that have a digest each. It is part of the format, and fits a core's cache.
pub(crate) const BLOCK_BYTES: u64 = 512 << 10;

const COPY_THREADS_MAX: usize = 4;
const BYTES_PER_THREAD_MIN: u64 = 8 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_that_only_the_calling_thread_can_copy_is_copied_once() {
        let (caller, total_bytes) =
            (thread::current().id(), COPY_THREADS_MAX as u64 * BYTES_PER_THREAD_MIN + 1);
        let copied_bytes = AtomicU64::new(0);
        let copy = |_, block: &mut [u8]| {
            block.fill(1);
            let is_caller = thread::current().id() == caller;
            is_caller.then(|| _ = copied_bytes.fetch_add(block.len() as u64, Ordering::Relaxed)).ok_or(())
        };
        assert_eq!(for_each_block(total_bytes, copy, |_| Ok(())), Ok(()));
        assert_eq!(copied_bytes.into_inner(), total_bytes);
    }
}
