//! The memory of the bodies: their mappings of files, the pages that have not been fetched from home yet, and access on
//! behalf of system calls.

pub(super) mod contents;
pub(super) mod fetches;
pub(super) mod guard_pages;
pub(super) mod mapping;
pub(super) mod pressure;
pub(super) mod protection;
pub(super) mod read_only;
mod shared_fetches;
pub(super) mod stored_pages;
pub(super) mod unmapping;
pub(super) mod used_pages;

use std::cell::Cell;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;
use machine::sys::{Errno, kernel, procvm, uffd};
use migration::travel::pages::{PAGE, PAGE_BYTES};

use self::pressure::MemoryPressure;
use self::protection::Access;
use self::shared_fetches::SharedFetches;
use self::stored_pages::StoredPages;
use crate::guest::GuestFamily;
use crate::guest::home_shared::remote_access::HomeSharedFaults;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::process::{BodyProcess, overlaps};
use crate::guest::tasks::state::{CallWait, PendingCall, StopWait, ThreadState};
use crate::syscall::marshal::{MemFault, Memory};

/// Serves the page faults of a family.
#[derive(Debug, Default)]
pub struct Pager {
    pub(crate) pressure: MemoryPressure,
    pub(crate) home_shared_faults: HomeSharedFaults,
    stored_pages: Option<StoredPages>,
    shared_fetches: SharedFetches,
}

/// A page that a process lacks, and that has yet to be looked up in the page store or requested from home.
#[derive(Debug)]
pub(crate) struct MissingPage {
    pub(crate) pid: HomePid,
    pub(crate) page: u64,
    /// The pages around it that a fetch would bring. They are recorded as a pending fetch.
    pub(crate) block: Range<u64>,
    /// The time at which it was found missing.
    pub(crate) since: Instant,
}

/// An accessor for a body's memory that records the first page that must be fetched.
#[derive(Debug)]
pub(crate) struct BodyMemory<'a> {
    process: &'a BodyProcess,
    maps: Option<&'a File>,
    pagemap: Option<&'a File>,
    missing_page: Cell<Option<RemoteAddr>>,
}

