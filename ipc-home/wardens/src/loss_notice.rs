//! Prints why a program was lost, because a shell shows nothing for an exit status and a script may ignore it.
//!
//! The line goes to the stderr with which the run was started. A process's own stderr may hold data, so it is used only
//! if it is a terminal. homing does not keep a run's stderr open, since the reader of a pipe would wait for its end.

use std::os::fd::{AsFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use machine::mark::RunMark;
use machine::procfs::{self, Process};
use machine::runs::{self, FileId, LossPolicy};
use machine::sys::pidfd;
use machine::sys::untrusted::UntrustedFd;
use machine::sys::user_write::UserWrite;
use machine::user_files::Credentials;
use rustix::process::Resource;
use serde::{Deserialize, Serialize};
use transport::text::Text;

/// The runs that some processes of one user belong to.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct AffectedRuns {
    uid: u32,
    runs: Vec<(RunMark, LossPolicy)>,
}

impl AffectedRuns {
    pub(crate) fn of(wardens: &Path, processes: &[Process]) -> AffectedRuns {
        let Some(uid) = processes.first().map(|first| first.uids[0]) else { return AffectedRuns::default() };
        let own = processes.iter().filter(|process| process.uids[0] == uid);
        let mut runs: Vec<_> = own.flat_map(|process| runs::runs_of(wardens, process)).collect();
        runs.retain(|(_, policy)| *policy != LossPolicy::default());
        runs.sort_by_key(|(mark, _)| *mark);
        runs.dedup();
        AffectedRuns { uid, runs }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Iterates over the runs that end when they lose a process.
    pub(crate) fn failing_fast(&self) -> impl Iterator<Item = RunMark> {
        self.runs.iter().filter(|(_, policy)| policy.fails_fast).map(|(mark, _)| *mark)
    }

    /// Prints a loss on the stderr of each run, or else on a terminal of these processes. Returns whether it did.
    pub(crate) fn print_loss(&self, processes: &[Process], text: &str) -> bool {
        self.print(processes, &format!("{text}; see `homing events`"), false)
    }

    /// Like [`AffectedRuns::print_loss`], for news that must not change the output of a run that then succeeds.
    pub(crate) fn print_on_terminal(&self, processes: &[Process], text: &str) -> bool {
        self.print(processes, text, true)
    }

    fn print(&self, processes: &[Process], text: &str, is_for_terminal_only: bool) -> bool {
        let line = Text::from(format!("homing: {text}"));
        let (mut tried, mut is_printed) = (Vec::new(), false);
        let mut write_once = |stream: Stream, is_for_terminal_only| {
            let is_new = tried.len() < STREAMS_MAX && !tried.contains(&stream.id);
            tried.extend(is_new.then_some(stream.id));
            let log = |error: &io::Error| tracing::info!(%error, "cannot write to the program's stderr");
            is_new && stream.write(&line, is_for_terminal_only).inspect_err(log).unwrap_or(false)
        };
        for stream in
            self.runs.iter().filter_map(|(mark, policy)| self.find_stream(*mark, policy.stderr?, processes))
        {
            is_printed |= write_once(stream, is_for_terminal_only);
        }
        let mut own_streams =
            processes.iter().filter_map(|process| Stream::open(process, libc::STDERR_FILENO, None));
        is_printed || own_streams.any(|stream| write_once(stream, true))
    }

    /// Finds a descriptor for a run's stderr, in the run or among the ancestors of `processes`.
    fn find_stream(&self, run: RunMark, id: FileId, processes: &[Process]) -> Option<Stream> {
        let mut holders = procfs::processes();
        holders.retain(|process| process.belongs_to(self.uid) && RunMark::read(process.pid) == Some(run));
        holders.sort_by_key(|process| (process.start_ticks, process.pid));
        holders
            .extend(processes.iter().take(1).flat_map(runs::lineage).filter(|one| one.belongs_to(self.uid)));
        let as_stderr = holders.iter().map(|holder| (holder, libc::STDERR_FILENO));
        // A shell keeps its stderr under another number while it redirects that of a command.
        let as_any = holders.iter().flat_map(|holder| descriptors(holder).map(move |fd| (holder, fd)));
        as_stderr.chain(as_any).find_map(|(holder, fd)| Stream::open(holder, fd, Some(id)))
    }
}

fn descriptors(process: &Process) -> impl Iterator<Item = RawFd> {
    procfs::descriptors(process.pid).take(DESCRIPTORS_SEARCHED_MAX).map(|(fd, _)| fd)
}

/// A duplicate of a process's descriptor, with the rights of that process.
struct Stream {
    file: UntrustedFd,
    id: FileId,
    user: Credentials,
    file_bytes_max: Option<u64>,
}

impl Stream {
    /// Duplicates a descriptor if it is open for writing, and refers to the `wanted` file if one is given.
    fn open(process: &Process, fd: RawFd, wanted: Option<FileId>) -> Option<Stream> {
        let (pid, uid) = (process.pid, process.uids[0]);
        let link = format!("/proc/{pid}/fd/{fd}");
        let id = FileId::of_link(&link).filter(|id| wanted.is_none_or(|wanted| wanted == *id))?;
        fs::symlink_metadata(&link).ok().filter(|link| link.mode() & libc::S_IWUSR != 0)?;
        let file = UntrustedFd::new(pidfd::duplicate_fd(pid, fd).ok()?).charge_to_user(uid);
        let user = Credentials::of_process(pid).ok()?;
        let file_bytes_max = procfs::resource_limit(pid, Resource::Fsize)?.current;
        // The process may have replaced the descriptor or executed a privileged program meanwhile.
        let now = procfs::process(pid)?;
        let is_unchanged = FileId::of_link(procfs::fd_path(&file)) == Some(id)
            && now.start_ticks == process.start_ticks
            && (user.uid, user.gid) == (uid, now.gids[0]);
        let is_unprivileged = now.belongs_to(uid) && (uid == 0 || now.extra_privileges().is_none());
        (is_unchanged && is_unprivileged).then_some(Stream { file, id, user, file_bytes_max })
    }

