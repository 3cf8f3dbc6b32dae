//! Creates the open file descriptions of a tree, and installs them in its processes.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use itertools::Itertools;
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::signal;
use machine::user_files::PathFd;
use nix::fcntl::{FcntlArg, fcntl};
use rustix::event::{EventfdFlags, epoll, eventfd};
use rustix::net::{self, AddressFamily, Shutdown, SocketAddrUnix, SocketFlags, SocketType, sockopt};
use rustix::pipe::fcntl_setpipe_size;

use super::RestoreError;
use super::files::{Files, file_error, open_with_flags};
use super::process::EmptyProcess;
use crate::description::{
    Description, Descriptor, EpollEntry, FileKind, Object, OpenFile, Pipe, SavedPath, SocketPair,
};
use crate::listing::continue_in;
use crate::ownership::{is_own, set_group_and_mode};

/// The open files, by their index in the description. They must be closed here before the tree runs.
#[derive(Debug)]
pub(super) struct OpenFiles<'a> {
    tree: &'a Description,
    opened: Vec<OwnedFd>,
    /// The epoll instances that have got their entries.
    filled: HashSet<usize>,
}

impl<'a> OpenFiles<'a> {
    /// Opens all of them for the tree of `program`, which has a mount namespace of its own if it `is_isolated`.
    pub(super) fn open(
        tree: &'a Description,
        files: &Files<'_>,
        streams: [BorrowedFd<'_>; 3],
        (program, is_isolated): (LocalPid, bool),
    ) -> Result<OpenFiles<'a>, RestoreError> {
        let pipes = tree.pipes.iter().map(|pipe| create_pipe(pipe, files)).collect::<Result<Vec<_>, _>>()?;
        let pairs = tree.socket_pairs.iter().map(create_socket_pair).collect::<io::Result<Vec<_>>>()?;
        let open = |OpenFile { flags, object }: &OpenFile| -> Result<OwnedFd, RestoreError> {
            let created = match *object {
                Object::Stream(number) => return Ok(streams[number].try_clone_to_owned()?),
                Object::Pipe(index) => {
                    return Ok(open_with_flags(&procfs::fd_path(&pipes[index]), *flags)?.into());
                }
                Object::File { file, offset, listing } => {
                    let saved = &tree.files[file];
                    let mut opened = if is_isolated && saved.kind == FileKind::Directory {
                        // `fchdir` must not lead out of the namespace.
                        let (path, root) = (saved.path.as_path(), format!("/proc/{program}/root"));
                        let reached =
                            PathFd::open_trusted(root.as_ref()).and_then(|root| root.open_in_root(path));
                        let reached = reached.map_err(file_error("open", path))?;
                        files.verify_directory(path, &reached.proc_fd_path())?;
                        open_with_flags(&reached.proc_fd_path(), *flags).map_err(file_error("open", path))?
                    } else {
                        files.open(file, *flags)?
                    };
                    if offset != 0 {
                        let offset = match saved.kind {
                            FileKind::Directory => continue_in(&opened, (offset, listing), &tree.origin)
                                .map(|found| found.offset),
                            _ => Ok(offset),
                        };
                        offset
                            .and_then(|offset| opened.seek(SeekFrom::Start(offset)))
                            .map_err(file_error("seek in", saved.path.as_path()))?;
                    }
                    return Ok(opened.into());
                }
                Object::Socket { pair, end } => pairs[pair][end].try_clone()?.into(),
                Object::Event { count, is_semaphore } => create_event(count, is_semaphore)?,
                Object::Signals(mask) => signal::signalfd(mask).map_err(io::Error::from)?,
                Object::Listener { kind, ref address, mode, group } => {
                    create_listener(kind, address.as_path(), (mode, group), files)
                        .map_err(file_error("listen on", address.as_path()))?
                }
                Object::ProcessLocks { pid, ref ranges } => {
                    let path = format!("/proc/{program}/root/proc/{}/clear_refs", pid.get());
                    return Ok(lock_ranges(open_with_flags(path.as_ref(), *flags)?, ranges)?);
                }
                Object::Epoll(_) => epoll::create(epoll::CreateFlags::CLOEXEC)?,
            };
            rustix::io::ioctl_fionbio(&created, flags & libc::O_NONBLOCK != 0)?;
            Ok(created)
        };
        let opened = tree.open_files.iter().map(open).collect::<Result<_, _>>()?;
        Ok(OpenFiles { tree, opened, filled: HashSet::new() })
    }