impl<'a> BodyMemory<'a> {
    pub(crate) fn new(process: &'a BodyProcess) -> BodyMemory<'a> {
        let (maps, pagemap) = (process.maps(), process.pagemap());
        BodyMemory { process, maps, pagemap, missing_page: Cell::new(None) }
    }

    /// Returns the page that an access found missing, if any.
    pub(crate) fn missing_page(&self) -> Option<RemoteAddr> {
        self.missing_page.get()
    }

    /// Returns whether the missing page is in shared memory that stays at home, so that it can never be fetched.
    pub(crate) fn has_touched_home_shared(&self) -> bool {
        self.missing_page().is_some_and(|page| self.process.home_mappings.home_shared.contains(&page.get()))
    }

    /// Fails, as for a missing page, if the range has shared memory that stays at home. An access would block for ever.
    fn check_not_home_shared(&self, start: u64, end: u64) -> Result<(), MemFault> {
        let Some(address) = self.process.first_home_shared(&(start..end)) else { return Ok(()) };
        self.missing_page.set(Some(RemoteAddr::new(address & !(PAGE - 1))));
        Err(MemFault { addr: RemoteAddr::new(start) })
    }

    /// Writes to the body's memory as the kernel would for the program, which fails for read-only file pages.
    pub(crate) fn store(&self, addr: RemoteAddr, data: &[u8]) -> Result<(), MemFault> {
        let (start, len) = (addr.get(), data.len() as u64);
        if self.is_file_backed(start, start.saturating_add(len)) && self.writable_len(addr, len)? < len {
            return Err(MemFault { addr });
        }
        if data.is_empty() { Ok(()) } else { self.write(addr, data) }
    }

    fn is_file_backed(&self, start: u64, end: u64) -> bool {
        self.process.home_mappings.file_ranges.iter().any(|range| overlaps(range, &(start..end)))
    }

    /// Returns the end of the longest prefix of `range` that the program's mappings permit this access to.
    fn accessible_end(&self, range: Range<u64>, access: Access) -> u64 {
        protection::query_accessible_end(self.maps, range.clone(), access)
            .or_else(|| protection::scan_accessible_end(self.process.outer_pid, range.clone(), access))
            .unwrap_or(range.end)
    }

    /// Returns the end of the writable prefix of a range. Before Linux 6.11 an exact check of every output is too slow.
    /// Memory that is written with `process_vm_writev`, which checks permissions itself, then counts as writable if its
    /// first byte is readable.
    fn writable_end(&self, start: u64, end: u64) -> u64 {
        if self.is_file_backed(start, end) {
            return self.accessible_end(start..end, Access::Write);
        }
        protection::query_accessible_end(self.maps, start..end, Access::Write)
            .unwrap_or_else(|| if self.read(RemoteAddr::new(start), &mut [0]).is_ok() { end } else { start })
    }

    /// Returns the first page in the range that cannot be read.
    fn first_absent_page(&self, start: u64, end: u64) -> Option<u64> {
        let mut at = start;
        while at < end {
            if lacks_page(&self.process.files.memory, at) {
                return Some(at & !(PAGE - 1));
            }
            at = (at & !(PAGE - 1)) + PAGE;
        }
        None
    }

    /// Returns the fault for a failed access, and records the page if the cause is that it must be fetched from home.
    fn record_fault(&self, addr: RemoteAddr, len: usize) -> MemFault {
        if let Some(page) = self.first_absent_page(addr.get(), addr.get().saturating_add(len as u64))
            && self.is_file_backed(page, page.saturating_add(PAGE))
            && protection::first_guard_page(self.pagemap, page..page + PAGE).is_none()
        {
            self.missing_page.set(Some(RemoteAddr::new(page)));
        }
        MemFault { addr }
    }
}

impl Memory for BodyMemory<'_> {
    fn read(&self, addr: RemoteAddr, buf: &mut [u8]) -> Result<(), MemFault> {
        let (start, end) = (addr.get(), addr.checked_add(buf.len() as u64).ok_or(MemFault { addr })?.get());
        self.check_not_home_shared(start, end)?;
        // This fails for write-only memory, although the program's own call could read it, so fall through on an error.
        if !self.is_file_backed(start, end) && procvm::read(self.process.outer_pid, addr, buf).is_ok() {
            return Ok(());
        }
        if self.accessible_end(start..end, Access::Read) < end {
            return Err(MemFault { addr });
        }
        // /proc/PID/mem fails with EIO on a missing page, whereas process_vm_readv would block until this warden
        // supplies it.
        self.process.files.memory.read_exact_at(buf, start).map_err(|_| self.record_fault(addr, buf.len()))
    }

    fn writable_len(&self, addr: RemoteAddr, len: u64) -> Result<u64, MemFault> {
        let start = addr.get();
        let Some(end) = start.checked_add(len) else { return Ok(0) };
        self.check_not_home_shared(start, end)?;
        let end = self.writable_end(start, end).min(end);
        let end =
            protection::first_guard_page(self.pagemap, start..end).map_or(end, |guard| guard.max(start));
        // The reply is written without waiting for pages, so all of them must be present beforehand.
        if self.is_file_backed(start, end)
            && let Some(page) = self.first_absent_page(start, end)
        {
            let fault = self.record_fault(RemoteAddr::new(page), 1);
            return if self.is_waiting_for_page() { Err(fault) } else { Ok(page.saturating_sub(start)) };
        }
        Ok(end - start)
    }

    fn is_waiting_for_page(&self) -> bool {
        self.missing_page.get().is_some()
    }

