//! The memory of a body as its calls see it, where pages may still be at home.

use std::cell::Cell;
use std::fs::File;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;

use migration::sys::{Errno, kernel, procvm, uffd};
use migration::travel::pages::{PAGE, PAGE_BYTES};

use super::Guest;
use super::effect::Effect;
use super::protection::{self, Access};
use super::state::{BodyProcess, Kind, Standing, Trapped};
use crate::syscall::marshal::{Fault, Memory};

/// A view of a body's memory that notes the first page which must be fetched before it can be read.
#[derive(Debug)]
pub(super) struct View<'a> {
    outer: u32,
    file: &'a File,
    maps: Option<&'a File>,
    pagemap: Option<&'a File>,
    uffd: BorrowedFd<'a>,
    from_home: &'a [Range<u64>],
    missing: Cell<Option<u64>>,
}

impl<'a> View<'a> {
    pub(super) fn of(process: &'a BodyProcess) -> View<'a> {
        View {
            outer: process.outer,
            file: &process.memory,
            maps: process.maps(),
            pagemap: process.pagemap(),
            uffd: process.reports.uffd(),
            from_home: &process.from_home,
            missing: Cell::new(None),
        }
    }

    /// The page that was missing, if one was.
    pub(super) fn missing(&self) -> Option<u64> {
        self.missing.get()
    }

    /// Writes as the kernel would for the program: not into a file's pages that it may only read.
    pub(super) fn store(&self, addr: u64, data: &[u8]) -> Result<(), Fault> {
        let len = data.len() as u64;
        if self.is_from_home(addr, addr.saturating_add(len)) && self.room(addr, len)? < len {
            return Err(Fault { addr });
        }
        if data.is_empty() { Ok(()) } else { self.write(addr, data) }
    }

    fn is_from_home(&self, start: u64, end: u64) -> bool {
        self.from_home.iter().any(|range| range.start < end && start < range.end)
    }

    /// The end of the leading part of a range that the program's mappings open to this access.
    fn allowed_end(&self, range: Range<u64>, access: Access) -> u64 {
        protection::query(self.maps, range.clone(), access)
            .or_else(|| protection::scan(self.outer, range.clone(), access))
            .unwrap_or(range.end)
    }

    /// How far the program can write. Before Linux 6.11 it is too slow to find that out for every output: memory that is written
    /// with `process_vm_writev`, which checks by itself, then counts as writable if its first byte is readable.
    fn writable_end(&self, start: u64, end: u64) -> u64 {
        if self.is_from_home(start, end) {
            return self.allowed_end(start..end, Access::Write);
        }
        protection::query(self.maps, start..end, Access::Write)
            .unwrap_or_else(|| if self.read(start, &mut [0]).is_ok() { end } else { start })
    }

    /// The first page of a range that cannot be read.
    fn first_absent(&self, start: u64, end: u64) -> Option<u64> {
        let mut byte = [0];
        let mut at = start;
        while at < end {
            if self.file.read_exact_at(&mut byte, at).is_err() {
                return Some(at & !(PAGE - 1));
            }
            at = (at & !(PAGE - 1)) + PAGE;
        }
        None
    }

    fn absent(&self, addr: u64, len: usize) -> Fault {
        if let Some(page) = self.first_absent(addr, addr.saturating_add(len as u64))
            && self.is_from_home(page, page + PAGE)
            && protection::first_guard(self.pagemap, page..page + PAGE).is_none()
        {
            self.missing.set(Some(page));
        }
        Fault { addr }
    }
}

impl Memory for View<'_> {
    fn read(&self, addr: u64, buf: &mut [u8]) -> Result<(), Fault> {
        let end = addr.checked_add(buf.len() as u64).ok_or(Fault { addr })?;
        // This fails for memory that is only writable, which the program's own call could read.
        if !self.is_from_home(addr, end) && procvm::read(self.outer, addr, buf).is_ok() {
            return Ok(());
        }
        if self.allowed_end(addr..end, Access::Read) < end {
            return Err(Fault { addr });
        }
        // This way never waits for a missing page: it fails with EIO, where the other one would wait for us.
        self.file.read_exact_at(buf, addr).map_err(|_| self.absent(addr, buf.len()))
    }

    fn room(&self, addr: u64, len: u64) -> Result<u64, Fault> {
        let Some(end) = addr.checked_add(len) else { return Ok(0) };
        let end = self.writable_end(addr, end).min(end);
        let end = protection::first_guard(self.pagemap, addr..end).map_or(end, |guard| guard.max(addr));
        // What comes back is written without waiting, so all pages must be there before.
        if self.is_from_home(addr, end)
            && let Some(page) = self.first_absent(addr, end)
        {
            let fault = self.absent(page, 1);
            return if self.waits() { Err(fault) } else { Ok(page.saturating_sub(addr)) };
        }
        Ok(end - addr)
    }

    fn waits(&self) -> bool {
        self.missing.get().is_some()
    }

