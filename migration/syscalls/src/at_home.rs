//! What home must know of a call to execute it for a program that is away: the columns of the table between the arrow
//! and the arguments.

use super::table::row;

/// One word from each column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AtHome {
    /// How far it reaches.
    pub reach: Reach,
    /// Whether it may wait.
    pub wait: Wait,
    /// Whether it may be made twice.
    pub repeat: Repeat,
    /// What happens if it moves more bytes than a slot holds.
    pub pieces: Pieces,
}

/// What a call can touch beside the program itself: for programs that may do less at home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// What the program has open, and nothing else.
    Open,
    /// The other end of a socket that is open; or any address, if one is given in this argument, which is an address
    /// or has messages with one each.
    Peer(usize),
    /// Whoever can be reached by a new socket; programs know what it means if `EACCES` says that they may have none.
    Network,
    /// The process or thread of this number, which gets a signal.
    Signal(usize),
    /// The process of this number; 0 is the program itself.
    Process(usize),
    /// As the row of its command says.
    PerCommand,
    /// As the row of the socket's option says.
    PerOption,
    /// It looks at what its path names.
    Look(Last),
    /// It opens what its path names.
    File(Flags),
    /// It changes what its path names.
    Change(Last),
    /// It gives what its first path names the name of its second one.
    Rename,
    /// Anything that the user may do.
    ///
    /// Links are here because a path is judged by where it leads: nobody may turn it afterwards.
    World,
}

/// What becomes of a link that a path ends with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Last {
    /// What it leads to is meant.
    Followed,
    /// The link itself is meant.
    Itself,
    /// As `AT_SYMLINK_NOFOLLOW` in this argument says.
    By(usize),
}

/// For what a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flags {
    /// As this argument says (`O_*`).
    As(usize),
    /// To be made anew.
    Creat,
}

/// Whether a call may wait for somebody; and if so, how it ends when a signal's handler has run meanwhile (signal(7)).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// It never does.
    Never,
    /// With `EINTR`, whatever the handler was set up with.
    Fails(OnStop),
    /// It is made again if the handler was set up with `SA_RESTART`.
    Restarts(OnStop),
    /// The same, but with a regular file it never waits.
    ByFile(OnStop),
}

impl Wait {
    /// What a stop does to it; none for a call that never waits.
    #[must_use]
    pub const fn on_stop(self) -> Option<OnStop> {
        match self {
            Wait::Never => None,
            Wait::Fails(stop) | Wait::Restarts(stop) | Wait::ByFile(stop) => Some(stop),
        }
    }
}

/// What becomes of a call that waits if its thread is stopped and goes on, with no signal for the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnStop {
    /// The kernel goes on with it by itself.
    GoesOn,
    /// It may return `EINTR`, and has done nothing then: measured for `epoll_wait`; signal(7) names the others, most of
    /// them only for sockets with a timeout.
    Leaks,
    /// The same, or it ends early with what it has done so far: a write to a full pipe with half of its bytes.
    Ends,
    /// Nobody has looked, so it is not stopped without need.
    Untried,
}

/// Whether a program that was lost, and is begun again from an earlier image, may make the call a second time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeat {
    /// It looks, or waits, and leaves everything as it was.
    Again,
    /// It may have changed anything outside of the program's own memory, or taken anything away from there. Whoever is
    /// in doubt writes this.
    Once,
}

/// How a call is made in pieces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pieces {
    /// It is not: if it is too large, it fails.
    Whole,
    /// As `read` is.
    Reads,
    /// The same, from the file position in this argument.
    ReadsAt(usize),
    /// As `write` is.
    Writes,
    /// The same, to the file position in this argument.
    WritesAt(usize),
    /// As `sendto` is: only a stream takes pieces.
    Sends,
    /// As `recvfrom` is, and only with `MSG_WAITALL`.
    Receives,
}

/// What home must know of a number; none if it is never forwarded.
#[must_use]
pub fn at_home(nr: u32) -> Option<AtHome> {
    row(nr)?.at_home
}

/// What a mere stop does to a call with this number that waits.
#[must_use]
pub fn on_stop(nr: u32) -> Option<OnStop> {
    at_home(nr)?.wait.on_stop()
}

/// Whether a mere freeze and thaw may make a call return `EINTR` to the program.
#[must_use]
pub fn leaks_interruption(nr: u64) -> bool {
    // The kernel ignores the upper half of the number.
    let stop = u32::try_from(nr & u64::from(u32::MAX)).ok().and_then(on_stop);
    matches!(stop, Some(OnStop::Leaks | OnStop::Ends))
}

/// Whether a call that home executes must be counted among those that cannot be made twice.
#[must_use]
pub fn is_lasting(nr: i64) -> bool {
    let again = |nr| at_home(nr).is_some_and(|call| call.repeat == Repeat::Again);
    !matches!(nr, libc::SYS_restart_syscall | libc::SYS_munmap) && !u32::try_from(nr).is_ok_and(again)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_seen_outside_cannot_be_made_twice() {
        for nr in [libc::SYS_write, libc::SYS_read, libc::SYS_kill, libc::SYS_openat, i64::MAX] {
            assert!(is_lasting(nr), "{nr}");
        }
        // The first moves the file position if its offset is -1; the others consume a writeback error.
        for nr in [libc::SYS_preadv2, libc::SYS_syncfs, libc::SYS_sync_file_range] {
            assert!(is_lasting(nr), "{nr}");
        }
        assert!(!is_lasting(libc::SYS_getppid));
        assert!(!is_lasting(libc::SYS_restart_syscall));
    }
}