    fn write(&self, addr: RemoteAddr, data: &[u8]) -> Result<(), MemFault> {
        let (start, end) = (addr.get(), addr.checked_add(data.len() as u64).ok_or(MemFault { addr })?.get());
        self.check_not_home_shared(start, end)?;
        if !self.is_file_backed(start, end) {
            return procvm::write(self.process.outer_pid, addr, data).map_err(|_| MemFault { addr });
        }
        let allowed = self.accessible_end(start..end, Access::Write);
        if allowed < end {
            // As the kernel does, write up to the first byte that faults.
            let part = &data[..usize::try_from(allowed - start).map_err(|_| MemFault { addr })?];
            return self.write(addr, part).and(Err(MemFault { addr }));
        }
        if !kernel::has_async_write_tracking() {
            // A write through /proc/PID/mem fails on a write-protected page instead of waiting, so remove the
            // protection.
            for page in (start & !(PAGE - 1)..end).step_by(PAGE_BYTES) {
                // This fails for an unregistered mapping, which has no protected pages anyway.
                let _ = uffd::write_protect(self.process.uffd_events.uffd(), page, PAGE, false);
            }
        }
        self.process.files.memory.write_all_at(data, start).map_err(|_| self.record_fault(addr, data.len()))
    }
}

impl Pager {
    /// Handles the pending userfaultfd events of a process, in order.
    pub fn handle_uffd_events(&mut self, bodies: &mut Bodies, pid: HomePid) {
        while let Some(process) = bodies.processes.get_mut(&pid) {
            match process.uffd_events.next() {
                Ok(Some(uffd::Event::MissingPage { address, tid })) => {
                    if !self.home_shared_faults.on_home_shared_fault(bodies, HomePid::new(tid), address) {
                        self.on_page_fault(bodies, pid, RemoteAddr::new(address));
                    }
                }
                Ok(Some(uffd::Event::Fork(raw))) => process.child_uffd = Some(uffd::own_fork_event_fd(raw)),
                // These events reach this point only with asynchronous write tracking, which never generates them.
                Ok(Some(uffd::Event::WriteFault(_))) => {}
                Ok(Some(uffd::Event::Other(kind))) => {
                    tracing::warn!(?pid, kind, "unexpected userfaultfd event")
                }
                Ok(None) => return,
                Err(errno) => return tracing::debug!(?pid, %errno, "cannot read userfaultfd events"),
            }
        }
    }

    /// Ends the pending fetch at `start`, after `installed` bytes of the `supplied` range were installed. Waiting
    /// threads are woken, and fault again if their page is still missing. Returns the range whose calls must be retried.
    pub(crate) fn finish_fetch(
        &mut self,
        bodies: &mut Bodies,
        pid: HomePid,
        start: u64,
        supplied: Range<u64>,
        installed: u64,
    ) -> Range<u64> {
        let Some(process) = bodies.processes.get_mut(&pid) else { return 0..0 };
        let fetch = process.home_mappings.page_fetches.take_fetch(start);
        let awaited =
            start.min(supplied.start)..fetch.map_or(supplied.end, |fetch| fetch.end.max(supplied.end));
        if installed < awaited.end - awaited.start {
            let _ = uffd::wake(process.uffd_events.uffd(), awaited.start, awaited.end - awaited.start);
        }
        self.count_fetched_bytes(bodies, pid, installed);
        awaited
    }

    /// Installs those pages of `data` that are missing from a file mapping, and returns their size in bytes.
    pub(crate) fn install_missing_pages(
        &mut self,
        bodies: &mut Bodies,
        pid: HomePid,
        start: u64,
        data: &[u8],
    ) -> u64 {
        let pages = data.len() / PAGE_BYTES;
        let (mut next, mut run_max, mut installed) = (0, pages, 0);
        while next < pages {
            let Some(process) = bodies.processes.get(&pid) else { break };
            let (addr, count) = (start + next as u64 * PAGE, run_max.min(pages - next));
            // A home-shared mapping may have merged with the file mapping beside it, and must never get a page.
            if process.touches_home_shared(&(addr..addr + count as u64 * PAGE)) {
                (next, run_max) = (next + usize::from(count == 1), (count / 2).max(1));
                continue;
            }
            let run = &data[next * PAGE_BYTES..(next + count) * PAGE_BYTES];
            // One copy never leaves a mapping and stops at a present page, so checking its first page is enough.
            let copied = process.write_history.install_pages(addr, || {
                if !lacks_page(&process.files.memory, addr) {
                    return Err(Errno(libc::EEXIST));
                }
                match guard_pages::before_first_guard(process, addr, run) {
                    [] => Err(Errno(libc::EEXIST)),
                    run => uffd::copy_clean_run(process.uffd_events.uffd(), addr, run),
                }
            });
            match copied {
                Ok(bytes) => {
                    (next, run_max) = (next + bytes / PAGE_BYTES, pages);
                    installed += bytes as u64;
                }
                // The process is forking and is blocked until we read the fork event.
                Err(Errno(libc::EAGAIN)) => self.handle_uffd_events(bodies, pid),
                // The run may cross the end of its mapping.
                Err(Errno(libc::ENOENT)) if count > 1 => run_max = count / 2,
                // The page is present, unmapped or a guard page.
                Err(_) => next += 1,
            }
        }
        installed
    }
}