    fn write(&self, addr: u64, data: &[u8]) -> Result<(), Fault> {
        let end = addr.checked_add(data.len() as u64).ok_or(Fault { addr })?;
        if !self.is_from_home(addr, end) {
            return procvm::write(self.outer, addr, data).map_err(|_| Fault { addr });
        }
        let allowed = self.allowed_end(addr..end, Access::Write);
        if allowed < end {
            // As the kernel does, write up to the first byte that faults.
            let part = &data[..usize::try_from(allowed - addr).map_err(|_| Fault { addr })?];
            return self.write(addr, part).and(Err(Fault { addr }));
        }
        if !kernel::tracks_writes() {
            // This way does not wait either for a page that is protected: it would fail.
            let mut page = addr & !(PAGE - 1);
            while page < end {
                // Of a mapping that is not watched nothing is protected.
                let _ = uffd::protect(self.uffd, page, PAGE, false);
                page += PAGE;
            }
        }
        self.file.write_all_at(data, addr).map_err(|_| self.absent(addr, data.len()))
    }
}

impl Guest {
    /// Reads what the kernel reports about a process's memory, in its order.
    pub fn serve(&mut self, pid: u32) {
        while let Some(process) = self.processes.get_mut(&pid) {
            match process.reports.next() {
                Ok(Some(uffd::Event::Missing(addr))) => self.faulted(pid, addr),
                Ok(Some(uffd::Event::Fork(raw))) => process.forked_uffd = Some(uffd::adopt(raw)),
                // Only where the kernel tracks writes by itself, and then it does not report them.
                Ok(Some(uffd::Event::Protected(_))) => {}
                Ok(Some(uffd::Event::Other(kind))) => {
                    tracing::warn!(pid, kind, "a report that was not asked for")
                }
                Ok(None) => return,
                Err(errno) => return tracing::debug!(pid, %errno, "no more reports about this memory"),
            }
        }
    }

    /// A body thread, or a call of one, waits for a page.
    pub(super) fn missing(&mut self, pid: u32, addr: u64) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        let page = addr & !(PAGE - 1);
        let Some(range) = process.from_home.iter().find(|range| range.contains(&page)) else {
            // Another thread has replaced the mapping since the fault.
            let _ = uffd::wake(process.reports.uffd(), page, PAGE);
            return;
        };
        // Around the page: what is near will be needed soon, and one round trip costs more than fifteen pages.
        let start = (page & !(AROUND_BYTES - 1)).max(range.start);
        let end = ((page & !(AROUND_BYTES - 1)) + AROUND_BYTES).min(range.end);
        if !process.fetches.begin(start..end) {
            return;
        }
        let pages = u32::try_from((end - start) / PAGE).unwrap_or(1);
        self.effects.push_back(Effect::Fetch { pid, start, pages });
    }

    /// Pages that home has sent.
    pub fn fetched(&mut self, pid: u32, start: u64, data: &[u8]) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        let Some(end) = start.checked_add(data.len() as u64) else { return };
        let fetch = process.fetches.finish(start);
        let outdated = fetch.is_none_or(|fetch| fetch.is_outdated);
        let awaited_end = fetch.map_or(end, |fetch| fetch.end.max(end));
        let mut pages = data.chunks_exact(PAGE_BYTES).zip((start..).step_by(PAGE_BYTES)).peekable();
        while let Some(&(page, addr)) = pages.peek() {
            let Some(process) = self.processes.get(&pid) else { return };
            // A page that is there already or unmapped, or that belonged to a former mapping of these addresses, is
            // not put in place: whoever waits is woken and asks again if it has to.
            let mut copied = Ok(());
            let supplied = !outdated
                && process.written.supply(addr..addr + PAGE, || {
                    if !lacks_page(&process.memory, addr) {
                        return false;
                    }
                    copied = uffd::copy(process.reports.uffd(), addr, page, true);
                    copied.is_ok()
                });
            if copied == Err(Errno(libc::EAGAIN)) {
                // The process forks, and waits for us to read that.
                self.serve(pid);
                continue;
            }
            if !supplied {
                let _ = uffd::wake(process.reports.uffd(), addr, PAGE);
            }
            pages.next();
        }
        if let Some(process) = self.processes.get(&pid).filter(|_| end < awaited_end) {
            let _ = uffd::wake(process.reports.uffd(), end, awaited_end - end);
        }
        self.count_fetched(pid, end - start);
        self.retry(pid, start, awaited_end);
    }

    /// Calls whose arguments were on one of these pages.
    fn retry(&mut self, pid: u32, start: u64, end: u64) {
        let waiting: Vec<u32> = self
            .threads
            .iter()
            .filter(|(_, thread)| thread.pid == pid)
            .filter(|(_, thread)| match &thread.standing {
                Standing::Waiting(_, call) => {
                    matches!(call.kind, Kind::Gathering(page) if (start..end).contains(&page))
                }
                Standing::Trapped(_, Trapped::ExecStrings(page) | Trapped::Unsettled(_, page)) => {
                    (start..end).contains(page)
                }
                _ => false,
            })
            .map(|(tid, _)| *tid)
            .collect();
        for tid in waiting {
            self.again(tid);
        }
    }
}

/// Whether the kernel would report this page as missing, or has nothing mapped there.
///
/// `UFFDIO_COPY` alone does not tell: it also fills untouched anonymous memory that a migration has registered to track writes,
/// and such memory may have replaced a file mapping. Through `/proc/PID/mem` it reads as zeros, whereas a missing page fails.
fn lacks_page(memory: &File, page: u64) -> bool {
    memory.read_exact_at(&mut [0], page).is_err()
}

/// 16 pages: 2.1 times the time of one for 16 times the data, measured.
const AROUND_BYTES: u64 = 16 * PAGE;
