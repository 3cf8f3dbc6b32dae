//! Serves missing pages from the node's [page store](crate::store) or requests them from home, and stores what home
//! sends.

use std::ops::Range;
use std::time::Instant;

use machine::pid::HomePid;
use machine::sys::{kernel, procmap};
use migration::travel::pages::{PAGE, PAGE_BYTES};
use transport::wire;

use super::contents::MappedContents;
use super::used_pages::UsedPages;
use super::{MissingPage, Pager, is_fetch_current, lacks_page};
use crate::guest::GuestFamily;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::process::BodyProcess;
use crate::guest::tasks::state::ThreadState;
use crate::store::{ContentKey, DESCRIBED_MAPPINGS_MAX, FamilyStore, FetchedContents, MappedContent};

/// A family's access to the page store.
#[derive(Debug)]
pub(crate) struct StoredPages {
    store: FamilyStore,
    /// The number of the next request for a description of a process's mappings.
    next_description: u64,
    /// Holds pages on their way from the store to a body.
    buffer: Vec<u8>,
    used: UsedPages,
}

impl Pager {
    /// Lets the family use these parts of the page store.
    pub fn use_store(&mut self, store: FamilyStore) {
        let (buffer, used) = (Vec::new(), UsedPages::default());
        self.stored_pages = Some(StoredPages { store, next_description: 0, buffer, used });
    }

    pub(crate) fn store(&self) -> Option<&FamilyStore> {
        self.stored_pages.as_ref().map(|stored| &stored.store)
    }

    /// Keeps a chunk that home has read from the file with this key.
    pub(crate) fn store_chunk(&self, key: &ContentKey, offset: u64, content: &[u8]) {
        let Some(store) = self.store().filter(|store| store.suits_file(key) && offset.is_multiple_of(PAGE))
        else {
            return;
        };
        let stored = if offset.checked_add(content.len() as u64) == Some(key.version.bytes) {
            // A mapping shows zeros after the end of the file.
            let mut padded = content.to_vec();
            padded.resize(content.len().next_multiple_of(PAGE_BYTES), 0);
            store.write(key, offset, &padded)
        } else {
            store.write(key, offset, content)
        };
        if let Err(error) = stored {
            tracing::debug!(%error, "cannot keep a chunk in the page store");
        }
    }

    /// Closes the files of the page store that are due. It must follow each event, and be repeated at the returned time.
    pub fn close_due_store_entries(&self, now: Instant) -> Option<Instant> {
        self.stored_pages.as_ref()?.store.close_due_entries(now)
    }

    /// Returns when [`GuestFamily::next_effect`] must be called for pages that other families are fetching.
    #[must_use]
    pub fn shared_fetches_due(&self) -> Option<Instant> {
        self.shared_fetches.next_due()
    }

    /// Records the content of the mappings of a new program, and fills them ahead. Its body must not have run yet.
    pub fn describe_new_program(&mut self, bodies: &mut Bodies, pid: HomePid, contents: &[MappedContent]) {
        let Some(process) = bodies.processes.get_mut(&pid) else { return };
        let contents = &contents[..contents.len().min(DESCRIBED_MAPPINGS_MAX)];
        process.home_mappings.contents = MappedContents::of_new_program(contents);
        let mappings = contents.iter().filter(|content| content.is_valid()).take(FILLED_SEGMENTS_MAX);
        self.install_ahead(bodies, pid, mappings.map(|content| content.range.clone()));
    }

    /// Stores those of the fetched pages whose content home has verified.
    fn store_verified(&mut self, Range { start, end }: Range<u64>, data: &[u8], contents: &FetchedContents) {
        let Some(StoredPages { store, .. }) = &self.stored_pages else { return };
        let mut stored_end = start;
        for MappedContent { range, key, offset } in contents.verified.iter().filter(|part| part.is_valid()) {
            let index = |addr: u64| usize::try_from(addr - start).unwrap_or(usize::MAX);
            if range.start < stored_end || end < range.end {
                return;
            }
            stored_end = range.end;
            let stored = store.write(key, *offset, &data[index(range.start)..index(range.end)]);
            self.shared_fetches.is_store_full = stored.is_err();
            if let Err(error) = stored {
                tracing::debug!(%error, "cannot keep fetched pages in the page store");
            }
        }
    }

