//! Saves the descriptor tables of a tree, and decides which descriptors become the standard streams of its restore.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};
use std::fs::{self, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use machine::pid::{HomePid, LocalPid};
use machine::procfs::{self, FdInfo};
use machine::runs::FileId;
use machine::sys::{file_owner, kcmp};
use rustix::fs::{Access, major, minor};

use super::channels::{self, Channels};
use super::files::FileTable;
use super::outsiders::Outsiders;
use super::terminals::Terminals;
use super::tree::inner_id;
use super::{Order, SaveError, code, locks, notifiers};
use crate::description::{Description, Descriptor, FileSignal, Lock, Object, OpenFile, Writes};
use crate::listing::{self, Listing};
use crate::ownership::is_own;

/// An open file description of the tree, through the first descriptor that refers to it.
#[derive(Debug)]
pub(super) struct Opened {
    pub(super) pid: LocalPid,
    pub(super) fd: i32,
    /// The target of the link in `/proc/PID/fd`.
    pub(super) link_text: PathBuf,
    pub(super) metadata: Metadata,
    pub(super) info: FdInfo,
    pub(super) flags: i32,
    /// The locks that any process of the tree holds through it.
    pub(super) locks: BTreeSet<Lock>,
    /// See [`JobScope::omits_input`](super::JobScope::omits_input).
    pub(super) omits_input: bool,
    /// Whether a stream of `homing restore` replaces it if it leads out of the tree.
    pub(super) is_standard_stream: bool,
}

impl Opened {
    pub(super) fn inode(&self) -> (u64, u64) {
        (self.metadata.dev(), self.metadata.ino())
    }

    pub(super) fn reads(&self) -> bool {
        self.flags & libc::O_ACCMODE != libc::O_WRONLY
    }

    pub(super) fn writes(&self) -> bool {
        self.flags & libc::O_ACCMODE != libc::O_RDONLY
    }

    /// Returns the obstacle that consists of this descriptor's name and a relative clause.
    pub(super) fn obstacle(&self, clause: impl std::fmt::Display) -> SaveError {
        SaveError::obstacle(format!("{}, {clause}", self.link_text.display()))
    }

    /// Fails if a process outside the tree has the same file open.
    pub(super) fn check_not_held_by(&self, outsiders: &Outsiders) -> Result<(), SaveError> {
        let holder = outsiders.holder_of(&self.link_text, &self.metadata);
        holder.map_or(Ok(()), |other| Err(self.obstacle(format_args!("which {other} has open too"))))
    }

    pub(super) fn link(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", self.pid, self.fd).into()
    }
}

/// The descriptors of all processes.
#[derive(Debug)]
pub(super) struct DescriptorTables<'a> {
    pids: &'a [LocalPid],
    order: &'a Order,
    outsiders: &'a Outsiders,
    opened: Vec<Opened>,
    tables: HashMap<LocalPid, Vec<Descriptor>>,
}

impl<'a> DescriptorTables<'a> {
    /// Reads the descriptors of `pids`, which start with the program.
    pub(super) fn read(
        pids: &'a [LocalPid],
        order: &'a Order,
        outsiders: &'a Outsiders,
    ) -> Result<Self, SaveError> {
        let mut all = DescriptorTables { pids, order, outsiders, opened: Vec::new(), tables: HashMap::new() };
        let mut by_link_text: HashMap<PathBuf, Vec<usize>> = HashMap::new();
        for &pid in pids {
            let mut listed = procfs::try_descriptors(pid)?.collect::<io::Result<Vec<_>>>()?;
            listed.sort_unstable();
            for (fd, link) in listed {
                let (link_text, info) = (fs::read_link(&link)?, FdInfo::read(pid, fd)?);
                let flags = info.flags().ok_or(io::Error::from(io::ErrorKind::InvalidData))?;
                let held = if locked_process(&link_text).is_some() {
                    Some(Vec::new())
                } else {
                    locks::read(pid, &info)
                };
                let held = held.ok_or_else(|| {
                    SaveError::obstacle(format!("it holds a lease on {}", link_text.display()))
                        .in_process(pid)
                })?;
                let mut compared = Ok(());
                let namesakes = by_link_text.entry(link_text.clone()).or_default();
                let position = namesakes.binary_search_by(|index| {
                    let order = kcmp::compare_files(
                        (all.opened[*index].pid.get(), all.opened[*index].fd),
                        (pid.get(), fd),
                    );
                    order.inspect_err(|errno| compared = Err(*errno)).unwrap_or(Ordering::Equal)
                });
                compared?;
                let open_file = position.map_or(all.opened.len(), |at| namesakes[at]);
                if let Err(at) = position {
                    namesakes.insert(at, open_file);
                    let (metadata, flags) = (fs::metadata(&link)?, flags & !libc::O_CLOEXEC);
                    all.opened.push(Opened {
                        pid,
                        fd,
                        link_text,
                        metadata,
                        info,
                        flags,
                        locks: BTreeSet::new(),
                        omits_input: order.job.as_ref().is_some_and(|job| job.omits_input),
                        is_standard_stream: order.job.is_none() && pid == order.program && fd < 3,
                    });
                }
                all.opened[open_file].locks.extend(held);
                let closes_on_exec = flags & libc::O_CLOEXEC != 0;
                all.tables.entry(pid).or_default().push(Descriptor {
                    number: fd.unsigned_abs(),
                    open_file,
                    closes_on_exec,
                });
            }
        }
        Ok(all)
    }

