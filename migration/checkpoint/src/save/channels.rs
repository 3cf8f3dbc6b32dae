//! Saves the pipes, socket pairs, event counters and epoll instances that only a tree uses.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use machine::pid::{HomePid, LocalPid};
use machine::sockets::{self, UnixSocketInfo};
use machine::sys::{kcmp, pidfd};
use machine::units::to_usize;
use rustix::event::PollFlags;
use rustix::net::{self, AddressFamily, SocketType, sockopt};
use rustix::net::{SocketAddrAny, SocketAddrUnix};
use rustix::pipe::{SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, tee};

use super::SaveError;
use super::descriptors::Opened;
use super::files::FileTable;
use super::outsiders::Outsiders;
use super::services::{self, Service};
use super::tcp::{TcpSockets, is_tcp};
use super::tree::{FrozenTree, member_id};
use crate::description::{
    Description, EpollEntry, Object, Pipe, SavedPath, SocketEnd, SocketOption, SocketPair, Terminal,
};
use crate::ownership::group_of;
use crate::{probe, readiness, socket_options};

/// The pipes and sockets that have been saved so far.
#[derive(Debug)]
pub(super) struct Channels<'a> {
    opened: &'a [Opened],
    members: &'a [LocalPid],
    outsiders: &'a Outsiders,
    objects_by_inode: HashMap<(u64, u64), Object>,
    pub(super) pipes: Vec<Pipe>,
    pub(super) socket_pairs: Vec<SocketPair>,
    pub(super) tcp: TcpSockets<'a>,
}

