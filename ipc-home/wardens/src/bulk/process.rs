//! A process whose memory is being sent, and the record of what its receiver already has.

use std::fs::File;
use std::io;

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use migration::travel::image::Layout;
use migration::travel::layout;
use migration::travel::pages::{self, PageRun};
use migration::travel::tracking::{DirtyTracker, PageChanges, ScanPhase, SharedWriteHistory};

use super::protected::Tracer;
use super::{Source, TransferError};
use crate::privileges::may_read_memory;

/// A source of pages that are copied to a receiver.
pub(super) trait PageSource {
    /// Reads the given pages into one contiguous buffer.
    fn read(&self, runs: &[PageRun]) -> io::Result<Vec<u8>>;

    /// Returns whether the user may still see this memory, so that pages just read from a running program may be sent.
    fn is_accessible(&self) -> bool {
        true
    }

    /// Records that these pages were read with this content after the last scan and are being sent.
    fn mark_sent(&mut self, runs: &[PageRun], data: &[u8]);

    /// Records that these pages arrived corrupted.
    fn mark_corrupted(&mut self, runs: &[PageRun]);
}

/// A process being sent, with the layout and pages that the receiver already has.
pub(super) struct TrackedProcess {
    pub(super) local_pid: LocalPid,
    memory: File,
    pub(super) tracking: DirtyTracker,
    write_history: SharedWriteHistory,
    pub(super) layout: Option<Layout>,
    /// At home, the last layout that was read, and the process's mappings just before that.
    last_read: Option<(Vec<MapLine>, Layout)>,
    /// UID that must be allowed to read the process's memory, if it runs at home.
    reader_uid: Option<u32>,
}

impl TrackedProcess {
    pub(super) fn new(source: Source) -> Result<TrackedProcess, TransferError> {
        let Source {
            pid, local_pid: host_pid, dirty_criterion, uffd_events, write_history, reader_uid, ..
        } = source;
        let open = |name: &str| {
            let path = format!("/proc/{host_pid}/{name}");
            File::open(&path).map_err(|source| TransferError::OpenMemory { pid, path, source })
        };
        let pagemap = open("pagemap")?;
        let tracking = DirtyTracker::new(
            pagemap,
            dirty_criterion,
            uffd_events,
            write_history.clone(),
            source.excluded_pages,
        );
        Ok(TrackedProcess {
            local_pid: host_pid,
            memory: open("mem")?,
            tracking,
            write_history,
            layout: None,
            last_read: None,
            reader_uid,
        })
    }

    /// Reads pages whose protection forbids reading, such as `PROT_NONE` pages, on the thread that traces the process.
    pub(super) async fn read_protected(&self, tracer: &Tracer, runs: &[PageRun]) -> io::Result<Vec<u8>> {
        let (memory, runs) = (self.memory.try_clone()?, runs.to_vec());
        tracer.run(move || pages::read_through_proc(&memory, &runs)).await
    }

    /// Returns the process's mappings and the pages that changed since the last scan.
    pub(super) fn scan_changes(&mut self, side: &layout::InspectedAt) -> io::Result<(Layout, PageChanges)> {
        let layout = self.read_running_layout(side)?;
        if !self.is_accessible() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let changes = self.tracking.scan(&layout, ScanPhase::Running)?;
        Ok((layout, changes))
    }

    /// Returns the layout of the running process. Reading it takes 10 ms per GiB, and what the program writes in that
    /// time is left for the freeze, so the last one is reused while `/proc/PID/maps` is unchanged. Only its flags can be
    /// outdated then, and the final layout is always read afresh. At a guest, the flags also identify file mappings.
    fn read_running_layout(&mut self, side: &layout::InspectedAt) -> io::Result<Layout> {
        let is_at_guest = matches!(side, layout::InspectedAt::Guest { .. });
        let maps = if is_at_guest { None } else { procfs::maps(self.local_pid).ok() };
        if let Some((last_maps, layout)) = &self.last_read
            && maps.as_ref() == Some(last_maps)
        {
            return Ok(layout.clone());
        }
        let (layout, _) = layout::read(self.local_pid, side)?;
        self.last_read = maps.map(|maps| (maps, layout.clone()));
        Ok(layout)
    }
}

impl PageSource for TrackedProcess {
    fn read(&self, runs: &[PageRun]) -> io::Result<Vec<u8>> {
        self.write_history.read_pages(self.local_pid, &self.memory, runs)
    }

    /// Returns whether the user may still read the process's memory. It may have executed a more privileged program in
    /// the meantime.
    fn is_accessible(&self) -> bool {
        self.reader_uid.is_none_or(|user| may_read_memory(user, self.local_pid))
    }

    fn mark_sent(&mut self, runs: &[PageRun], _data: &[u8]) {
        self.tracking.mark_sent(runs);
    }

    fn mark_corrupted(&mut self, runs: &[PageRun]) {
        self.tracking.mark_corrupted(runs);
    }
}