    /// Gives a process its descriptors. The processes must come in the order of the description.
    pub(super) fn install(
        &mut self,
        process: &mut EmptyProcess<'_>,
        descriptors: &[Descriptor],
    ) -> Result<(), RestoreError> {
        let is_free =
            |number: &u32| descriptors.binary_search_by_key(number, |descriptor| descriptor.number).is_err();
        process.move_socket((0..).find(is_free).unwrap_or(u32::MAX))?;
        for Descriptor { number, open_file, closes_on_exec } in descriptors {
            // The kernel chooses the lowest free number, and all lower ones of the list are in place.
            let (received, wanted) = (process.receive(&self.opened[*open_file])?, u64::from(*number));
            let remote = &mut process.leader.remote;
            if received != wanted {
                remote.call_checked("placing a descriptor", libc::SYS_dup2, [received, wanted])?;
                remote.call_checked("closing a descriptor", libc::SYS_close, [received])?;
            }
            if *closes_on_exec {
                let args = [wanted, libc::F_SETFD as u64, libc::FD_CLOEXEC as u64];
                remote.call_checked("setting close-on-exec", libc::SYS_fcntl, args)?;
            }
        }
        for Descriptor { number, open_file, .. } in descriptors {
            if let Object::Epoll(entries) = &self.tree.open_files[*open_file].object
                && self.filled.insert(*open_file)
            {
                entries.iter().try_for_each(|entry| add_to_epoll(process, *number, entry))?;
            }
        }
        process.close_socket()
    }
}

/// Iterates over the directories whose listings can continue, but with other positions.
pub(super) fn shifted_directories<'a>(
    tree: &'a Description,
    files: &Files<'_>,
) -> impl Iterator<Item = &'a SavedPath> {
    let shifted = tree.open_files.iter().filter_map(|OpenFile { flags, object }| {
        let Object::File { file, offset, listing } = *object else { return None };
        let saved =
            Some(&tree.files[file]).filter(|saved| saved.kind == FileKind::Directory && offset != 0)?;
        // An error is reported when the directory is opened for the tree.
        let found = continue_in(&files.open(file, *flags).ok()?, (offset, listing), &tree.origin).ok()?;
        found.has_other_positions.then_some(&saved.path)
    });
    shifted.dedup()
}

fn add_to_epoll(
    process: &mut EmptyProcess<'_>,
    instance: u32,
    entry: &EpollEntry,
) -> Result<(), RestoreError> {
    let restorer = &mut process.leader;
    restorer.write_scratch(0, &[&entry.events.to_le_bytes()[..], &entry.data.to_le_bytes()].concat())?;
    let args = [
        instance.into(),
        libc::EPOLL_CTL_ADD as u64,
        entry.fd.into(),
        restorer.reserved_region.scratch_address(),
    ];
    restorer.remote.call_checked(
        "watching a descriptor with epoll, which needs a pipe or terminal",
        libc::SYS_epoll_ctl,
        args,
    )?;
    Ok(())
}

/// Returns a pipe with its content, open for reading and writing, so that no other `open` of it fails or waits.
fn create_pipe(saved: &Pipe, files: &Files<'_>) -> Result<File, RestoreError> {
    let flags = libc::O_RDWR | libc::O_NONBLOCK;
    let mut pipe = match &saved.path {
        Some(path) => files
            .pinned(path.as_path())
            .and_then(|fifo| open_with_flags(&fifo.proc_fd_path(), flags))
            .map_err(file_error("open", path.as_path()))?,
        None => open_with_flags(&procfs::fd_path(&io::pipe()?.0), flags)?,
    };
    fcntl_setpipe_size(&pipe, saved.capacity)?;
    pipe.write_all(&saved.content)?;
    Ok(pipe)
}

