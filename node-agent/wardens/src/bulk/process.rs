//! A process whose memory is being sent, and the record of what its receiver already has.

use std::fs::File;
use std::io;

use migration::travel::image::Layout;
use migration::travel::layout;
use migration::travel::pages::{self, Run};
use migration::travel::tracking::{Changes, Phase, Tracking};

use super::Source;
use super::protected::Tracer;
use crate::rights::may_see;

/// A source of pages that are copied to a receiver.
pub(super) trait Original {
    /// Reads the given pages into one contiguous buffer.
    fn read(&self, runs: &[Run]) -> io::Result<Vec<u8>>;

    /// Returns whether the user may still see this memory, so that pages just read from a running program may be sent.
    fn is_seen(&self) -> bool {
        true
    }

    /// Records that these pages were read with this content after the last scan and are being sent.
    fn sent(&mut self, runs: &[Run], data: &[u8]);

    /// Records that these pages arrived corrupted.
    fn damaged(&mut self, runs: &[Run]);
}

/// A process being sent, with the layout and pages that the receiver already has.
pub(super) struct Process {
    pub(super) outer: u32,
    memory: File,
    pub(super) tracking: Tracking,
    pub(super) layout: Option<Layout>,
    /// UID that must be allowed to read the process's memory, if it runs at home.
    reader: Option<u32>,
}

impl Process {
    pub(super) fn new(source: Source) -> Result<Process, String> {
        let Source { pid, outer, changed, reports, written, left_out, reader, side: _ } = source;
        let open = |name: &str| {
            let path = format!("/proc/{outer}/{name}");
            File::open(&path).map_err(|error| format!("cannot read the memory of process {pid} ({path}): {error}"))
        };
        let tracking = Tracking::new(open("pagemap")?, changed, reports, written, left_out);
        Ok(Process { outer, memory: open("mem")?, tracking, layout: None, reader })
    }

    /// Reads pages that the program itself may not read.
    pub(super) async fn read_protected(&self, tracer: &Tracer, runs: &[Run]) -> io::Result<Vec<u8>> {
        let (memory, runs) = (self.memory.try_clone()?, runs.to_vec());
        tracer.run(move || pages::read_forced(&memory, &runs)).await
    }

    /// Returns the process's mappings and the pages that changed since the last scan.
    pub(super) fn look(&mut self, side: &layout::Side) -> io::Result<(Layout, Changes)> {
        let (layout, _) = layout::read(self.outer, side)?;
        if !self.is_seen() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let changes = self.tracking.look(&layout, Phase::Running)?;
        Ok((layout, changes))
    }
}

impl Original for Process {
    fn read(&self, runs: &[Run]) -> io::Result<Vec<u8>> {
        pages::read(self.outer, &self.memory, runs)
    }

    /// The process may have executed a more privileged program in the meantime.
    fn is_seen(&self) -> bool {
        self.reader.is_none_or(|user| may_see(user, self.outer))
    }

    fn sent(&mut self, runs: &[Run], _data: &[u8]) {
        self.tracking.sent(runs);
    }

    fn damaged(&mut self, runs: &[Run]) {
        self.tracking.damaged(runs);
    }
}