    fn write(&self, line: &str, is_for_terminal_only: bool) -> io::Result<bool> {
        let write =
            UserWrite { line, user: &self.user, file_bytes_max: self.file_bytes_max, is_for_terminal_only };
        Ok(write.write_to(self.file.as_fd())?)
    }
}

/// Maximum number of files that are tried for one line. Each can delay the end of its user's program by a timeout.
const STREAMS_MAX: usize = 4;

/// Maximum number of descriptors of one process among which a run's stderr is searched.
const DESCRIPTORS_SEARCHED_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Write};
    use std::os::fd::OwnedFd;
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::net::UnixStream;
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
    use rustix::termios::{Action, tcflow};

    use super::*;

    const UID: u32 = 64_127;
    const LINE: &str = "homing: a?[2J: lost?with n2; see `homing events`";

    /// Prints a loss for a process of [`UID`] with this stderr, which may also be that of its run.
    fn print_to(stderr: impl Into<OwnedFd>, is_of_run: bool) -> bool {
        let mut command = Command::new("/bin/cat");
        let mut child =
            command.uid(UID).gid(UID).stdin(Stdio::piped()).stderr(stderr.into()).spawn().unwrap();
        let process = procfs::process(child.id()).unwrap();
        let stderr = FileId::of_link(format!("/proc/{}/fd/2", child.id())).filter(|_| is_of_run);
        let runs = AffectedRuns {
            uid: UID,
            runs: vec![(RunMark::new(1, 1), LossPolicy { fails_fast: false, stderr })],
        };
        let has_printed = runs.print_loss(&[process.clone(), process], "a\x1b[2J: lost\nwith n2");
        child.wait().unwrap();
        has_printed
    }

    fn open_terminal() -> (File, OwnedFd) {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let master = openpt(flags).unwrap();
        unlockpt(&master).unwrap();
        let slave = ioctl_tiocgptpeer(&master, flags).unwrap();
        (master.into(), slave)
    }

    #[test]
    #[ignore = "needs root"]
    fn terminals_pipes_and_sockets_get_one_sanitised_line() {
        let (mut master, slave) = open_terminal();
        assert!(print_to(slave, false));
        let mut shown = Vec::new();
        assert_eq!(master.read_to_end(&mut shown).unwrap_err().raw_os_error(), Some(libc::EIO));
        assert_eq!(String::from_utf8(shown).unwrap(), format!("{LINE}\r\r\n"));
        let (pipe, socket) = (io::pipe().unwrap(), UnixStream::pair().unwrap());
        assert!(print_to(pipe.1, true) && print_to(socket.1, true));
        assert_eq!(io::read_to_string(pipe.0.chain(socket.0)).unwrap(), format!("{LINE}\n{LINE}\n"));
    }

    #[test]
    #[ignore = "needs root"]
    fn a_file_is_written_at_its_offset_and_without_privileges() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(b"before\n").unwrap();
        file.as_file().set_permissions(fs::Permissions::from_mode(0o4600)).unwrap();
        assert!(print_to(file.as_file().try_clone().unwrap(), true));
        file.write_all(b"after\n").unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), format!("before\n{LINE}\nafter\n"));
        // Only a writer without `CAP_FSETID` clears the bit.
        assert_eq!(file.as_file().metadata().unwrap().mode() & libc::S_ISUID, 0);
    }

    #[test]
    #[ignore = "needs root"]
    fn data_files_read_only_files_full_pipes_and_stopped_terminals_get_nothing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(!print_to(file.reopen().unwrap(), false) && !print_to(File::open(&file).unwrap(), true));
        let (_reader, mut full) = io::pipe().unwrap();
        let capacity = rustix::pipe::fcntl_getpipe_size(&full).unwrap();
        full.write_all(&vec![0; capacity]).unwrap();
        assert!(!print_to(full, true));
        let (_master, stopped) = open_terminal();
        tcflow(&stopped, Action::OOff).unwrap();
        assert!(!print_to(stopped, true));
    }
}