    /// Adds the open files and their pipes and sockets to a description. Returns the table of each process.
    pub(super) fn save(
        self,
        files: &mut FileTable<'_>,
        description: &mut Description,
    ) -> Result<HashMap<LocalPid, Vec<Descriptor>>, SaveError> {
        let (mut channels, mut reasons) =
            (Channels::new(&self.opened, self.pids, self.outsiders), Vec::new());
        let terminals = Terminals::save(&self.opened, self.pids, self.outsiders);
        let mut objects: Vec<_> = self
            .opened
            .iter()
            .map(|opened| self.save_object(opened, files, &mut channels, &terminals))
            .collect();
        let streams = self.standard_streams(&objects);
        for (index, (opened, object)) in self.opened.iter().zip(&mut objects).enumerate() {
            let stream = || {
                let stream_with =
                    |is_it: &dyn Fn(usize) -> bool| streams.iter().position(|it| it.is_some_and(is_it));
                // A stream may have been opened again, as through `/dev/stdout`.
                let is_same_way = |other: &Opened| {
                    other.inode() == opened.inode()
                        && (opened.writes(), opened.reads()) != (!other.writes(), !other.reads())
                };
                stream_with(&|other| other == index)
                    .or_else(|| stream_with(&|other| is_same_way(&self.opened[other])))
            };
            if object.is_err()
                && let Some(number) = self.job_stream(opened).or_else(stream)
            {
                *object = Ok(Object::Stream(number));
                // The user of a terminal sees what the program asks for, so another terminal can take its place.
                let kind = opened.metadata.file_type();
                let is_input = number == 0 && opened.reads() && !kind.is_char_device();
                description.needs_input |= is_input;
                if is_input && (kind.is_fifo() || kind.is_socket()) {
                    let unread = rustix::io::ioctl_fionread(channels::duplicate(opened)?);
                    description.unread_input_bytes = unread.unwrap_or(0);
                }
            }
        }
        for (opened, object) in self.opened.iter().zip(objects) {
            match object
                .and_then(|object| self.describe(opened, object))
                .map_err(|error| error.about(format_args!("descriptor {}", opened.fd)).in_process(opened.pid))
            {
                Ok(open) => description.open_files.push(open),
                Err(SaveError::Obstacles(more)) => reasons.extend(more),
                Err(error) => return Err(error),
            }
        }
        if !reasons.is_empty() {
            return Err(SaveError::Obstacles(reasons));
        }
        (description.pipes, description.socket_pairs) = (channels.pipes, channels.socket_pairs);
        (description.tcp_connections, description.terminals) = (channels.tcp.connections, terminals.saved);
        Ok(self.separate_streams(description))
    }

    /// Adds what any kind of open file can have. An obstacle here must not turn it into a standard stream.
    fn describe(&self, opened: &Opened, object: Object) -> Result<OpenFile, SaveError> {
        locks::check(opened, &object, self.outsiders)?;
        let signal = self.save_signal(opened, matches!(object, Object::Stream(_)))?;
        let signal = Some(signal).filter(|signal| *signal != FileSignal::default());
        Ok(OpenFile { flags: opened.flags, object, locks: opened.locks.clone(), signal })
    }