impl<'a> Channels<'a> {
    pub(super) fn new(
        opened: &'a [Opened],
        members: &'a [LocalPid],
        outsiders: &'a Outsiders,
    ) -> Channels<'a> {
        Channels {
            opened,
            members,
            outsiders,
            objects_by_inode: HashMap::new(),
            pipes: Vec::new(),
            socket_pairs: Vec::new(),
            tcp: TcpSockets::new(opened, outsiders),
        }
    }

    /// Saves a pipe or FIFO with its content, unless a process outside the tree could still use it.
    pub(super) fn save_pipe(
        &mut self,
        opened: &Opened,
        files: &mut FileTable<'_>,
    ) -> Result<Object, SaveError> {
        if opened.flags & (libc::O_DIRECT | libc::O_PATH) != 0 {
            return Err(opened.obstacle("which is in packet mode or opened with O_PATH"));
        }
        if let Some(saved) = self.objects_by_inode.get(&opened.inode()) {
            return Ok(saved.clone());
        }
        let ends = || self.opened.iter().filter(|other| other.inode() == opened.inode());
        let reader = ends().find(|end| end.reads());
        let (own, is_named) = (duplicate(reader.unwrap_or(opened))?, opened.link_text.is_absolute());
        let has_both_ends = reader.is_some() && ends().any(Opened::writes);
        let has_hung_up = |end: &OwnedFd| events(end).intersects(PollFlags::HUP | PollFlags::ERR);
        // A FIFO reports no hangup to a reader that has yet to see a writer.
        let awaits_writer = is_named
            && opened.metadata.nlink() > 0
            && ends().all(|end| !end.writes() && duplicate(end).is_ok_and(|end| !has_hung_up(&end)))
            && is_empty_without_writer(&own)?;
        if !has_both_ends && !has_hung_up(&own) && !awaits_writer {
            return Err(opened.obstacle("whose other end is outside the tree"));
        }
        if has_both_ends || is_named {
            opened.check_not_held_by(self.outsiders)?;
        }
        let capacity = fcntl_getpipe_size(&own)?;
        let content = if reader.is_some() { copy_of_pipe(&own, capacity)? } else { Vec::new() };
        let path = (is_named && opened.metadata.nlink() > 0).then(|| opened.link_text.clone().into());
        path.iter().for_each(|_| files.add_owner(&opened.link_text, &opened.metadata));
        self.pipes.push(Pipe { path, capacity, content, awaits_writer });
        let object = Object::Pipe(self.pipes.len() - 1);
        Ok(self.objects_by_inode.entry(opened.inode()).or_insert(object).clone())
    }

    /// Saves a socket that listens, or whose peer is in the tree or closed. A Unix connection loses its names.
    pub(super) fn save_socket(
        &mut self,
        opened: &Opened,
        files: &mut FileTable<'_>,
    ) -> Result<Object, SaveError> {
        if let Some(saved) = self.objects_by_inode.get(&opened.inode()) {
            return Ok(saved.clone());
        }
        let own = duplicate(opened)?;
        if is_tcp(&own) {
            return self.tcp.save(opened, own);
        }
        if sockopt::socket_domain(&own).ok() != Some(AddressFamily::UNIX) {
            return Err(opened.obstacle("which is neither a Unix nor a TCP socket"));
        }
        if sockopt::socket_acceptconn(&own)? {
            return self.save_listener(opened, &own, files);
        }
        let is_datagram = sockopt::socket_type(&own)? == SocketType::DGRAM;
        let address = net::getpeername(&own).ok().flatten().map(socket_name);
        let is_anonymous = socket_name(net::getsockname(&own)?).is_none();
        let service = address.iter().flatten().find_map(|address| Service::at(address.as_path()));
        let service = service.filter(|_| is_anonymous && !opened.is_standard_stream);
        if service == Some(Service::Log) || is_datagram && is_anonymous && address.is_none() {
            let kind = sockopt::socket_type(&own)?.as_raw();
            return Ok(Object::Sender {
                kind,
                address: address.flatten(),
                end: self.save_socket_end(opened)?,
            });
        }
        let (name, Ok(Some(peer_name))) = (socket_name(net::getsockname(&own)?), net::getpeername(&own))
        else {
            return Err(opened.obstacle("which is a Unix socket without a connection"));
        };
        let name = name.or(socket_name(peer_name));
        let leaves_tree = || match &name {
            Some(name) => opened.obstacle(format_args!("a connection through {name} that leaves the tree")),
            None => opened.obstacle("whose other end is outside the tree"),
        };
        let found = describe_socket(opened)?;
        let mut peer = found.peer_inode.map(|inode| {
            let peer =
                self.opened.iter().find(|other| other.inode() == (opened.metadata.dev(), inode.into()));
            peer.ok_or_else(leaves_tree)
        });
        if service == Some(Service::Names) && !is_datagram && !matches!(peer, Some(Ok(_))) {
            if rustix::io::ioctl_fionread(&own)? > 0 || services::awaits_reply(opened, self.members) {
                return Err(opened.obstacle("on which it is looking up a name"));
            }
            peer = None;
        } else if name.is_some()
            && (is_datagram || peer.is_none() && !events(&own).contains(PollFlags::RDHUP))
        {
            // A connection that has not been accepted has no peer either, and anybody can send to a named datagram socket.
            return Err(leaves_tree());
        }
        let mut pair = SocketPair { kind: sockopt::socket_type(&own)?.as_raw(), ..SocketPair::default() };
        let ends: Vec<&Opened> = [opened].into_iter().chain(peer.transpose()?).collect();
        for (end, saved) in ends.iter().zip(&mut pair.ends) {
            *saved = self.save_socket_end(end)?;
        }
        if ends.iter().any(|end| duplicate(end).is_ok_and(|own| events(&own).contains(PollFlags::ERR))) {
            if is_datagram || ends.len() > 1 {
                return Err(opened.obstacle("which has an error to report"));
            }
            // Closing an end that has unread bytes resets the connection again.
            pair.ends[1].unread = vec![0];
        }
        let has_bytes = pair.ends.iter().take(ends.len()).any(|end| !end.unread.is_empty());
        if has_bytes && pair.ends.iter().flat_map(|end| &end.options).any(SocketOption::passes_credentials) {
            return Err(opened.obstacle("which has unread bytes with the credentials of their sender"));
        }
        for (end, socket) in ends.iter().enumerate() {
            self.objects_by_inode
                .insert(socket.inode(), Object::Socket { pair: self.socket_pairs.len(), end });
        }
        self.socket_pairs.push(pair);
        Ok(Object::Socket { pair: self.socket_pairs.len() - 1, end: 0 })
    }

    fn save_listener(
        &self,
        opened: &Opened,
        own: &OwnedFd,
        files: &mut FileTable<'_>,
    ) -> Result<Object, SaveError> {
        let address = socket_name(net::getsockname(own)?).unwrap_or_default();
        let obstacle = |why: &str| opened.obstacle(format_args!("which listens on {address}{why}"));
        if !events(own).is_empty() && !opened.omits_input {
            return Err(obstacle(", and has a connection to accept"));
        }
        if let Some(other) = self.outsiders.holder_of(&opened.link_text, &opened.metadata) {
            return Err(obstacle(&format!(", and which {other} has open too")));
        }
        let is_abstract = address.as_path().as_os_str().as_bytes().starts_with(&[0]);
        let file = files.root.open_in_root(address.as_path()).ok();
        let found = describe_socket(opened)?;
        // Its own file may have been renamed, so a listener that has lost its path may still get connections.
        let file = file.filter(|file| {
            file.metadata().file_type().is_socket()
                && address.as_path().is_absolute()
                && found.file.is_some_and(|bound| bound.has_inode(file.metadata().ino()))
        });
        if let Some(directory) = file.as_ref().and(address.as_path().parent()) {
            files.add_owner(directory, files.root.open_in_root(directory)?.metadata());
        }
        let group = file.as_ref().and_then(group_of);
        let mode = file
            .map(|file| file.metadata().mode() & 0o777)
            .or(is_abstract.then_some(0))
            .ok_or_else(|| obstacle(", a path that is relative, gone or bound again"))?;
        let (kind, options) = (sockopt::socket_type(own)?.as_raw(), save_options(opened, own)?);
        let (backlog, server) = (found.backlog_max, self.peer_of(own));
        Ok(Object::Listener { kind, address, mode, group, options, backlog, server })
    }

    fn save_socket_end(&self, end: &Opened) -> Result<SocketEnd, SaveError> {
        end.check_not_held_by(self.outsiders)?;
        let own = duplicate(end)?;
        let options = save_options(end, &own)?;
        let (mut unread, events) = (vec![0; to_usize(rustix::io::ioctl_fionread(&own)?)], events(&own));
        if events.contains(PollFlags::PRI) {
            return Err(end.obstacle("which has urgent data"));
        }
        let is_shut_for_reading = events.contains(PollFlags::RDHUP);
        let has_messages = !unread.is_empty() || events.contains(PollFlags::IN) && !is_shut_for_reading;
        let is_plain =
            sockopt::socket_type(&own)? == SocketType::STREAM && end.info.value("scm_fds") == Some("0");
        if has_messages && (!is_plain || socket_options::peek(&own, &mut unread)? != unread.len()) {
            return Err(end.obstacle("which has unread messages or descriptors"));
        }
        Ok(SocketEnd {
            unread,
            is_shut_for_reading,
            send_buffer_bytes: sockopt::socket_send_buffer_size(&own)?,
            options,
            peer: self.peer_of(&own),
            is_accepted: socket_name(net::getsockname(&own)?).is_some(),
        })
    }

    fn peer_of(&self, socket: &OwnedFd) -> Option<HomePid> {
        member_id(self.members, socket_options::peer_pid(socket)?)
    }
}