    /// Returns the supplied range and how many of its bytes were missing. Returns `None` unless the store has the page and
    /// the process gains by it, so that a call is not retried forever.
    fn install_from_store(
        &mut self,
        bodies: &mut Bodies,
        MissingPage { pid, page, block, .. }: &MissingPage,
    ) -> Option<(Range<u64>, u64)> {
        if !is_fetch_current(bodies, *pid, block.start) {
            return None;
        }
        let window = self.choose_window(bodies, *pid, *page)?;
        let (supplied, installed) = self.install_stored_run(bodies, *pid, *page, window)?;
        let lacks = |process: &BodyProcess| lacks_page(&process.files.memory, *page);
        if installed == 0 && bodies.processes.get(pid).is_none_or(lacks) {
            return None;
        }
        self.record_block(bodies, *pid, &supplied);
        Some((supplied, installed))
    }

    /// Records the pages that a fault has installed, for later mappings of their file.
    fn record_block(&mut self, bodies: &Bodies, pid: HomePid, pages: &Range<u64>) -> Option<()> {
        let content = bodies.processes.get(&pid)?.home_mappings.contents.at(pages.start)?;
        self.stored_pages.as_mut()?.used.record_block(content.key.version, offsets_of(&content, pages)?);
        Some(())
    }

    /// Gives a new child's parent the pages that the child has faulted on. A shell never executes the code between `fork`
    /// and `execve` itself, so each of its children would fault on it again.
    fn install_in_parent(
        &mut self,
        bodies: &mut Bodies,
        child: HomePid,
        page: u64,
        pages: Range<u64>,
    ) -> Option<()> {
        let mappings = &mut bodies.processes.get_mut(&child)?.home_mappings;
        let (parent, faults_left) = mappings.faults_shared_with.as_mut()?;
        *faults_left = faults_left.checked_sub(1)?;
        let (parent, content) = (*parent, mappings.contents.at(page)?);
        // In any other state the parent may be changing its mappings, and its records would be out of date.
        let thread = bodies.threads.get(&parent).filter(|thread| thread.pending_clone.is_none())?;
        let is_settled = matches!(thread.state, ThreadState::Running(_) | ThreadState::Waiting(..))
            && bodies.is_alone_in_memory(parent);
        let process = bodies.processes.get(&parent).filter(|_| is_settled)?;
        (process.home_mappings.contents.at(page)? == content).then_some(())?;
        let mapped = window_around(process, page)?;
        let window = pages.start.max(mapped.start)..pages.end.min(mapped.end);
        let (_, installed) = self.install_stored_run(bodies, parent, page, window)?;
        self.count_fetched_bytes(bodies, parent, installed);
        Some(())
    }

    /// Returns the addresses whose stored pages are installed for a fault on `page`.
    fn choose_window(&mut self, bodies: &Bodies, pid: HomePid, page: u64) -> Option<Range<u64>> {
        let process = bodies.processes.get(&pid)?;
        let (window, content) = (window_around(process, page)?, process.home_mappings.contents.at(page)?);
        let offset = content.offset.checked_add(page - content.range.start)?;
        let is_recorded = self.stored_pages.as_mut()?.used.record_fault(content.key.version, offset);
        Some(if is_recorded { page..page + PAGE } else { window })
    }

    /// Installs stored pages in new mappings, since a fault costs more than copying them: those at the start of a small
    /// mapping, and otherwise those that the family has used before. No thread may have run since they were created.
    pub(crate) fn install_ahead(
        &mut self,
        bodies: &mut Bodies,
        pid: HomePid,
        mappings: impl Iterator<Item = Range<u64>>,
    ) {
        let mut runs = Vec::new();
        for mapping in mappings {
            if mapping.end - mapping.start <= STORE_AROUND_BYTES {
                runs.push(mapping);
            } else {
                runs.extend(self.used_runs(bodies, pid, &mapping).unwrap_or_default());
            }
        }
        let mut total = 0;
        for mut run in runs {
            while !run.is_empty() && total < self.pressure.spare_bytes().min(AHEAD_BYTES_MAX) {
                // Pieces of this size stay in the CPU's cache between the two copies.
                let piece = run.start..run.end.min(run.start + STORE_AROUND_BYTES);
                run.start = piece.end;
                if let Some((_, installed)) = self.install_stored_run(bodies, pid, piece.start, piece) {
                    total += installed;
                    self.count_fetched_bytes(bodies, pid, installed);
                }
            }
        }
    }

