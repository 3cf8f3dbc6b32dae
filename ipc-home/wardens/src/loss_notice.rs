//! Prints why a program was lost on its terminal, because a shell shows nothing for an exit status. A pipe or file gets
//! nothing: it holds the program's own output.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};

use machine::procfs::Process;
use machine::user_files::Credentials;
use rustix::fs::{AtFlags, FileType, StatxFlags, statx};
use rustix::termios::{LocalModes, tcgetattr, tcgetsid};
use transport::text::Text;

/// Prints one line on the first terminal that one of these processes has as its stderr, and returns whether it did.
/// `outcome` follows the PID and name of that process.
pub(crate) fn print_once<'a>(processes: impl IntoIterator<Item = &'a Process>, outcome: &str) -> bool {
    processes.into_iter().any(|process| {
        let line =
            Text::from(format!("homing: {} {}: {outcome}; see `homing events`", process.pid, process.comm));
        // The program may have left the terminal in raw mode.
        write_to_terminal(process, &format!("{line}\r\n")).unwrap_or(false)
    })
}

/// Writes to the stderr of a process with its permissions and without blocking. Returns false if it is not a terminal.
fn write_to_terminal(process: &Process, text: &str) -> io::Result<bool> {
    let link = format!("/proc/{}/fd/2", process.pid);
    // Neither `O_PATH` nor `STATX_DONT_SYNC` waits for a FUSE server.
    let pinned = File::options().read(true).custom_flags(libc::O_PATH).open(&link)?;
    let status = statx(&pinned, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE)?;
    let is_terminal = FileType::from_raw_mode(status.stx_mode.into()) == FileType::CharacterDevice
        && is_fixed_terminal(status.stx_rdev_major, status.stx_rdev_minor);
    let is_open_for_writing = fs::symlink_metadata(&link)?.mode() & libc::S_IWUSR != 0;
    let credentials = Credentials::of_process(process.pid)?;
    if !is_terminal || !is_open_for_writing || credentials.uid != process.uids[0] {
        return Ok(false);
    }
    credentials.run_as(|| {
        // The terminal is opened again, because `O_NONBLOCK` on the program's descriptor would also affect its shell.
        let path = format!("/proc/self/fd/{}", pinned.as_raw_fd());
        let mut terminal =
            File::options().write(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path)?;
        // Only a write to the caller's own controlling terminal can raise SIGTTOU.
        if tcgetsid(&terminal).is_ok() && tcgetattr(&terminal)?.local_modes.contains(LocalModes::TOSTOP) {
            return Ok(false);
        }
        Ok(terminal.write(text.as_bytes())? > 0)
    })
}

/// Returns whether a character device is a pseudoterminal slave or a virtual console. Opening `/dev/tty`, `/dev/tty0` or
/// `/dev/ptmx` again would give another terminal.
fn is_fixed_terminal(major: u32, minor: u32) -> bool {
    matches!((major, minor), (136..=143, _) | (4, 1..=63))
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::OwnedFd;
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use machine::procfs;
    use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
    use rustix::termios::{Action, tcflow};

    use super::*;

    const UID: u32 = 64_127;

    /// Prints a notice for a process of [`UID`] with this stderr, which is listed twice.
    fn print_to(stderr: impl Into<Stdio>) -> bool {
        let mut command = Command::new("/bin/cat");
        let mut child = command.uid(UID).gid(UID).stdin(Stdio::piped()).stderr(stderr).spawn().unwrap();
        let process = Process { comm: "a\x1b[2J".into(), ..procfs::process(child.id()).unwrap() };
        let has_printed = print_once([&process, &process], "lost\nwith n2");
        child.wait().unwrap();
        has_printed
    }

    fn open_terminal(owner: u32) -> (File, OwnedFd) {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let master = openpt(flags).unwrap();
        unlockpt(&master).unwrap();
        let slave = ioctl_tiocgptpeer(&master, flags).unwrap();
        std::os::unix::fs::fchown(&slave, Some(owner), None).unwrap();
        (master.into(), slave)
    }

    #[test]
    fn a_terminal_gets_one_sanitised_line() {
        let (mut master, slave) = open_terminal(UID);
        assert!(print_to(slave));
        let mut shown = Vec::new();
        assert_eq!(master.read_to_end(&mut shown).unwrap_err().raw_os_error(), Some(libc::EIO));
        let shown = String::from_utf8(shown).unwrap();
        assert!(shown.ends_with(" a?[2J: lost?with n2; see `homing events`\r\r\n"), "{shown:?}");
        assert_eq!(shown.lines().count(), 1);
    }

    #[test]
    fn pipes_files_and_stopped_or_foreign_terminals_get_nothing() {
        assert!(!print_to(Stdio::piped()) && !print_to(tempfile::tempfile().unwrap()));
        let (_master, foreign) = open_terminal(UID + 1);
        assert!(!print_to(foreign));
        let (_master, stopped) = open_terminal(UID);
        tcflow(&stopped, Action::OOff).unwrap();
        assert!(!print_to(stopped));
    }
}
