//! Creates the open file descriptions of a tree, and installs them in its processes.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{BorrowedFd, OwnedFd};

use itertools::Itertools;
use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::sys::file_owner::{F_SETOWN_EX, F_SETSIG};
use machine::sys::{pidfd, signal};
use machine::user_files::PathFd;
use nix::fcntl::{FcntlArg, fcntl};
use rustix::event::{EventfdFlags, eventfd};
use rustix::pipe::fcntl_setpipe_size;

use super::files::{Files, file_error, open_with_flags};
use super::notifiers::{self, EpollInstances};
use super::process::EmptyProcess;
use super::sockets::{self, Processes};
use super::{RestoreError, locks, tcp, terminals};
use crate::description::{Description, Descriptor, FileKind, FileSignal, Object, OpenFile, Pipe, SavedPath};
use crate::listing::continue_in;
use crate::socket_options;
use crate::terminal::open_slave;

/// The open files, by their index in the description. They must be closed here before the tree runs.
#[derive(Debug)]
pub(super) struct OpenFiles<'a> {
    tree: &'a Description,
    opened: Vec<OwnedFd>,
    /// Those that a process has got, and has given the rest of their state.
    completed: HashSet<usize>,
    /// The instances and descriptors of the epoll entries that exist already.
    fired: HashSet<(usize, u32)>,
    /// Whether each pseudo-terminal has got its old number.
    pub(super) keeps_terminal_names: bool,
}

/// The locked open files that mappings hold too. They are opened first, because memory precedes the descriptors.
#[derive(Debug)]
pub(super) struct MappedOpenFiles<'a> {
    tree: &'a Description,
    opened: HashMap<usize, File>,
}

impl<'a> MappedOpenFiles<'a> {
    pub(super) fn new(tree: &'a Description) -> MappedOpenFiles<'a> {
        MappedOpenFiles { tree, opened: HashMap::new() }
    }

    /// Returns the open file with this index.
    pub(super) fn get(&mut self, index: usize, files: &Files<'_>) -> Result<&File, RestoreError> {
        let OpenFile { flags, object: Object::File { file, .. }, .. } = self.tree.open_files[index] else {
            return Err(io::Error::from(io::ErrorKind::InvalidData).into());
        };
        Ok(match self.opened.entry(index) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(files.open(file, flags)?),
        })
    }
}