    fn save_signal(&self, opened: &Opened, is_replaced: bool) -> Result<FileSignal, SaveError> {
        if opened.flags & libc::O_PATH != 0 {
            return Ok(FileSignal::default());
        }
        let own = channels::duplicate(opened)?;
        let (receiver, number) = (file_owner::receiver(own.as_fd())?, file_owner::signal(own.as_fd())?);
        let in_tree = receiver.and_then(|(kind, id)| {
            let task = LocalPid::new(id);
            let inner = inner_id(task, "NSpid")
                .filter(|_| self.pids.iter().any(|pid| procfs::has_thread(pid, task)))?;
            (kind != file_owner::F_OWNER_PGRP || inner_id(task, "NSpgid") == Some(inner))
                .then_some((kind, HomePid::new(inner)))
        });
        match receiver {
            _ if is_replaced && (in_tree.is_none() || opened.flags & libc::O_ASYNC == 0) => {
                Ok(FileSignal::default())
            }
            _ if is_replaced => Err(opened.obstacle("which sends signals (O_ASYNC)")),
            Some(_) if opened.metadata.is_dir() => Err(opened.obstacle("which sends signals (F_NOTIFY)")),
            Some(_) if in_tree.is_none() => {
                Err(opened.obstacle("whose owner (F_SETOWN) is outside the tree"))
            }
            _ => Ok(FileSignal { receiver: in_tree, number }),
        }
    }

    /// Gives descriptors 0 to 2 streams of their own where they have shared one terminal or socket.
    fn separate_streams(mut self, description: &mut Description) -> HashMap<LocalPid, Vec<Descriptor>> {
        let of_program = self.tables.get(&self.order.program).cloned().unwrap_or_default();
        for own in of_program.iter().filter(|descriptor| descriptor.number < 3 && self.order.job.is_none()) {
            let OpenFile { flags, object: Object::Stream(number), .. } =
                description.open_files[own.open_file]
            else {
                continue;
            };
            if number != own.number as usize {
                let same = self
                    .tables
                    .values_mut()
                    .flatten()
                    .filter(|one| (one.number, one.open_file) == (own.number, own.open_file));
                same.for_each(|descriptor| descriptor.open_file = description.open_files.len());
                description.open_files.push(OpenFile::new(flags, Object::Stream(own.number as usize)));
            }
        }
        self.tables
    }

    fn job_stream(&self, opened: &Opened) -> Option<usize> {
        let (job, id) = (self.order.job.as_ref()?, FileId::of_link(opened.link())?);
        Some(1 + job.pipes.iter().position(|pipe| *pipe == Some(id))?)
    }

    /// Returns the open file that was each standard stream of the program, among those that cannot be saved.
    fn standard_streams(&self, objects: &[Result<Object, SaveError>]) -> [Option<usize>; 3] {
        let (mut streams, program) = ([None; 3], self.order.program);
        let can_be_replaced = |descriptor: &&Descriptor| {
            let opened = &self.opened[descriptor.open_file];
            // The input of a restore would not continue where a file has stopped.
            let is_input_file = opened.metadata.is_file() && !opened.writes();
            // Nor would the output reach a file that its user has only made read-only.
            let file = &opened.metadata;
            let is_read_only =
                file.is_file() && file.nlink() > 0 && is_own(file) && file.mode() & libc::S_IWUSR == 0;
            matches!(objects[descriptor.open_file], Err(SaveError::Obstacles(_)))
                && !is_input_file
                && !is_read_only
                && self.order.job.is_none()
        };
        let is_shell = code::is_shell(program);
        for &Descriptor { number, open_file, closes_on_exec } in
            self.tables.get(&program).into_iter().flatten().filter(can_be_replaced)
        {
            let opened = &self.opened[open_file];
            let stream = match number {
                0..3 => Some(number as usize),
                // A shell keeps its streams there while it redirects those of a built-in command or a loop.
                SHELL_FD_MIN.. if is_shell && closes_on_exec && !streams.contains(&Some(open_file)) => {
                    let fits = [opened.reads(), opened.writes(), opened.writes()];
                    (0..3).find(|number| fits[*number] && streams[*number].is_none())
                }
                _ => None,
            };
            if let Some(number) = stream {
                streams[number] = Some(open_file);
            }
        }
        streams
    }

