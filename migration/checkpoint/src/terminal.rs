//! Takes the unread bytes out of a pseudo-terminal and puts them back, because no call peeks at them.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use machine::sys::terminal::{self, Attributes};
use rustix::event::PollFlags;
use rustix::pty::{self, OpenptFlags};

use crate::{probe, readiness};

/// The two sides of a pseudo-terminal, which no process uses meanwhile.
#[derive(Debug)]
pub(crate) struct Pty {
    pub(crate) master: OwnedFd,
    /// An open file of this process, which never blocks.
    pub(crate) slave: OwnedFd,
}

/// The offset of a set of flags in a `struct termios2`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Flags {
    Input = 0,
    Output = 4,
    Local = 12,
}

impl Flags {
    pub(crate) fn get(self, attributes: &Attributes) -> u32 {
        u32::from_ne_bytes(attributes.as_chunks().0[self as usize / 4])
    }

    fn set(self, attributes: &mut Attributes, value: u32) {
        attributes.as_chunks_mut().0[self as usize / 4] = value.to_ne_bytes();
    }
}

/// Returns the master of a new pseudo-terminal.
pub(crate) fn open_master() -> io::Result<OwnedFd> {
    let master = pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    pty::unlockpt(&master)?;
    Ok(master)
}

/// Opens the slave with these `O_*` flags. It needs no path, which could lead to another terminal.
pub(crate) fn open_slave(master: impl AsFd, flags: i32) -> io::Result<OwnedFd> {
    let flags = OpenptFlags::from_bits_retain(flags.cast_unsigned());
    Ok(pty::ioctl_tiocgptpeer(master, flags | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?)
}

impl Pty {
    pub(crate) fn new(master: OwnedFd) -> io::Result<Pty> {
        Ok(Pty { slave: open_slave(&master, libc::O_RDWR | libc::O_NONBLOCK)?, master })
    }

    /// Returns the bytes that the master has yet to read, and leaves them unread.
    pub(crate) fn copy_output(&self) -> io::Result<Vec<u8>> {
        probe::read(|| {
            let output = read_available(&self.master)?;
            self.put_output(&output)?;
            Ok(output)
        })
    }

    /// Lets the master read exactly these bytes, whose newlines have been translated already.
    pub(crate) fn put_output(&self, output: &[u8]) -> io::Result<()> {
        if output.is_empty() {
            return Ok(());
        }
        let unprocessed = |attributes: &mut Attributes| Flags::Output.set(attributes, 0);
        self.with_attributes(unprocessed, || readiness::write_all(&self.slave, output))
    }

    /// Returns the input of a slave in canonical mode that has no whole line, and leaves it unread.
    pub(crate) fn copy_unfinished_line(&self) -> io::Result<Vec<u8>> {
        let raw = |attributes: &mut Attributes| {
            Flags::Local.set(attributes, 0);
            attributes[CHARACTERS_OFFSET + libc::VMIN] = 1;
        };
        probe::read(|| {
            let line = self.with_attributes(raw, || read_available(&self.slave))?;
            self.put_unfinished_line(&line)?;
            Ok(line)
        })
    }

    /// Types these bytes without an echo. Each is quoted, so that none ends or edits the line.
    pub(crate) fn put_unfinished_line(&self, line: &[u8]) -> io::Result<()> {
        if line.is_empty() {
            return Ok(());
        }
        let quoting = |attributes: &mut Attributes| {
            Flags::Input.set(attributes, 0);
            Flags::Local.set(attributes, libc::ICANON | libc::IEXTEN);
            for editing in [libc::VERASE, libc::VKILL, libc::VWERASE] {
                attributes[CHARACTERS_OFFSET + editing] = 0;
            }
            attributes[CHARACTERS_OFFSET + libc::VLNEXT] = QUOTE;
        };
        let quoted: Vec<u8> = line.iter().flat_map(|byte| [QUOTE, *byte]).collect();
        self.with_attributes(quoting, || {
            readiness::write_all(&self.master, &quoted)?;
            // A poll that finds no input waits until the line discipline has processed all that was written.
            readiness::current(&self.slave, PollFlags::IN);
            Ok(())
        })
    }

    fn with_attributes<T>(
        &self,
        change: impl FnOnce(&mut Attributes),
        work: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let original = terminal::attributes(self.slave.as_fd())?;
        let mut changed = original;
        change(&mut changed);
        terminal::set_attributes(self.slave.as_fd(), &changed)?;
        let result = work();
        terminal::set_attributes(self.slave.as_fd(), &original)?;
        result
    }
}

fn read_available(side: &OwnedFd) -> io::Result<Vec<u8>> {
    let (mut all, mut buffer) = (Vec::new(), [0; BUFFER_BYTES]);
    while readiness::current(side, PollFlags::IN).contains(PollFlags::IN) {
        match rustix::io::retry_on_intr(|| rustix::io::read(side, &mut buffer))? {
            0 => break,
            count => all.extend(&buffer[..count]),
        }
    }
    Ok(all)
}

/// The most that the line discipline holds for a reader. Further bytes wait in the driver, where nothing counts them.
pub(crate) const BUFFER_BYTES: usize = 4095;

/// The offset of `c_cc` in a `struct termios2`.
const CHARACTERS_OFFSET: usize = 17;

/// Ctrl-V.
const QUOTE: u8 = 0x16;
