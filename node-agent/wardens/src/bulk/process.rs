//! A process whose memory is sent, and what its receiver knows of it.

use std::fs::File;
use std::io;

use migration::travel::image::Layout;
use migration::travel::layout;
use migration::travel::pages::{self, Run};
use migration::travel::tracking::{Changes, Phase, Tracking};

use super::Source;
use super::protected::Tracer;
use crate::rights::may_see;

/// Memory of which a receiver gets a copy.
pub(super) trait Original {
    /// Reads pages, one behind the other.
    fn read(&self, runs: &[Run]) -> io::Result<Vec<u8>>;

    /// Whether what was just read while programs run may be sent.
    fn is_seen(&self) -> bool {
        true
    }

    /// These pages have been read since the last look, with this content, and are on their way.
    fn sent(&mut self, runs: &[Run], data: &[u8]);

    /// They did not arrive as they were sent.
    fn damaged(&mut self, runs: &[Run]);
}

/// A process as the receiver knows it.
pub(super) struct Process {
    pub(super) outer: u32,
    memory: File,
    pub(super) tracking: Tracking,
    pub(super) layout: Option<Layout>,
    /// The user who may see what it has, if it runs at home.
    reader: Option<u32>,
}

impl Process {
    pub(super) fn new(source: Source) -> Result<Process, String> {
        let Source { pid, outer, changed, reports, written, left_out, reader, side: _ } = source;
        let open = |name: &str| {
            let path = format!("/proc/{outer}/{name}");
            File::open(&path).map_err(|error| format!("process {pid} cannot be read ({path}): {error}"))
        };
        let tracking = Tracking::new(open("pagemap")?, changed, reports, written, left_out);
        Ok(Process { outer, memory: open("mem")?, tracking, layout: None, reader })
    }

    /// Reads pages that the program itself may not read.
    pub(super) async fn read_protected(&self, tracer: &Tracer, runs: &[Run]) -> io::Result<Vec<u8>> {
        let (memory, runs) = (self.memory.try_clone()?, runs.to_vec());
        tracer.run(move || pages::read_forced(&memory, &runs)).await
    }

    /// Its mappings, and what has changed there since the last look.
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

    /// It could be another program's by now.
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
