//! Saves the pseudo-terminals whose master is in the tree, and whose slave is in the tree or closed.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::sys::pidfd;
use machine::sys::terminal::{Mode, attributes, is_in_mode};
use machine::units::to_usize;
use rustix::event::PollFlags;
use rustix::fs::makedev;
use rustix::io::ioctl_fionread;
use rustix::termios::{Winsize, tcgetpgrp, tcgetsid, tcgetwinsize};

use super::SaveError;
use super::descriptors::Opened;
use super::outsiders::Outsiders;
use super::tree::member_id;
use crate::description::{Object, Terminal};
use crate::readiness;
use crate::terminal::{self, BUFFER_BYTES, Flags, Pty};

/// The pseudo-terminals of a tree.
#[derive(Debug, Default)]
pub(super) struct Terminals {
    /// The object or the obstacle of each master and slave, by the process and the descriptor of its open file.
    results: HashMap<(LocalPid, i32), Result<Object, String>>,
    pub(super) saved: Vec<Terminal>,
}

/// The tree that a terminal must not leave.
struct Scope<'a> {
    members: &'a [LocalPid],
    outsiders: &'a Outsiders,
}

impl Terminals {
    pub(super) fn save(opened: &[Opened], members: &[LocalPid], outsiders: &Outsiders) -> Terminals {
        let (mut all, scope) = (Terminals::default(), Scope { members, outsiders });
        for master in opened.iter().filter(|one| is_master(one)) {
            let mut slaves = Vec::new();
            let saved = scope.save(master, opened, &mut slaves).map(|terminal| {
                all.saved.push(terminal);
                all.saved.len() - 1
            });
            for (index, side) in [master].into_iter().chain(slaves).enumerate() {
                let result =
                    saved.as_ref().map(|&terminal| Object::Terminal { terminal, is_master: index == 0 });
                all.results.insert((side.pid, side.fd), result.map_err(ToString::to_string));
            }
        }
        all
    }

    /// Returns the result for an open file, if it is a side of a pseudo-terminal whose master the tree has.
    pub(super) fn get(&self, opened: &Opened) -> Option<Result<Object, SaveError>> {
        let result = self.results.get(&(opened.pid, opened.fd))?.clone();
        Some(result.map_err(|why| opened.obstacle(format_args!("a pseudo-terminal: {why}"))))
    }
}

fn is_master(opened: &Opened) -> bool {
    opened.metadata.file_type().is_char_device()
        && opened.metadata.rdev() == makedev(5, 2)
        && opened.flags & libc::O_PATH == 0
}

impl Scope<'_> {
    /// Saves the terminal of a master, and adds those of `all` to `slaves` that are its slave.
    fn save<'a>(
        &self,
        master: &Opened,
        all: &'a [Opened],
        slaves: &mut Vec<&'a Opened>,
    ) -> io::Result<Terminal> {
        let own = pidfd::duplicate_fd(master.pid, master.fd)?;
        // A slave that is really opened and closed again would hang up the master.
        let handle = File::from(terminal::open_slave(&own, libc::O_PATH)?);
        let (name, file) = (fs::read_link(procfs::fd_path(&handle))?, handle.metadata()?);
        slaves.extend(
            all.iter().filter(|one| one.inode() == (file.dev(), file.ino()) && one.flags & libc::O_PATH == 0),
        );
        let sharer = self.outsiders.sharer_of(&master.link_text, (master.pid.get(), master.fd));
        if let Some(other) = sharer.or_else(|| self.outsiders.holder_of(&name, &file)) {
            return Err(io::Error::other(format!("{other} has it open too")));
        }
        let is_closed = readiness::current(&own, PollFlags::empty()).contains(PollFlags::HUP);
        require(is_closed || !slaves.is_empty(), "its slave is outside the tree, or has yet to be opened")?;
        require(master.reads() && master.writes(), "its master is open in only one direction")?;
        require(!is_in_mode(own.as_fd(), Mode::Packets)?, "it is in packet mode")?;
        let controller = self.find_controller(&own)?;
        let pty = Pty::new(own).map_err(|_| io::Error::other("it is locked or in exclusive mode"))?;
        check_modes(&pty)?;
        let attributes = attributes(pty.slave.as_fd())?;
        require(
            Flags::Output.get(&attributes) & libc::ONOCR == 0
                && Flags::Output.get(&attributes) & libc::TABDLY != libc::XTABS,
            "its output depends on the column (ONOCR or XTABS)",
        )?;
        // The poll comes first, because it waits for the bytes that are on their way.
        let has_input = readiness::current(&pty.slave, PollFlags::IN).contains(PollFlags::IN)
            || ioctl_fionread(&pty.slave)? > 0;
        require(!has_input, "it has unread input")?;
        // More might not fit again once it has been taken out.
        require(
            to_usize(ioctl_fionread(&pty.master)?) < BUFFER_BYTES,
            "it has 4 KiB or more of unread output",
        )?;
        let has_lines = Flags::Local.get(&attributes) & (libc::ICANON | libc::EXTPROC) == libc::ICANON;
        let Winsize { ws_row, ws_col, ws_xpixel, ws_ypixel } = tcgetwinsize(&pty.slave)?;
        terminal::open_master()
            .map_err(|error| io::Error::other(format!("its user cannot create one: {error}")))?;
        Ok(Terminal {
            name: name.into(),
            mode: file.mode() & 0o777,
            attributes: attributes.to_vec(),
            size: [ws_row, ws_col, ws_xpixel, ws_ypixel],
            output: pty.copy_output()?,
            unfinished_line: if has_lines { pty.copy_unfinished_line()? } else { Vec::new() },
            controller,
        })
    }

    /// Only a session's leader can acquire a controlling terminal. The others inherit it, and a restore has forked those already.
    fn find_controller(&self, master: &OwnedFd) -> io::Result<Option<HomePid>> {
        let leader = match tcgetsid(master) {
            Err(rustix::io::Errno::NOTTY) => return Ok(None),
            leader => leader?,
        };
        let session = leader.as_raw_pid().cast_unsigned();
        let controller = member_id(self.members, session);
        require(controller.is_some(), "it is the controlling terminal of a session outside the tree")?;
        let is_controlled = |pid: &&LocalPid| {
            procfs::stat_field(**pid, SESSION_FIELD).is_ok_and(|found| found == u64::from(session))
                && !procfs::stat_field(**pid, TERMINAL_FIELD).is_ok_and(|device| device == 0)
        };
        require(
            self.members.iter().filter(is_controlled).count() == 1,
            "it is the controlling terminal of several processes",
        )?;
        require(tcgetpgrp(master) == Ok(leader), "the leader of its session is in the background")?;
        Ok(controller)
    }
}

fn check_modes(pty: &Pty) -> io::Result<()> {
    for side in [&pty.master, &pty.slave] {
        require(!is_in_mode(side.as_fd(), Mode::Exclusive)?, "it is in exclusive mode")?;
        require(!is_in_mode(side.as_fd(), Mode::OtherDiscipline)?, "it has another line discipline")?;
        require(readiness::current(side, PollFlags::OUT).contains(PollFlags::OUT), "it is stopped or full")?;
    }
    Ok(())
}

fn require(is_met: bool, otherwise: &'static str) -> io::Result<()> {
    if is_met { Ok(()) } else { Err(io::Error::other(otherwise)) }
}

/// Fields of `/proc/PID/stat`; see proc_pid_stat(5).
const SESSION_FIELD: usize = 6;
const TERMINAL_FIELD: usize = 7;