fn create_socket_pair(saved: &SocketPair) -> io::Result<[File; 2]> {
    let (kind, flags) = (SocketType::from_raw(saved.kind), SocketFlags::CLOEXEC | SocketFlags::NONBLOCK);
    let (first, second) = net::socketpair(AddressFamily::UNIX, kind, flags, None)?;
    let sockets = [File::from(first), File::from(second)];
    for (end, (own, mut peer)) in saved.ends.iter().zip(sockets.iter().zip(sockets.iter().rev())) {
        sockopt::set_socket_send_buffer_size(
            peer,
            end.unread.len().max(sockopt::socket_send_buffer_size(peer)?),
        )?;
        peer.write_all(&end.unread)?;
        if end.is_shut_for_reading {
            net::shutdown(own, Shutdown::Read)?;
        }
    }
    for (end, socket) in saved.ends.iter().zip(&sockets) {
        // The kernel reports twice the size that is set.
        sockopt::set_socket_send_buffer_size(socket, end.send_buffer_bytes / 2)?;
    }
    Ok(sockets)
}

fn create_listener(
    kind: u32,
    address: &Path,
    (mode, group): (u32, Option<u32>),
    files: &Files<'_>,
) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let new_socket = || net::socket_with(AddressFamily::UNIX, SocketType::from_raw(kind), flags, None);
    let socket = new_socket()?;
    if let Some(name) = address.as_os_str().as_bytes().strip_prefix(&[0]) {
        net::bind(&socket, &SocketAddrUnix::new_abstract_name(name)?)?;
    } else {
        let (parent, name) = address.parent().zip(address.file_name()).ok_or(io::ErrorKind::InvalidData)?;
        let directory = files.pinned(parent)?;
        let own_socket = || {
            let found = directory.open_beneath(name.as_ref()).ok();
            found.filter(|found| found.metadata().file_type().is_socket() && is_own(found.metadata()))
        };
        if let Some(old) = own_socket()
            && net::connect(new_socket()?, &SocketAddrUnix::new(old.proc_fd_path())?)
                == Err(rustix::io::Errno::CONNREFUSED)
        {
            fs::remove_file(directory.proc_fd_path().join(name))?;
        }
        // The socket keeps the path that it is bound to as its name, so that cannot be one through a descriptor.
        net::bind(&socket, &SocketAddrUnix::new(address)?)?;
        let bound = own_socket().ok_or_else(|| io::Error::other("its directory has been replaced"))?;
        set_group_and_mode(&bound, group, mode)?;
    }
    net::listen(&socket, libc::SOMAXCONN)?;
    Ok(socket)
}

fn lock_ranges(file: File, ranges: &[(u32, u32)]) -> io::Result<OwnedFd> {
    for &(first, last) in ranges {
        #[expect(clippy::cast_possible_truncation, reason = "the constants are below 4")]
        let (l_type, l_whence) = (libc::F_WRLCK as i16, libc::SEEK_SET as i16);
        let (l_start, l_len) = (first.into(), i64::from(last) - i64::from(first) + 1);
        fcntl(&file, FcntlArg::F_OFD_SETLK(&libc::flock { l_type, l_whence, l_start, l_len, l_pid: 0 }))?;
    }
    Ok(file.into())
}

fn create_event(count: u64, is_semaphore: bool) -> io::Result<OwnedFd> {
    let mode = if is_semaphore { EventfdFlags::SEMAPHORE } else { EventfdFlags::empty() };
    let mut event = File::from(eventfd(0, EventfdFlags::CLOEXEC | mode)?);
    event.write_all(&count.to_ne_bytes())?;
    Ok(event.into())
}