fn describe_socket(opened: &Opened) -> Result<UnixSocketInfo, SaveError> {
    let found = u32::try_from(opened.metadata.ino()).ok().and_then(sockets::unix_socket_by_inode);
    found.ok_or_else(|| opened.obstacle("which this kernel does not describe (unix_diag)"))
}

fn save_options(opened: &Opened, own: &OwnedFd) -> Result<Vec<SocketOption>, SaveError> {
    socket_options::read(own)
        .map_err(|why| opened.obstacle(format_args!("whose options cannot be saved: {why}")))
}

/// Returns the name of a listening socket, FIFO, terminal or watched file at which input has arrived since a frozen tree was described.
pub(super) fn find_new_input<'a>(
    tree: &FrozenTree,
    description: &'a Description,
) -> Result<Option<&'a SavedPath>, SaveError> {
    let frozen =
        tree.members.iter().zip(&description.processes).filter(|(one, _)| tree.frozen.contains_key(&one.pid));
    for (member, process) in frozen {
        for descriptor in process.running().iter().flat_map(|running| &running.descriptors) {
            let own = || pidfd::duplicate_fd(member.pid, descriptor.number.cast_signed());
            let open = &description.open_files[descriptor.open_file];
            match open.object {
                Object::Listener { ref address, .. } if !events(&own()?).is_empty() => {
                    return Ok(Some(address));
                }
                Object::TcpListener(ref listener) if !events(&own()?).is_empty() => {
                    return Ok(Some(&listener.name));
                }
                Object::Terminal { terminal, is_master: true } => {
                    let Terminal { name, output, .. } = &description.terminals[terminal];
                    if to_usize(rustix::io::ioctl_fionread(own()?)?) > output.len() {
                        return Ok(Some(name));
                    }
                }
                Object::Pipe(index) if open.flags & libc::O_ACCMODE != libc::O_WRONLY => {
                    let Pipe { path: Some(path), content, .. } = &description.pipes[index] else { continue };
                    if to_usize(rustix::io::ioctl_fionread(own()?)?) != content.len() {
                        return Ok(Some(path));
                    }
                }
                Object::Inotify(ref watches) if !watches.is_empty() && !events(&own()?).is_empty() => {
                    return Ok(Some(&description.files[watches[0].file].path));
                }
                _ => {}
            }
        }
    }
    Ok(None)
}