    /// Records a new mapping, and returns the addresses of its pages that earlier mappings of the file have used.
    fn used_runs(&mut self, bodies: &Bodies, pid: HomePid, mapping: &Range<u64>) -> Option<Vec<Range<u64>>> {
        let content = bodies.processes.get(&pid)?.home_mappings.contents.at(mapping.start)?;
        let offsets = offsets_of(&content, mapping)?;
        let first = offsets.start;
        let used = self.stored_pages.as_mut()?.used.on_mapping(content.key.version, offsets);
        let address_of = |offset: u64| mapping.start + (offset - first);
        Some(used.into_iter().map(|run| address_of(run.start)..address_of(run.end)).collect())
    }

    /// Installs a page and its stored neighbours within `window`. Returns their range, and how many bytes were missing.
    fn install_stored_run(
        &mut self,
        bodies: &mut Bodies,
        pid: HomePid,
        page: u64,
        window: Range<u64>,
    ) -> Option<(Range<u64>, u64)> {
        let content = bodies.processes.get(&pid)?.home_mappings.contents.at(page)?;
        let offset_of = |addr: u64| content.offset.checked_add(addr - content.range.start);
        let (start, end) = (window.start.max(content.range.start), window.end.min(content.range.end));
        let (wanted, window) = (offset_of(page)?, offset_of(start)?..offset_of(end)?);
        let stored = self.stored_pages.as_mut()?;
        let mut buffer = std::mem::take(&mut stored.buffer);
        let run = stored.store.read(&content.key, wanted, window, &mut buffer);
        let supplied = run.map(|(offset, data)| {
            let start = content.range.start + (offset - content.offset);
            (start..start + data.len() as u64, self.install_missing_pages(bodies, pid, start, data))
        });
        self.stored_pages.as_mut()?.buffer = buffer;
        supplied
    }

    /// Returns the next page to look up: a new one, or one that has waited for another family's fetch.
    fn next_missing_page(&mut self, bodies: &mut Bodies) -> Option<MissingPage> {
        if let Some(missing) = bodies.missing_pages.pop_front() {
            // The process's previous program may have waited at the same address.
            self.shared_fetches.forget(missing.pid, missing.block.start);
            return Some(missing);
        }
        let now = self.shared_fetches.next_due().map(|_| Instant::now())?;
        std::iter::from_fn(|| self.shared_fetches.take_due(now)).find(|MissingPage { pid, block, .. }| {
            bodies
                .processes
                .get(pid)
                .is_some_and(|process| process.home_mappings.page_fetches.contains(block.start))
        })
    }

    /// Returns a page that the store lacks, unless it now waits for another family's fetch.
    fn claim_or_wait(&mut self, bodies: &Bodies, missing: MissingPage) -> Option<MissingPage> {
        let process = bodies.processes.get(&missing.pid);
        match (
            &self.stored_pages,
            process.and_then(|process| process.home_mappings.contents.at(missing.page)),
        ) {
            (Some(stored), Some(content)) if content.key.is_mapped_data => {
                self.shared_fetches.claim_or_wait(&stored.store, &content, missing, Instant::now())
            }
            _ => Some(missing),
        }
    }

    fn fetch_from_home(&mut self, bodies: &mut Bodies, MissingPage { pid, page, block, .. }: MissingPage) {
        let mut describe = None;
        if let Some(stored) = &mut self.stored_pages
            && !is_cloning(bodies, pid)
            && let Some(process) = bodies.processes.get_mut(&pid)
            && process.home_mappings.contents.start_description(page, stored.next_description)
        {
            describe = Some(stored.next_description);
            stored.next_description += 1;
        }
        // With the description the store can probably supply the rest, when the thread faults again.
        let pages =
            if describe.is_some() { 1 } else { u32::try_from((block.end - block.start) / PAGE).unwrap_or(1) };
        bodies.uplink.fetch_pages(pid, block.start, pages, describe);
    }
}

