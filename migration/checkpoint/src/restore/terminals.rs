//! Creates the pseudo-terminals of a tree, under their old names if those are free.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use machine::sys::terminal::set_attributes;
use rustix::fs::{Mode, fchmod, fstat, minor};
use rustix::termios::{Winsize, tcsetwinsize};

use super::RestoreError;
use super::files::file_error;
use super::sockets::{Processes, call_on};
use crate::description::Terminal;
use crate::terminal::{Pty, open_master, open_slave};

/// Returns the terminals, still without content, and whether all have their old names.
pub(super) fn create(saved: &[Terminal]) -> Result<(Vec<Pty>, bool), RestoreError> {
    let create = || {
        let number = |terminal: &Terminal| terminal.name.as_path().file_name()?.to_str()?.parse().ok();
        let wanted: Vec<Option<u32>> = saved.iter().map(number).collect();
        let mut free = open_up_to(wanted.iter().copied().max().flatten(), saved.len() + SPARE_MAX)?;
        let found: Vec<Option<OwnedFd>> = wanted.iter().map(|number| free.remove(&(*number)?)).collect();
        let keeps_names = found.iter().all(Option::is_some);
        drop(free);
        let ptys = found.into_iter().map(|master| Pty::new(master.map_or_else(open_master, Ok)?));
        Ok((ptys.collect::<io::Result<_>>()?, keeps_names))
    };
    create().map_err(file_error("create", "a pseudo-terminal".as_ref()))
}

/// Opens at most `count` masters, until one has the number `last`. The kernel always assigns the lowest free number.
fn open_up_to(last: Option<u32>, count: usize) -> io::Result<HashMap<u32, OwnedFd>> {
    let (mut masters, mut highest) = (HashMap::new(), None);
    while highest < last && masters.len() < count {
        let Ok(master) = open_master() else { break };
        let number = minor(fstat(open_slave(&master, libc::O_PATH)?)?.st_rdev);
        masters.insert(number, master);
        highest = Some(number);
    }
    Ok(masters)
}

/// Gives a terminal its attributes, its unread bytes and its session.
pub(super) fn fill(
    saved: &Terminal,
    pty: &Pty,
    processes: &mut Processes<'_, '_>,
) -> Result<(), RestoreError> {
    let set = || {
        let [ws_row, ws_col, ws_xpixel, ws_ypixel] = saved.size;
        fchmod(&pty.slave, Mode::from_raw_mode(saved.mode))?;
        // This precedes the session, which would get SIGWINCH.
        tcsetwinsize(&pty.slave, Winsize { ws_row, ws_col, ws_xpixel, ws_ypixel })?;
        set_attributes(pty.slave.as_fd(), saved.attributes.as_slice().try_into().map_err(io::Error::other)?)?;
        pty.put_output(&saved.output)?;
        pty.put_unfinished_line(&saved.unfinished_line)
    };
    set().map_err(file_error("restore", saved.name.as_path()))?;
    let Some(controller) = saved.controller else { return Ok(()) };
    let process = processes.get_mut(&controller).ok_or(io::Error::from(io::ErrorKind::InvalidData))?;
    call_on(process, &pty.slave, ("acquiring a controlling terminal", libc::SYS_ioctl), [libc::TIOCSCTTY, 0])
}

/// How many terminals a restore holds for a moment to reach a number. All users share the machine's limit.
const SPARE_MAX: usize = 256;