pub(super) fn save_event(opened: &Opened, outsiders: &Outsiders) -> Result<Object, SaveError> {
    check_unshared(opened, outsiders)?;
    let count = opened.info.value("eventfd-count").and_then(|count| u64::from_str_radix(count, 16).ok());
    let count = count
        .filter(|count| *count < u64::MAX / 2)
        .ok_or_else(|| opened.obstacle("whose count is too high"))?;
    let is_semaphore = match opened.info.value("eventfd-semaphore") {
        Some(flag) => flag != "0",
        None => {
            let event = duplicate(opened)?.into();
            probe::ask(|| probe_semaphore(event, count))?
        }
    };
    Ok(Object::Event { count, is_semaphore })
}

/// Finds out whether an eventfd is a semaphore, which Linux shows only since 6.5. Its count is the same afterwards.
fn probe_semaphore(mut event: File, count: u64) -> io::Result<bool> {
    let mut taken = [0; 8];
    event.write_all(&2_u64.to_ne_bytes())?;
    event.read_exact(&mut taken)?;
    let is_semaphore = u64::from_ne_bytes(taken) == 1;
    if is_semaphore { event.read_exact(&mut taken) } else { event.write_all(&count.to_ne_bytes()) }?;
    Ok(is_semaphore)
}

pub(super) fn save_epoll(opened: &Opened, outsiders: &Outsiders) -> Result<Object, SaveError> {
    check_unshared(opened, outsiders)?;
    // A line is `tfd: FD events: HEX data: HEX ...`.
    let parse = |line: &str| {
        let ["tfd:", fd, "events:", events, "data:", data, ..] =
            line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let (events, data) = (u32::from_str_radix(events, 16).ok()?, u64::from_str_radix(data, 16).ok()?);
        let entry = EpollEntry { fd: fd.parse().ok()?, events, data };
        kcmp::is_only_epoll_target(opened.pid, opened.fd, entry.fd).then_some(entry)
    };
    let entries: Option<Vec<EpollEntry>> = opened.info.lines("tfd").map(parse).collect();
    entries
        .map(Object::Epoll)
        .ok_or_else(|| opened.obstacle("which watches a descriptor that has been closed"))
}

pub(super) fn check_fired_epoll_entries(tree: &Description) -> Result<(), SaveError> {
    let mut fired = tree.fired_epoll_entries().into_iter();
    let can_fire = |object: &Object| match *object {
        Object::Pipe(index) => !tree.pipes[index].awaits_writer,
        _ => object.can_be_made_ready(),
    };
    match fired.find(|(_, target, _)| !can_fire(&tree.open_files[*target].object)) {
        Some((.., EpollEntry { fd, .. })) => Err(SaveError::obstacle(format!(
            "its epoll entry for descriptor {fd} has fired with EPOLLONESHOT, which a restore cannot repeat"
        ))),
        None => Ok(()),
    }
}

pub(super) fn check_unshared(opened: &Opened, outsiders: &Outsiders) -> Result<(), SaveError> {
    let sharer = outsiders.sharer_of(&opened.link_text, (opened.pid.get(), opened.fd));
    sharer.map_or(Ok(()), |other| Err(opened.obstacle(format_args!("which {other} has open too"))))
}

/// Returns the path of a Unix socket, or a NUL and its abstract name.
fn socket_name(address: SocketAddrAny) -> Option<SavedPath> {
    let is_named = address.addr_len() as usize > size_of::<libc::sa_family_t>();
    let address = SocketAddrUnix::try_from(address).ok().filter(|_| is_named)?;
    let name = address
        .path_bytes()
        .map(<[u8]>::to_vec)
        .or_else(|| Some([&[0], address.abstract_name()?].concat()))?;
    Some(PathBuf::from(OsString::from_vec(name)).into())
}

pub(super) fn duplicate(opened: &Opened) -> Result<OwnedFd, SaveError> {
    Ok(pidfd::duplicate_fd(opened.pid, opened.fd)?)
}

fn events(fd: &OwnedFd) -> PollFlags {
    readiness::current(fd, PollFlags::IN | PollFlags::PRI | PollFlags::RDHUP)
}

fn is_empty_without_writer(pipe: &OwnedFd) -> io::Result<bool> {
    let (_reader, writer) = io::pipe()?;
    Ok(tee(pipe, &writer, 1, SpliceFlags::NONBLOCK) == Ok(0))
}

/// Returns the unread bytes of a pipe, which keeps them.
fn copy_of_pipe(pipe: &OwnedFd, capacity: usize) -> io::Result<Vec<u8>> {
    let mut content = vec![0; to_usize(rustix::io::ioctl_fionread(pipe)?)];
    if !content.is_empty() {
        let (mut reader, writer) = io::pipe()?;
        fcntl_setpipe_size(&writer, capacity)?;
        if tee(pipe, &writer, content.len(), SpliceFlags::NONBLOCK)? != content.len() {
            return Err(io::Error::other("cannot copy the content of a pipe"));
        }
        reader.read_exact(&mut content)?;
    }
    Ok(content)
}