impl GuestFamily {
    /// Installs pages that home has sent, retries the calls that were waiting for them, and stores them if home allows.
    pub fn on_pages_fetched(&mut self, pid: HomePid, start: u64, data: &[u8], contents: &FetchedContents) {
        let Some(end) = start.checked_add(data.len() as u64) else { return };
        if let Some((number, mappings)) = &contents.description {
            // The description may show a mapping that the parent got after its deputy had forked.
            let is_usable = !is_cloning(&self.bodies, pid) && mappings.len() <= DESCRIBED_MAPPINGS_MAX;
            if let Some(process) = self.bodies.processes.get_mut(&pid) {
                let usable = is_usable.then_some(mappings.as_slice());
                process.home_mappings.contents.finish_description(*number, usable);
            }
        }
        let is_current = is_fetch_current(&self.bodies, pid, start);
        let installed =
            if is_current { self.pager.install_missing_pages(&mut self.bodies, pid, start, data) } else { 0 };
        let awaited = self.pager.finish_fetch(&mut self.bodies, pid, start, start..end, installed);
        self.retry_calls_in_range(pid, awaited);
        self.pager.store_verified(start..end, data, contents);
        self.pager.shared_fetches.forget(pid, start);
    }

    /// Serves the pages that were found missing while the last event was handled. By now the calls that need them are
    /// waiting, so they can be retried.
    pub(crate) fn serve_missing_pages(&mut self) {
        while let Some(missing) = self.pager.next_missing_page(&mut self.bodies) {
            let Some((supplied, installed)) = self.pager.install_from_store(&mut self.bodies, &missing)
            else {
                if let Some(missing) = self.pager.claim_or_wait(&self.bodies, missing) {
                    self.pager.fetch_from_home(&mut self.bodies, missing);
                }
                continue;
            };
            let MissingPage { pid, page, block, .. } = missing;
            let awaited =
                self.pager.finish_fetch(&mut self.bodies, pid, block.start, supplied.clone(), installed);
            self.retry_calls_in_range(pid, awaited);
            self.pager.install_in_parent(&mut self.bodies, pid, page, supplied);
        }
    }
}

/// Returns the file offsets of addresses that start within `content`, up to its end.
fn offsets_of(content: &MappedContent, addresses: &Range<u64>) -> Option<Range<u64>> {
    let first = content.offset.checked_add(addresses.start - content.range.start)?;
    Some(first..first.checked_add(addresses.end.min(content.range.end) - addresses.start)?)
}

/// Records the content of a new file mapping, from the tail of home's reply to `mmap`.
pub(crate) fn record_content(bodies: &mut Bodies, tid: HomePid, range: &Range<u64>, reply_tail: &[u8]) {
    let (Some(pid), Some(process)) = (bodies.pid_of(tid), bodies.process_of(tid)) else { return };
    let sharers: Vec<HomePid> = bodies.memory_sharers(process).collect();
    // A child that is being created inherits this record, but may have the previous mapping. Processes that share
    // their memory have separate records.
    let is_certain = !is_cloning(bodies, pid) && sharers.len() == 1;
    let content = wire::decode::<MappedContent>(reply_tail).ok().filter(|_| is_certain);
    for (_, process) in bodies.processes.iter_mut().filter(|(pid, _)| sharers.contains(pid)) {
        process.home_mappings.contents.replace(range, content.as_ref());
    }
}

/// Returns whether a thread of the process has started a clone, at home or here, whose child has yet to inherit the
/// process's records.
fn is_cloning(bodies: &Bodies, pid: HomePid) -> bool {
    bodies.threads_of(pid).any(|(_, thread)| thread.is_cloning())
}

/// Returns the addresses around a page, in the same mapping, whose stored pages are installed with it.
fn window_around(process: &BodyProcess, page: u64) -> Option<Range<u64>> {
    let file_range = process.home_mappings.file_ranges.iter().find(|range| range.contains(&page))?;
    let maps = process.maps().filter(|_| kernel::has_async_write_tracking());
    let mapping = maps.and_then(|maps| procmap::find_mapping(maps, page).ok().flatten());
    let block_start = page & !(STORE_AROUND_BYTES - 1);
    let limits = std::iter::once(file_range).chain(mapping.as_ref().map(|(range, _)| range));
    Some(limits.fold(block_start..block_start + STORE_AROUND_BYTES, |window, limit| {
        window.start.max(limit.start)..window.end.min(limit.end)
    }))
}

/// Maximum number of mappings of a new program that are filled before it starts.
const FILLED_SEGMENTS_MAX: usize = 128;

/// Maximum size of the pages that are installed ahead at once. The family's other calls wait meanwhile.
const AHEAD_BYTES_MAX: u64 = 32 << 20;

/// Size of the aligned block whose stored pages are installed on a fault. It is larger than that of a fetch, because
/// the store has only blocks that some program has needed.
const STORE_AROUND_BYTES: u64 = 64 * PAGE;
