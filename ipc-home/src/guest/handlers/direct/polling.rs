//! `poll` and level-triggered epoll over a mix of direct channels and descriptors at home. Home is
//! [queried](super::home_query) about its descriptors.

use std::time::Instant;

use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;
use syscalls::abi::{low_i32, low_u32};

use super::home_query::{HomePollReply, PollEntry};
use super::usage::{ChannelUse, descriptor};
use super::{DirectChannelHandler, Outcome, Progress};
use crate::channels::protocol::{ChannelId, EpollWatch, ProcessFd};
use crate::channels::{Channels, DirectChannel, Phase};
use crate::guest::memory::BodyMemory;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;
use crate::guest::uplink::FdTable;
use crate::syscall::marshal::Memory;

/// The decoded arguments of a `poll` or `epoll_wait` that includes direct channels.
pub(super) struct PollArgs {
    pub(super) channels: Vec<ChannelId>,
    /// The descriptors to poll at home. An epoll instance is polled as one descriptor, which is readable while it has
    /// events.
    pub(super) at_home: Vec<PollEntry>,
    /// Address of the program's buffer for the events.
    pub(super) events_addr: RemoteAddr,
    pub(super) kind: PollKind,
}

pub(super) enum PollKind {
    /// A `poll`: the program's entries, each with its channel if it has one.
    PollFds(Vec<(PollEntry, Option<ChannelId>)>),
    /// An `epoll_wait`: the epoll instance and the maximum number of events.
    Epoll(ProcessFd, usize),
}

impl PollArgs {
    pub(super) fn from_poll_args(
        table: &FdTable,
        pid: HomePid,
        args: &[u64; 6],
        memory: &impl Memory,
    ) -> Option<ChannelUse> {
        let mut raw =
            vec![[0; 8]; Some(low_u32(args[1]) as usize).filter(|count| *count <= POLL_ENTRIES_MAX)?];
        let addr = RemoteAddr::new(args[0]);
        memory.read(addr, raw.as_flattened_mut()).ok()?;
        let with_channel = |entry: PollEntry| {
            (entry, table.channels.find(ProcessFd { pid: pid.get(), fd: entry.fd }).map(|(id, _)| id))
        };
        let entries: Vec<_> = raw.into_iter().map(PollEntry::from_bytes).map(with_channel).collect();
        let at_home: Vec<PollEntry> =
            entries.iter().filter(|(_, channel)| channel.is_none()).map(|(entry, _)| *entry).collect();
        let polled_channels: Vec<ChannelId> = entries.iter().filter_map(|(_, channel)| *channel).collect();
        let behind_epolls = table.channels_of(pid, |fd| at_home.iter().any(|entry| entry.fd == fd));
        if polled_channels.is_empty() || !behind_epolls.is_empty() {
            return Some(ChannelUse::NeedsFallback([polled_channels, behind_epolls].concat()));
        }
        let kind = PollKind::PollFds(entries);
        Some(ChannelUse::Poll(PollArgs { channels: polled_channels, at_home, events_addr: addr, kind }))
    }

    pub(super) fn from_epoll_args(channels: &Channels, pid: HomePid, args: &[u64; 6]) -> Option<ChannelUse> {
        let (epoll, max_events) = (descriptor(pid, args[0]), low_u32(args[2]) as usize);
        let watched = channels.iter().filter(|(_, channel)| channel.end.epolls.contains(&epoll));
        let channels: Vec<ChannelId> = watched.map(|(id, _)| id).collect();
        let at_home = vec![PollEntry { fd: epoll.fd, events: libc::POLLIN.cast_unsigned() }];
        let is_supported = !channels.is_empty() && (1..=EPOLL_EVENTS_MAX).contains(&max_events);
        let (addr, kind) = (RemoteAddr::new(args[1]), PollKind::Epoll(epoll, max_events));
        is_supported.then_some(ChannelUse::Poll(PollArgs { channels, at_home, events_addr: addr, kind }))
    }

