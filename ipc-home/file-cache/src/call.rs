//! Decodes the system calls that promises can answer. A call with unusual arguments counts as any other call, so that
//! home's kernel reports the error.

use bytes::Bytes;
use libc::{AT_EACCESS, AT_EMPTY_PATH, AT_FDCWD, AT_NO_AUTOMOUNT, AT_SYMLINK_NOFOLLOW};
use syscalls::abi::{USER_SPACE_END, low_i32};
use syscalls::descriptors::DescriptorEffect;

use crate::protocol::{LOCAL_OPEN_FLAGS, PATH_BYTES_MAX};

/// A system call, as far as the cache needs to know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    pub(crate) kind: Kind,
    pub(crate) table_effect: TableEffect,
    effect: DescriptorEffect,
}

impl Default for Call {
    /// Returns a call of which nothing is known.
    fn default() -> Call {
        Call { kind: Kind::Other, table_effect: TableEffect::Unknown, effect: DescriptorEffect::Any }
    }
}

/// The change that a successful call makes to the descriptor table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TableEffect {
    None,
    /// The result is a new descriptor.
    Opens,
    /// The result is an existing or new descriptor, which is now a duplicate of this one.
    Duplicates(i32),
    Closes(i32),
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PathCall {
    /// The descriptor of the directory at which a relative path begins, or `None` for the working directory.
    pub(crate) start: Option<i32>,
    pub(crate) path: Vec<u8>,
    pub(crate) follows: bool,
    pub(crate) question: PathQuestion,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Path(PathCall),
    Descriptor(i32, Operation),
    /// A dup2(2) with two different descriptors.
    Duplicate {
        old: i32,
        new: i32,
    },
    GetCwd {
        buffer: u64,
        size: u64,
    },
    GetUid,
    GetGid,
    /// A call that neither moves, shares nor closes any descriptor but this one.
    Harmless(Option<i32>),
    /// A call that can affect any descriptor.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathQuestion {
    Stat {
        buffer: u64,
    },
    Access {
        mode: i32,
    },
    ReadLink {
        buffer: u64,
        size: usize,
    },
    /// An `open` for reading.
    Open {
        flags: i32,
    },
    /// A call such as `statx`, which can be answered only if its path does not resolve.
    FailsIfMissing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Stat {
        buffer: u64,
    },
    Read {
        buffer: u64,
        count: u64,
        offset: Option<u64>,
    },
    Seek {
        offset: i64,
        whence: i32,
    },
    /// The `ioctl` of isatty(3).
    GetTerminalSettings,
    /// getdents64(2).
    List {
        buffer: u64,
        count: u64,
    },
    GetStatusFlags,
    GetCloseOnExec,
    SetCloseOnExec(bool),
    /// dup(2) or `F_DUPFD`, which returns the first free number from `lowest` on.
    Duplicate {
        lowest: u32,
        close_on_exec: bool,
    },
    /// An `ftruncate` to length 0.
    Truncate,
    Close,
}

/// The outcome of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The return value, or a negative errno.
    pub result: i64,
    /// The address of the call's output buffer.
    pub address: u64,
    /// The bytes that the call writes there.
    pub output: Bytes,
}

impl Answer {
    pub(crate) fn result(result: i64) -> Answer {
        Answer { result, address: 0, output: Bytes::new() }
    }

    pub(crate) fn error(errno: i32) -> Answer {
        Answer::result(-i64::from(errno))
    }

    pub(crate) fn stat(address: u64, stat: &[u8]) -> Answer {
        Answer { result: 0, address, output: Bytes::copy_from_slice(stat) }
    }

    /// Returns the answer of a call whose result is the length of its output.
    pub(crate) fn bytes(address: u64, output: &[u8]) -> Answer {
        Answer {
            result: (output.len() as u64).cast_signed(),
            address,
            output: Bytes::copy_from_slice(output),
        }
    }
}