    fn save_object(
        &self,
        opened: &Opened,
        files: &mut FileTable<'_>,
        channels: &mut Channels<'_>,
        terminals: &Terminals,
    ) -> Result<Object, SaveError> {
        let (kind, name) = (opened.metadata.file_type(), opened.link_text.to_string_lossy());
        let is_plain_device = kind.is_char_device()
            && PLAIN_DEVICES.contains(&(major(opened.metadata.rdev()), minor(opened.metadata.rdev())));
        match name.strip_prefix("anon_inode:") {
            _ if opened.flags & libc::O_ASYNC != 0 => Err(opened.obstacle("which sends signals (O_ASYNC)")),
            Some("[eventfd]") => channels::save_event(opened, self.outsiders),
            Some("[eventpoll]") => channels::save_epoll(opened, self.outsiders),
            Some("[signalfd]") => {
                let mask = opened.info.value("sigmask").and_then(|mask| u64::from_str_radix(mask, 16).ok());
                mask.map(Object::Signals).ok_or_else(|| opened.obstacle("whose signals are unknown"))
            }
            Some("[timerfd]") => notifiers::save_timer(opened, self.outsiders),
            Some("[pidfd]") => notifiers::save_pidfd(opened, self.pids),
            Some("inotify") => notifiers::save_inotify(opened, &self.opened, files, self.outsiders),
            Some(_) => Err(opened.obstacle("which cannot be saved")),
            None if let Some(pid) = locked_process(&opened.link_text) => self.save_process_locks(opened, pid),
            None if let Some(saved) = terminals.get(opened) => saved,
            None if kind.is_fifo() => channels.save_pipe(opened, files),
            None if kind.is_socket() => channels.save_socket(opened, files),
            None if is_message_queue(opened) => Err(opened.obstacle("which is a POSIX message queue")),
            None if opened.link_text.is_absolute()
                && (kind.is_file() || kind.is_dir() || is_plain_device) =>
            {
                self.save_file(opened, files)
            }
            None => {
                Err(opened.obstacle("which is a terminal outside the tree, a device or another special file"))
            }
        }
    }

    fn save_process_locks(&self, opened: &Opened, pid: u32) -> Result<Object, SaveError> {
        let parse = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, _, "OFDLCK", _, "WRITE", _, _, first, last] => first.parse().ok().zip(last.parse().ok()),
            _ => None,
        };
        let is_member = self.tables.keys().any(|member| inner_id(*member, "NSpid") == Some(pid));
        let ranges: Option<Vec<(u32, u32)>> = opened.info.lines("lock").map(parse).collect();
        let ranges = ranges
            .filter(|_| is_member)
            .ok_or_else(|| opened.obstacle("which belongs to a process outside the tree"))?;
        Ok(Object::ProcessLocks { pid: HomePid::new(pid), ranges })
    }

    fn save_file(&self, opened: &Opened, files: &mut FileTable<'_>) -> Result<Object, SaveError> {
        let (offset, is_path) = (opened.info.offset().unwrap_or(0), opened.flags & libc::O_PATH != 0);
        let writes = match () {
            () if !opened.writes() => Writes::Never,
            () if opened.flags & libc::O_APPEND != 0 => Writes::Appended,
            () if !opened.reads() && offset == opened.metadata.len() => Writes::AtEnd,
            () => Writes::Anywhere,
        };
        // Such a file is how a test runner or an editor captures a standard stream.
        if opened.metadata.nlink() == 0 && opened.writes() {
            opened.check_not_held_by(self.outsiders)?;
        }
        let mut access = Access::EXISTS;
        access.set(Access::READ_OK, opened.reads() && !is_path);
        access.set(Access::WRITE_OK, opened.writes());
        let is_listed = opened.metadata.is_dir() && offset != 0;
        // Only a job is known to have inherited no older descriptor.
        let since_unix_ms = self.order.job.as_ref().and(self.order.started_unix_ms);
        if is_listed
            && let Some(why) = listing::find_obstacle(&opened.link(), &opened.metadata, since_unix_ms)
        {
            return Err(opened.obstacle(format_args!("a directory that it is reading, {why}")));
        }
        let listing = is_listed.then(|| Listing::of(&opened.link(), &opened.metadata, offset).ok()).flatten();
        let file = files.add(&opened.link(), access, writes)?;
        if opened.fd > 2 && writes == Writes::Never && code::is_script_of(opened.pid, &opened.link_text) {
            files.mark_script(file);
        }
        Ok(Object::File { file, offset, listing })
    }
}

/// A queue looks like a regular file of a fixed size, whose content is only a line of statistics.
fn is_message_queue(opened: &Opened) -> bool {
    const QUEUE_FILE_BYTES: u64 = 80;
    const MQUEUE_MAGIC: i64 = 0x1980_0202;
    opened.metadata.len() == QUEUE_FILE_BYTES
        && rustix::fs::statfs(opened.link()).is_ok_and(|system| system.f_type == MQUEUE_MAGIC)
}

/// Returns the PID in the path of an [`Object::ProcessLocks`].
fn locked_process(link_text: &Path) -> Option<u32> {
    link_text.to_str()?.strip_prefix("/proc/")?.strip_suffix("/clear_refs")?.parse().ok()
}

/// `/dev/null`, `zero`, `full`, `random` and `urandom`, which have no state.
const PLAIN_DEVICES: [(u32, u32); 5] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9)];

const SHELL_FD_MIN: u32 = 10;