impl<'a> OpenFiles<'a> {
    /// Opens all of them for the tree of `program`, which has a mount namespace of its own if it `is_isolated`.
    pub(super) fn open(
        tree: &'a Description,
        (files, mut mapped): (&Files<'_>, MappedOpenFiles<'_>),
        streams: [BorrowedFd<'_>; 3],
        (program, is_isolated): (LocalPid, bool),
        mut processes: Processes<'_, '_>,
    ) -> Result<OpenFiles<'a>, RestoreError> {
        let pipes = tree.pipes.iter().map(|pipe| create_pipe(pipe, files)).collect::<Result<Vec<_>, _>>()?;
        let pairs = tree.socket_pairs.iter().map(|pair| sockets::create_pair(pair, &mut processes));
        let pairs = pairs.collect::<Result<Vec<_>, _>>()?;
        let connections = tree.tcp_connections.iter().map(tcp::connect).collect::<Result<Vec<_>, _>>()?;
        let (ptys, keeps_terminal_names) = terminals::create(&tree.terminals)?;
        let mut epolls = EpollInstances::create(tree)?;
        let open =
            |(index, OpenFile { flags, object, .. }): (usize, &OpenFile)| -> Result<OwnedFd, RestoreError> {
                let created = match *object {
                    Object::Stream(number) => return Ok(streams[number].try_clone_to_owned()?),
                    Object::Pipe(pipe) => {
                        let mut pipe = &pipes[pipe];
                        let end = open_with_flags(&procfs::fd_path(pipe), *flags)?;
                        let needs_byte =
                            epolls.has_fired_for(index) && flags & libc::O_ACCMODE == libc::O_RDONLY;
                        let byte = &mut [0][..usize::from(needs_byte)];
                        pipe.write_all(byte)?;
                        epolls.add_fired(index, &end)?;
                        pipe.read_exact(byte)?;
                        return Ok(end.into());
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
                            open_with_flags(&reached.proc_fd_path(), *flags)
                                .map_err(file_error("open", path))?
                        } else {
                            mapped.opened.remove(&index).map_or_else(|| files.open(file, *flags), Ok)?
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
                    Object::Sender { kind, ref address, ref end } => {
                        let name = tree.processes.first().map_or("", |program| &program.name);
                        sockets::create_sender(kind, address.as_ref().map(SavedPath::as_path), end, name)?
                    }
                    Object::Tcp { connection, end } => connections[connection][end].try_clone()?,
                    Object::TcpListener(ref saved) => {
                        tcp::listen(saved, |socket| epolls.add_fired(index, socket))?
                    }
                    Object::Terminal { terminal, is_master: true } => ptys[terminal].master.try_clone()?,
                    Object::Terminal { terminal, .. } => {
                        open_slave(&ptys[terminal].master, flags & libc::O_ACCMODE)?
                    }
                    Object::Event { count, is_semaphore } => create_event(count, is_semaphore)?,
                    Object::Signals(mask) => signal::signalfd(mask).map_err(io::Error::from)?,
                    Object::Listener { kind, ref address, mode, group, ref options, backlog, server } => {
                        let socket = sockets::bind(kind, address.as_path(), (mode, group), files)
                            .and_then(|socket| socket_options::apply(&socket, options).map(|()| socket))
                            .map_err(file_error("listen on", address.as_path()))?;
                        // It is ready only until it listens.
                        epolls.add_fired(index, &socket)?;
                        sockets::listen(&socket, backlog, server, &mut processes)?;
                        socket
                    }
                    Object::ProcessLocks { pid, ref ranges } => {
                        let path = format!("/proc/{program}/root/proc/{}/clear_refs", pid.get());
                        return Ok(lock_ranges(open_with_flags(path.as_ref(), *flags)?, ranges)?);
                    }
                    Object::Epoll(_) => epolls.get(index)?.try_clone()?,
                    Object::Timer { clock, .. } => notifiers::create_timer(clock)?,
                    Object::Process(pid) => {
                        let process =
                            processes.get(&pid).ok_or(io::Error::from(io::ErrorKind::InvalidData))?;
                        pidfd::open(process.pid).map_err(io::Error::from)?
                    }
                    Object::Inotify(ref watches) => notifiers::create_inotify(tree, watches, files)?,
                };
                epolls.add_fired(index, &created)?;
                rustix::io::ioctl_fionbio(&created, flags & libc::O_NONBLOCK != 0)?;
                Ok(created)
            };
        let opened = tree.open_files.iter().enumerate().map(open).collect::<Result<_, _>>()?;
        for (saved, mut pipe) in tree.pipes.iter().zip(&pipes) {
            pipe.write_all(&saved.content)?;
        }
        for (saved, pair) in tree.socket_pairs.iter().zip(&pairs) {
            sockets::fill_pair(saved, pair).map_err(file_error("restore", "a Unix socket".as_ref()))?;
        }
        for (saved, sockets) in tree.tcp_connections.iter().zip(&connections) {
            tcp::fill(saved, sockets)?;
        }
        for (saved, pty) in tree.terminals.iter().zip(&ptys) {
            terminals::fill(saved, pty, &mut processes)?;
        }
        Ok(OpenFiles {
            tree,
            opened,
            completed: HashSet::new(),
            fired: epolls.into_added(),
            keeps_terminal_names,
        })
    }

    /// Gives a process its descriptors. The processes must come in the order of the description.
    pub(super) fn install(
        &mut self,
        process: &mut EmptyProcess<'_>,
        pid: HomePid,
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
        // Closing a descriptor would release a POSIX lock, so this comes after all have been placed.
        for &Descriptor { number, open_file, .. } in descriptors.iter().unique_by(|one| one.open_file) {
            let (saved, is_first) = (&self.tree.open_files[open_file], self.completed.insert(open_file));
            match saved.object {
                Object::File { file, .. } => {
                    locks::take(process, (pid, number, is_first), &saved.locks, &self.tree.files[file])?;
                }
                Object::Epoll(ref entries) if is_first => {
                    let mut missing =
                        entries.iter().filter(|entry| !self.fired.contains(&(open_file, entry.fd)));
                    missing.try_for_each(|entry| notifiers::add_to_epoll(process, number, entry))?;
                }
                Object::Timer { expiry_ns, interval_ns, .. } if is_first => {
                    notifiers::set_timer(process, number, expiry_ns, interval_ns)?;
                }
                _ => {}
            }
            if let Some(signal) = saved.signal.filter(|_| is_first) {
                set_signal(process, number, signal)?;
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
    let shifted = tree.open_files.iter().filter_map(|OpenFile { flags, object, .. }| {
        let Object::File { file, offset, listing } = *object else { return None };
        let saved =
            Some(&tree.files[file]).filter(|saved| saved.kind == FileKind::Directory && offset != 0)?;
        // An error is reported when the directory is opened for the tree.
        let found = continue_in(&files.open(file, *flags).ok()?, (offset, listing), &tree.origin).ok()?;
        found.has_other_positions.then_some(&saved.path)
    });
    shifted.dedup()
}

/// Lets a process do this, because the receiver's ID is one of its own PID namespace.
fn set_signal(process: &mut EmptyProcess<'_>, fd: u32, signal: FileSignal) -> Result<(), RestoreError> {
    let (leader, fd) = (&mut process.leader, u64::from(fd));
    if let Some((kind, id)) = signal.receiver {
        // A `struct f_owner_ex`.
        leader.write_scratch_words(&[u64::from(kind) | u64::from(id.get()) << 32])?;
        let args = [fd, F_SETOWN_EX as u64, leader.reserved_region.scratch_address()];
        leader.remote.call_checked("setting the owner of a descriptor", libc::SYS_fcntl, args)?;
    }
    let args = [fd, F_SETSIG as u64, signal.number];
    leader.remote.call_checked("setting the signal of a descriptor", libc::SYS_fcntl, args)?;
    Ok(())
}

/// Returns an empty pipe, open so that no other `open` of it fails or waits.
fn create_pipe(saved: &Pipe, files: &Files<'_>) -> Result<File, RestoreError> {
    // Closing a writer would be a hangup for the readers.
    let flags = if saved.awaits_writer { libc::O_RDONLY } else { libc::O_RDWR } | libc::O_NONBLOCK;
    let pipe = match &saved.path {
        Some(path) => files
            .pinned(path.as_path())
            .and_then(|fifo| open_with_flags(&fifo.proc_fd_path(), flags))
            .map_err(file_error("open", path.as_path()))?,
        None => open_with_flags(&procfs::fd_path(&io::pipe()?.0), flags)?,
    };
    fcntl_setpipe_size(&pipe, saved.capacity)?;
    Ok(pipe)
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