impl Call {
    /// Decodes a call. `read_string` returns the string at an address, if it is readable and shorter than the limit.
    pub fn decode(nr: u32, args: &[u64; 6], read_string: impl Fn(u64, usize) -> Option<Vec<u8>>) -> Call {
        let [first, second, third, fourth, fifth, _] = *args;
        let (fd, effect) = (low_i32(first), DescriptorEffect::of_call(nr, args));
        let path = |dirfd, address, follows, question| match read_string(address, PATH_BYTES_MAX) {
            Some(path) => {
                let start = (dirfd != AT_FDCWD && !path.starts_with(b"/")).then_some(dirfd);
                Kind::Path(PathCall { start, path, follows, question })
            }
            None => Kind::Harmless(None),
        };
        let path_with_flags = |flags: u64, allowed: i32, question| match low_i32(flags) {
            flags if flags & !(allowed | AT_SYMLINK_NOFOLLOW) != 0 => Kind::Harmless(None),
            flags => path(fd, second, flags & AT_SYMLINK_NOFOLLOW == 0, question),
        };
        let open = |dirfd, address, flags| match low_i32(flags) {
            flags if flags & (libc::O_CREAT | O_TMPFILE_BIT) != 0 => Kind::Harmless(None),
            flags if flags & !LOCAL_OPEN_FLAGS == 0 => {
                path(dirfd, address, flags & libc::O_NOFOLLOW == 0, PathQuestion::Open { flags })
            }
            flags => path(dirfd, address, flags & libc::O_NOFOLLOW == 0, PathQuestion::FailsIfMissing),
        };
        let read_link = |dirfd, address, buffer, size| match usize::try_from(low_i32(size)) {
            Ok(size @ 1..) => path(dirfd, address, false, PathQuestion::ReadLink { buffer, size }),
            _ => Kind::Harmless(None),
        };
        let access = |mode| PathQuestion::Access { mode: low_i32(mode) };
        let is_mode = |mode| low_i32(mode) & !(libc::R_OK | libc::W_OK | libc::X_OK) == 0;
        let is_buffer = third <= READ_BYTES_MAX && second.saturating_add(third) <= USER_SPACE_END;
        let read = |offset| Kind::Descriptor(fd, Operation::Read { buffer: second, count: third, offset });
        let kind = match i64::from(nr) {
            libc::SYS_stat => path(AT_FDCWD, first, true, PathQuestion::Stat { buffer: second }),
            libc::SYS_lstat => path(AT_FDCWD, first, false, PathQuestion::Stat { buffer: second }),
            libc::SYS_newfstatat if low_i32(fourth) == AT_EMPTY_PATH && read_string(second, 1).is_some() => {
                Kind::Descriptor(fd, Operation::Stat { buffer: third })
            }
            libc::SYS_newfstatat => {
                path_with_flags(fourth, AT_NO_AUTOMOUNT, PathQuestion::Stat { buffer: third })
            }
            libc::SYS_statx if low_i32(fourth) >= 0 && fifth != 0 => {
                path_with_flags(third, AT_NO_AUTOMOUNT, PathQuestion::FailsIfMissing)
            }
            libc::SYS_access if is_mode(second) => path(AT_FDCWD, first, true, access(second)),
            libc::SYS_faccessat if is_mode(third) => path(fd, second, true, access(third)),
            libc::SYS_faccessat2 if is_mode(third) => path_with_flags(fourth, AT_EACCESS, access(third)),
            libc::SYS_readlink => read_link(AT_FDCWD, first, second, third),
            libc::SYS_readlinkat => read_link(fd, second, third, fourth),
            libc::SYS_open => open(AT_FDCWD, first, second),
            libc::SYS_openat => open(fd, second, third),
            libc::SYS_getcwd => Kind::GetCwd { buffer: first, size: second },
            libc::SYS_getuid | libc::SYS_geteuid => Kind::GetUid,
            libc::SYS_getgid | libc::SYS_getegid => Kind::GetGid,
            libc::SYS_fstat => Kind::Descriptor(fd, Operation::Stat { buffer: second }),
            libc::SYS_read if is_buffer => read(None),
            libc::SYS_pread64 if is_buffer && fourth <= READ_BYTES_MAX => read(Some(fourth)),
            libc::SYS_lseek => {
                Kind::Descriptor(fd, Operation::Seek { offset: second.cast_signed(), whence: low_i32(third) })
            }
            libc::SYS_ioctl if matches!(second, libc::TCGETS | libc::TCGETS2) => {
                Kind::Descriptor(fd, Operation::GetTerminalSettings)
            }
            libc::SYS_close => Kind::Descriptor(fd, Operation::Close),
            libc::SYS_getdents64 if is_buffer => {
                Kind::Descriptor(fd, Operation::List { buffer: second, count: third })
            }
            libc::SYS_fcntl => decode_fcntl(fd, low_i32(second), third),
            libc::SYS_dup => decode_fcntl(fd, libc::F_DUPFD, 0),
            libc::SYS_ftruncate if second == 0 => Kind::Descriptor(fd, Operation::Truncate),
            libc::SYS_dup2 if fd != low_i32(second) => Kind::Duplicate { old: fd, new: low_i32(second) },
            _ => match effect {
                DescriptorEffect::Uses(fd) => Kind::Harmless(Some(fd)),
                DescriptorEffect::Unchanged => Kind::Harmless(None),
                _ => Kind::Other,
            },
        };
        let table_effect = match effect {
            _ if kind == Kind::Other => TableEffect::Unknown,
            DescriptorEffect::Opens => TableEffect::Opens,
            DescriptorEffect::Duplicates(fd) | DescriptorEffect::Replaces(fd, _) => {
                TableEffect::Duplicates(fd)
            }
            DescriptorEffect::Closes(fd) => TableEffect::Closes(fd),
            // A new limit can take away free numbers.
            _ if i64::from(nr) == libc::SYS_prlimit64 && third != 0 => TableEffect::Unknown,
            _ => TableEffect::None,
        };
        Call { kind, table_effect, effect }
    }

