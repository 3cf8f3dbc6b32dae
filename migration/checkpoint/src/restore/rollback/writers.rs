//! Finds the programs on this machine that have a file open for writing, where no lease can show them.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use machine::sys::kcmp;
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};

/// Returns whether a process that `is_candidate` can write to a file through a descriptor or a mapping. Only root sees those
/// of all users. No file server is asked.
pub(super) fn has_writer(file: &Metadata, is_candidate: impl Fn(u32) -> bool) -> bool {
    let is_writer = |pid| is_candidate(pid) && tables_of(pid).into_iter().any(|tid| can_write(tid, file));
    procfs::pids().map_or(true, |mut pids| pids.any(is_writer))
}

/// Returns a thread for each descriptor table of a process. A leader that has exited has none.
fn tables_of(pid: u32) -> Vec<LocalPid> {
    let mut threads = procfs::threads(LocalPid::new(pid)).unwrap_or_default();
    threads.dedup_by(|one, other| kcmp::share_files(*one, *other));
    threads
}

fn can_write(tid: LocalPid, file: &Metadata) -> bool {
    let is_for_writing = |fd| {
        let flags = procfs::FdInfo::read(tid, fd).ok().and_then(|info| info.flags());
        flags.is_some_and(|flags| flags & libc::O_ACCMODE != libc::O_RDONLY)
    };
    let shares = |map: &MapLine| {
        map.shared && leads_to(format!("/proc/{tid}/map_files/{:x}-{:x}", map.start, map.end), file)
    };
    // A mapping that is read-only now can be made writable if it has `mw`. The flags are slow to read.
    let has_writable_mapping = || {
        let all = procfs::maps_with_flags(tid).unwrap_or_default();
        all.iter().any(|(map, flags)| flags.iter().any(|flag| flag == "mw") && shares(map))
    };
    procfs::descriptors(tid).any(|(fd, link)| leads_to(link, file) && is_for_writing(fd))
        || procfs::maps(tid).is_ok_and(|maps| maps.iter().any(shares)) && has_writable_mapping()
}

fn leads_to(link: impl rustix::path::Arg, file: &Metadata) -> bool {
    statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).is_ok_and(|found| {
        (makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino) == (file.dev(), file.ino())
    })
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn only_a_process_that_can_write_counts() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&path, "content").unwrap();
        let map = "libc.mmap(None, 7, 1, 1, fd, None); os.close(fd)";
        for (flags, then, expected) in [
            ("O_RDONLY", "", false),
            ("O_WRONLY", "", true),
            ("O_RDONLY", map, false),
            ("O_RDWR", map, true),
            ("O_WRONLY", "ends_leader = True", true),
        ] {
            let script = format!(
                "import ctypes, os, sys, threading\nlibc, ends_leader = ctypes.CDLL(None), False\n\
                 fd = os.open(sys.argv[1], os.{flags})\n{then}\n\
                 def wait():\n while ends_leader and ') Z' not in open('/proc/self/stat').read(): pass\n \
                 print(flush=True); sys.stdin.read(); os._exit(0)\n\
                 threading.Thread(target=wait).start()\nif ends_leader: libc.syscall(60, 0)"
            );
            let mut python = Command::new("python3");
            python.args(["-c", &script]).arg(&path).stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut child = python.spawn().unwrap();
            assert_eq!(BufReader::new(child.stdout.take().unwrap()).lines().take(1).count(), 1);
            assert_eq!(has_writer(&path.metadata().unwrap(), |_| true), expected, "{flags}, {then}");
            child.wait().unwrap();
        }
    }
}
