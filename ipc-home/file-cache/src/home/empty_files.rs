//! Promises that a file without a name is still empty, as the files are in which test runners capture output.
//!
//! Such a file has writers and may be shared, so no event can be relied on. Home looks at it before every message instead.
//! It does not hold the file open, since the last close of a file that has grown would wait for the disk.

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};

use machine::pid::HomePid;
use machine::sys::stat;
use rustix::fs::CWD;

use super::inspect::State;

#[derive(Debug, Default)]
pub(super) struct EmptyFiles(HashMap<(HomePid, i32), Probe>);

#[derive(Debug)]
struct Probe {
    /// The descriptor's link in `/proc`.
    link: String,
    fdinfo: File,
    state: State,
}

impl EmptyFiles {
    /// Starts to probe a descriptor of a process, of which `file` is a duplicate. Returns its `struct stat`.
    pub(super) fn add(&mut self, (pid, fd): (HomePid, i32), file: &File) -> Option<Vec<u8>> {
        // `ftruncate` would also clear these bits.
        let set_id = libc::S_ISUID | libc::S_ISGID;
        let is_suitable =
            || file.metadata().is_ok_and(|file| file.len() + file.nlink() == 0 && file.mode() & set_id == 0);
        (self.0.len() < FILES_MAX && is_suitable()).then_some(())?;
        let state = State::of(file, "")?;
        let directory = format!("/proc/{}", pid.to_local_at_home());
        let fdinfo = File::open(format!("{directory}/fdinfo/{fd}")).ok()?;
        let probe = Probe { link: format!("{directory}/fd/{fd}"), fdinfo, state };
        let stat = stat::fstat_bytes(file.as_fd()).ok().filter(|_| is_suitable() && probe.is_unchanged())?;
        self.0.insert((pid, fd), probe);
        Some(stat.to_vec())
    }

    pub(super) fn remove(&mut self, descriptor: (HomePid, i32)) {
        self.0.remove(&descriptor);
    }

    /// Returns the descriptors whose file or offset has changed, and stops probing them.
    pub(super) fn take_changed(&mut self) -> Vec<(HomePid, i32)> {
        self.0.extract_if(|_, probe| !probe.is_unchanged()).map(|(descriptor, _)| descriptor).collect()
    }
}

impl Probe {
    /// `lseek` would wait for a writer that shares the offset, and `fdinfo` can be long for another kind of file.
    fn is_unchanged(&self) -> bool {
        let mut start = [0; AT_OFFSET_ZERO.len()];
        State::of(CWD, &self.link).as_ref() == Some(&self.state)
            && self.fdinfo.read_exact_at(&mut start, 0).is_ok()
            && start == *AT_OFFSET_ZERO
    }
}

const AT_OFFSET_ZERO: &[u8; 7] = b"pos:\t0\n";

/// Maximum number of such files of a family. Each adds a few microseconds to every message.
const FILES_MAX: usize = 8;