    /// Returns what the system call table says about the call's effect on descriptors.
    #[must_use]
    pub fn effect(&self) -> DescriptorEffect {
        self.effect
    }

    /// Returns whether a program can conclude from this answer that another process has not yet created, removed or extended a
    /// file.
    #[must_use]
    pub fn checks_for_change(&self, answer: &Answer) -> bool {
        match self.kind {
            Kind::Path(_)
            | Kind::Descriptor(
                _,
                Operation::Stat { .. }
                | Operation::List { .. }
                | Operation::Seek { whence: libc::SEEK_END, .. },
            ) => true,
            Kind::Descriptor(_, Operation::Read { count, .. }) => answer.result.cast_unsigned() < count,
            _ => false,
        }
    }

    /// Returns whether the call closes or duplicates a descriptor.
    #[must_use]
    pub fn closes_or_duplicates(&self) -> bool {
        matches!(self.table_effect, TableEffect::Closes(_) | TableEffect::Duplicates(_))
    }
}

fn decode_fcntl(fd: i32, command: i32, argument: u64) -> Kind {
    match command {
        libc::F_GETFL => Kind::Descriptor(fd, Operation::GetStatusFlags),
        libc::F_GETFD => Kind::Descriptor(fd, Operation::GetCloseOnExec),
        libc::F_SETFD => {
            Kind::Descriptor(fd, Operation::SetCloseOnExec(low_i32(argument) & libc::FD_CLOEXEC != 0))
        }
        libc::F_DUPFD | libc::F_DUPFD_CLOEXEC => {
            let lowest = u32::try_from(argument).unwrap_or(u32::MAX);
            Kind::Descriptor(
                fd,
                Operation::Duplicate { lowest, close_on_exec: command == libc::F_DUPFD_CLOEXEC },
            )
        }
        _ => Kind::Other,
    }
}

/// The bit that `O_TMPFILE` adds to `O_DIRECTORY`.
const O_TMPFILE_BIT: i32 = libc::O_TMPFILE & !libc::O_DIRECTORY;

/// Largest count or offset of a read that is answered. Much larger ones are errors even at the end of a file.
const READ_BYTES_MAX: u64 = 1 << 30;