    /// Returns how the call continues if its buffer for the events cannot be accessed.
    pub(super) fn outcome_after_fault(&self, view: &BodyMemory<'_>) -> Outcome {
        view.missing_page().map_or(Outcome::RunAtHome(self.channels.clone()), Outcome::MissingPage)
    }

    /// Returns the requested events for each channel.
    fn requested_events<'a>(&self, channels: &'a Channels) -> Vec<(&'a DirectChannel, u16)> {
        match &self.kind {
            PollKind::PollFds(entries) => {
                entries.iter().filter_map(|(entry, id)| Some((channels.get((*id)?)?, entry.events))).collect()
            }
            PollKind::Epoll(epoll, _) => {
                epoll_watches(channels, *epoll).map(|(channel, watch)| (channel, watch.events)).collect()
            }
        }
    }
}

fn is_open_or_stalled(channel: &DirectChannel) -> bool {
    matches!(channel.phase, Phase::Open | Phase::FallbackStalled)
}

/// Returns the watches that an epoll instance has on direct channels.
fn epoll_watches(
    channels: &Channels,
    epoll: ProcessFd,
) -> impl Iterator<Item = (&DirectChannel, &EpollWatch)> {
    channels.iter().flat_map(move |(_, channel)| {
        let watches = channel.epoll_watches.iter().filter(move |watch| watch.epoll == epoll);
        watches.map(move |watch| (channel, watch))
    })
}

impl DirectChannelHandler {
    /// Tries to complete a `poll` or `epoll_wait` from the state of its channels and from a query to home.
    pub(super) fn try_poll(
        &mut self,
        bodies: &mut Bodies,
        call: &PendingCall,
        poll: &PollArgs,
        progress: &mut Progress,
    ) -> Outcome {
        let (tid, deadline) = (call.tid, super::call_deadline(call));
        let channels = &mut bodies.uplink.descriptors.channels;
        let wanted = poll.requested_events(channels);
        let is_ready = wanted.iter().any(|(channel, events)| channel.ready_events(*events) != 0);
        let blocked = wanted.iter().filter(|(channel, events)| channel.is_write_blocked(*events));
        let full: Vec<_> = blocked.map(|(channel, _)| channel.other_end.key).collect();
        let is_stable = poll.channels.iter().filter_map(|id| channels.get(*id)).all(is_open_or_stalled);
        let is_state_current = is_stable && {
            let send_probes = || full.into_iter().map(|key| channels.send_ping(key)).collect();
            let probes = progress.free_space_pings.get_or_insert_with(send_probes);
            channels.are_pings_acked(probes)
        };
        if !is_state_current && progress.consumed_epoll_events().is_none() {
            self.cancel_home_poll(bodies, tid, progress);
            return Outcome::AwaitsWarden;
        }
        let should_return = is_ready || deadline.is_some_and(|deadline| deadline <= Instant::now());
        match self.poll_at_home(bodies, tid, poll, (is_ready, should_return), progress) {
            Ok(reply) => self.complete_poll(bodies, tid, poll, &reply),
            Err(Outcome::BlocksUntil(due)) => Outcome::BlocksUntil(due.into_iter().chain(deadline).min()),
            Err(outcome) => outcome,
        }
    }