impl GuestFamily {
    /// Retries the calls of a process that wait for a page in this range.
    fn retry_calls_in_range(&mut self, pid: HomePid, range: Range<u64>) {
        let awaited_page = |state: &ThreadState| match state {
            ThreadState::Waiting(_, PendingCall { wait_state: CallWait::AwaitingPage(page), .. })
            | ThreadState::Trapped(_, StopWait::ExecArgsPage(page) | StopWait::OutputPage(_, page)) => {
                Some(page.get())
            }
            _ => None,
        };
        let threads = self.bodies.threads_of(pid);
        let awaited = threads.filter_map(|(tid, thread)| Some((tid, awaited_page(&thread.state)?)));
        for (tid, _) in awaited.filter(|(_, page)| range.contains(page)).collect::<Vec<_>>() {
            let next = self.retry_call(tid);
            self.bodies.set_state(tid, next);
        }
    }
}

/// Returns whether a fetch is pending at this address, and its range has not been remapped since the request.
pub(crate) fn is_fetch_current(bodies: &Bodies, pid: HomePid, start: u64) -> bool {
    bodies.processes.get(&pid).is_some_and(|process| process.home_mappings.page_fetches.is_current(start))
}

/// Requests a missing page from the page store or from home, for a body thread or one of its calls.
pub(crate) fn request_page(bodies: &mut Bodies, pid: HomePid, addr: RemoteAddr) {
    let Some(process) = bodies.processes.get_mut(&pid) else { return };
    let page = addr.get() & !(PAGE - 1);
    let Some(range) = process.home_mappings.file_ranges.iter().find(|range| range.contains(&page)) else {
        // Another thread has replaced the mapping since the fault.
        let _ = uffd::wake(process.uffd_events.uffd(), page, PAGE);
        return;
    };
    // Fetch the surrounding pages too. They are likely to be needed soon, and a round trip costs more than 15 extra
    // pages.
    let data = process.home_mappings.contents.at(page).filter(|content| content.key.is_mapped_data);
    // The blocks of data are aligned in the file, so that they are the same for all workers that share fetches.
    let position = data.map_or(page, |data| data.offset.wrapping_add(page - data.range.start));
    let block_start = page.saturating_sub(position % FAULT_AROUND_BYTES);
    let (start, end) = (block_start.max(range.start), (block_start + FAULT_AROUND_BYTES).min(range.end));
    if process.home_mappings.page_fetches.record_waiting_range(start..end) {
        bodies.missing_pages.push_back(MissingPage { pid, page, block: start..end, since: Instant::now() });
    }
}

/// Returns whether the kernel would report this page as missing, or has nothing mapped there.
///
/// `UFFDIO_COPY` alone does not tell: it also fills untouched anonymous memory that a migration has registered to track
/// writes, and such memory may have replaced a file mapping. Through `/proc/PID/mem` it reads as zeros, whereas a
/// missing page fails.
pub(crate) fn lacks_page(memory: &File, page: u64) -> bool {
    memory.read_exact_at(&mut [0], page).is_err()
}

/// Size of the aligned block that is fetched on a fault. 16 pages take only about twice as long as one.
const FAULT_AROUND_BYTES: u64 = 16 * PAGE;