    /// Writes the events of the channels and of home to the program's buffer.
    fn complete_poll(
        &mut self,
        bodies: &Bodies,
        tid: HomePid,
        poll: &PollArgs,
        home: &HomePollReply,
    ) -> Outcome {
        let (channels, mut count, mut bytes) =
            (&bodies.uplink.descriptors.channels, home.ready_count, Vec::new());
        let Some(view) = bodies.memory_of(tid) else { return Outcome::AwaitsWarden };
        let mut addr = poll.events_addr;
        match &poll.kind {
            PollKind::PollFds(entries) => {
                let mut at_home = home.revents.iter().copied();
                for (entry, id) in entries {
                    let local_events =
                        id.and_then(|id| channels.get(id)).map(|channel| channel.ready_events(entry.events));
                    count += usize::from(local_events.is_some_and(|events| events != 0));
                    bytes.extend(entry.to_bytes(local_events.or_else(|| at_home.next()).unwrap_or(0)));
                }
            }
            PollKind::Epoll(epoll, max_events) => {
                let all = epoll_watches(channels, *epoll)
                    .map(|(channel, watch)| (watch, channel.ready_events(watch.events)));
                let mut ready: Vec<_> = all.filter(|(_, events)| *events != 0).collect();
                let last_fd = &mut self.poll_caches.entry(tid).or_default().last_reported_fd;
                // Round-robin, as the kernel does when not all events fit.
                ready.sort_by_key(|(watch, _)| (watch.fd <= *last_fd, watch.fd));
                addr = addr + (count * EPOLL_EVENT_BYTES) as u64;
                for (watch, events) in ready.into_iter().take(max_events.saturating_sub(count)) {
                    bytes.extend(u32::from(events).to_le_bytes().into_iter().chain(watch.data.to_le_bytes()));
                    (*last_fd, count) = (watch.fd, count + 1);
                }
            }
        }
        match (view.store(addr, &bytes), home.consumed_epoll_events()) {
            (Ok(()), _) => Outcome::Done((count as u64).cast_signed()),
            (Err(_), Some(taken)) => Outcome::Done(taken),
            (Err(_), None) => poll.outcome_after_fault(&view),
        }
    }
}

/// An `epoll_ctl` call on a direct channel.
pub(super) struct EpollCtlArgs {
    pub(super) channel: ChannelId,
    operation: i32,
    watch: EpollWatch,
}

impl EpollCtlArgs {
    pub(super) fn from_args(
        channels: &Channels,
        pid: HomePid,
        args: &[u64; 6],
        memory: &impl Memory,
    ) -> Option<EpollCtlArgs> {
        let (epoll, operation, watched) =
            (descriptor(pid, args[0]), low_i32(args[1]), descriptor(pid, args[2]));
        let (channel, _) =
            channels.find(watched).filter(|(_, channel)| channel.end.epolls.contains(&epoll))?;
        let mut event = [0; EPOLL_EVENT_BYTES];
        match operation {
            libc::EPOLL_CTL_ADD | libc::EPOLL_CTL_MOD => {
                memory.read(RemoteAddr::new(args[3]), &mut event).ok()?
            }
            libc::EPOLL_CTL_DEL => {}
            _ => return None,
        }
        let events = u16::try_from(u32::from_le_bytes(*event.first_chunk()?)).ok()?;
        let data = u64::from_le_bytes(*event.last_chunk()?);
        Some(EpollCtlArgs { channel, operation, watch: EpollWatch { epoll, fd: watched.fd, events, data } })
    }

    pub(super) fn try_serve(&self, channels: &mut Channels, progress: &mut Progress) -> Outcome {
        let is_ready = |channel: &&DirectChannel| is_open_or_stalled(channel) && !channel.awaits_epoll_sync;
        let Some(channel) = channels.get(self.channel).filter(is_ready) else { return Outcome::AwaitsWarden };
        if progress.has_changed_epoll {
            return Outcome::Done(0);
        }
        let (mut watches, is_open) = (channel.epoll_watches.clone(), channel.phase == Phase::Open);
        let position =
            watches.iter().position(|watch| (watch.epoll, watch.fd) == (self.watch.epoll, self.watch.fd));
        match (self.operation, position) {
            (libc::EPOLL_CTL_ADD, None) => watches.push(self.watch),
            (libc::EPOLL_CTL_ADD, Some(_)) => return Outcome::Done(-i64::from(libc::EEXIST)),
            (_, None) => return Outcome::Done(-i64::from(libc::ENOENT)),
            (libc::EPOLL_CTL_MOD, Some(at)) => watches[at] = self.watch,
            (_, Some(at)) => drop(watches.remove(at)),
        }
        channels.set_epoll_watches(self.channel, watches);
        progress.has_changed_epoll = true;
        if is_open { Outcome::Done(0) } else { Outcome::AwaitsWarden }
    }
}

const EPOLL_EVENT_BYTES: usize = 12;
const POLL_ENTRIES_MAX: usize = 1024;
const EPOLL_EVENTS_MAX: usize = 1 << 24;
