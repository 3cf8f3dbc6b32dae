//! `poll` and level-triggered epoll over a mix of direct channels and descriptors at home. Home is
//! [queried](super::question) about its descriptors.

use std::time::Instant;

use super::question::{Entry, Reply};
use super::usage::{Usage, descriptor, ways_of};
use super::{Outcome, Progress};
use crate::guest::memory::View;
use crate::guest::{Guest, low_i32, low_u32};
use crate::syscall::marshal::Memory;
use crate::ways::protocol::{Descriptor, Watch, WayId};
use crate::ways::{Phase, Way, Ways};

pub(super) struct Poll {
    pub(super) ways: Vec<WayId>,
    /// The descriptors to poll at home. An epoll instance is polled as one descriptor, which is readable while it has
    /// events.
    pub(super) at_home: Vec<Entry>,
    /// Address of the program's buffer for the events.
    pub(super) addr: u64,
    pub(super) form: Form,
}

pub(super) enum Form {
    /// A `poll`: the program's entries, each with its channel if it has one.
    Array(Vec<(Entry, Option<WayId>)>),
    /// An `epoll_wait`: the epoll instance and the maximum number of events.
    Epoll(Descriptor, usize),
}

impl Poll {
    pub(super) fn of_array(ways: &Ways, pid: u32, args: &[u64; 6], memory: &impl Memory) -> Option<Usage> {
        let mut raw = vec![[0; 8]; Some(low_u32(args[1]) as usize).filter(|count| *count <= ENTRIES_MAX)?];
        memory.read(args[0], raw.as_flattened_mut()).ok()?;
        let with_way = |entry: Entry| (entry, ways.of(Descriptor { pid, fd: entry.fd }).map(|(id, _)| id));
        let entries: Vec<_> = raw.into_iter().map(Entry::from_bytes).map(with_way).collect();
        let at_home: Vec<Entry> =
            entries.iter().filter(|(_, way)| way.is_none()).map(|(entry, _)| *entry).collect();
        let named: Vec<WayId> = entries.iter().filter_map(|(_, way)| *way).collect();
        let behind_epolls = ways_of(ways, pid, |fd| at_home.iter().any(|entry| entry.fd == fd));
        if named.is_empty() || !behind_epolls.is_empty() {
            return Some(Usage::Other([named, behind_epolls].concat()));
        }
        Some(Usage::Poll(Poll { ways: named, at_home, addr: args[0], form: Form::Array(entries) }))
    }

    pub(super) fn of_epoll(ways: &Ways, pid: u32, args: &[u64; 6]) -> Option<Usage> {
        let (epoll, room) = (descriptor(pid, args[0]), low_u32(args[2]) as usize);
        let ways: Vec<WayId> =
            ways.iter().filter(|(_, way)| way.end.epolls.contains(&epoll)).map(|(id, _)| id).collect();
        let at_home = vec![Entry { fd: epoll.fd, events: libc::POLLIN.cast_unsigned() }];
        let is_usual = !ways.is_empty() && (1..=EVENTS_MAX).contains(&room);
        is_usual.then_some(Usage::Poll(Poll { ways, at_home, addr: args[1], form: Form::Epoll(epoll, room) }))
    }

    /// Returns the requested events for each channel.
    fn wanted<'a>(&self, ways: &'a Ways) -> Vec<(&'a Way, u16)> {
        match &self.form {
            Form::Array(entries) => {
                entries.iter().filter_map(|(entry, id)| Some((ways.get((*id)?)?, entry.events))).collect()
            }
            Form::Epoll(epoll, _) => watches(ways, *epoll).map(|(way, watch)| (way, watch.events)).collect(),
        }
    }
}

fn watches(ways: &Ways, epoll: Descriptor) -> impl Iterator<Item = (&Way, &Watch)> {
    ways.iter().flat_map(move |(_, way)| {
        way.watches.iter().filter(move |watch| watch.epoll == epoll).map(move |watch| (way, watch))
    })
}

impl Guest {
    pub(super) fn poll(
        &mut self,
        tid: u32,
        poll: &Poll,
        deadline: Option<Instant>,
        progress: &mut Progress,
    ) -> Outcome {
        let ways = &mut self.direct.ways;
        let wanted = poll.wanted(ways);
        let is_ready = wanted.iter().any(|(way, events)| way.ready(*events) != 0);
        let full: Vec<_> = wanted
            .iter()
            .filter(|(way, events)| way.lacks_room(*events))
            .map(|(way, _)| way.partner.key)
            .collect();
        let is_settled = poll
            .ways
            .iter()
            .filter_map(|id| ways.get(*id))
            .all(|way| matches!(way.phase, Phase::Open | Phase::Stalled));
        let is_known = is_settled && {
            let probes =
                progress.probes.get_or_insert_with(|| full.into_iter().map(|key| ways.probe(key)).collect());
            ways.are_answered(probes)
        };
        if !is_known && progress.taken_events().is_none() {
            self.withdraw(tid, progress);
            return Outcome::Pending;
        }
        let is_over = is_ready || deadline.is_some_and(|deadline| deadline <= Instant::now());
        match self.consult_home(tid, poll, (is_ready, is_over), progress) {
            Ok(reply) => self.end_poll(tid, poll, &reply),
            Err(Outcome::Sleeps(due)) => Outcome::Sleeps(due.into_iter().chain(deadline).min()),
            Err(outcome) => outcome,
        }
    }

    /// Writes the events of the channels and of home to the program's buffer.
    fn end_poll(&mut self, tid: u32, poll: &Poll, home: &Reply) -> Outcome {
        let (ways, mut count, mut bytes) = (&self.direct.ways, home.count, Vec::new());
        let Some(thread) = self.threads.get_mut(&tid) else { return Outcome::Pending };
        let Some(view) = self.processes.get(&thread.pid).map(View::of) else { return Outcome::Pending };
        let mut addr = poll.addr;
        match &poll.form {
            Form::Array(entries) => {
                let mut at_home = home.events.iter().copied();
                for (entry, id) in entries {
                    let here = id.and_then(|id| ways.get(id)).map(|way| way.ready(entry.events));
                    count += usize::from(here.is_some_and(|events| events != 0));
                    bytes.extend(entry.to_bytes(here.or_else(|| at_home.next()).unwrap_or(0)));
                }
            }
            Form::Epoll(epoll, room) => {
                let all = watches(ways, *epoll).map(|(way, watch)| (watch, way.ready(watch.events)));
                let mut ready: Vec<_> = all.filter(|(_, events)| *events != 0).collect();
                // Round-robin, as the kernel does when not all events fit.
                ready.sort_by_key(|(watch, _)| (watch.fd <= thread.sight.last_fd, watch.fd));
                addr += (count * EVENT_BYTES) as u64;
                for (watch, events) in ready.into_iter().take(room.saturating_sub(count)) {
                    bytes.extend(u32::from(events).to_le_bytes().into_iter().chain(watch.data.to_le_bytes()));
                    (thread.sight.last_fd, count) = (watch.fd, count + 1);
                }
            }
        }
        match (view.store(addr, &bytes), home.taken()) {
            (Ok(()), _) => Outcome::Done((count as u64).cast_signed()),
            (Err(_), Some(taken)) => Outcome::Done(taken),
            (Err(_), None) => view.missing().map_or(Outcome::Home(poll.ways.clone()), Outcome::Missing),
        }
    }
}

/// An `epoll_ctl` call on a direct channel.
pub(super) struct Control {
    pub(super) way: WayId,
    operation: i32,
    watch: Watch,
}

impl Control {
    pub(super) fn of(ways: &Ways, pid: u32, args: &[u64; 6], memory: &impl Memory) -> Option<Control> {
        let (epoll, operation, watched) =
            (descriptor(pid, args[0]), low_i32(args[1]), descriptor(pid, args[2]));
        let (way, _) = ways.of(watched).filter(|(_, way)| way.end.epolls.contains(&epoll))?;
        let mut event = [0; EVENT_BYTES];
        match operation {
            libc::EPOLL_CTL_ADD | libc::EPOLL_CTL_MOD => memory.read(args[3], &mut event).ok()?,
            libc::EPOLL_CTL_DEL => {}
            _ => return None,
        }
        let events = u16::try_from(u32::from_le_bytes(*event.first_chunk()?)).ok()?;
        Some(Control {
            way,
            operation,
            watch: Watch { epoll, fd: watched.fd, events, data: u64::from_le_bytes(*event.last_chunk()?) },
        })
    }

    pub(super) fn attempt(&self, ways: &mut Ways, progress: &mut Progress) -> Outcome {
        let way = ways
            .get(self.way)
            .filter(|way| matches!(way.phase, Phase::Open | Phase::Stalled) && !way.awaits_watches);
        let Some(way) = way else { return Outcome::Pending };
        if progress.has_changed_watches {
            return Outcome::Done(0);
        }
        let (mut watches, is_open) = (way.watches.clone(), way.phase == Phase::Open);
        let known =
            watches.iter().position(|watch| (watch.epoll, watch.fd) == (self.watch.epoll, self.watch.fd));
        match (self.operation, known) {
            (libc::EPOLL_CTL_ADD, None) => watches.push(self.watch),
            (libc::EPOLL_CTL_ADD, Some(_)) => return Outcome::Done(-i64::from(libc::EEXIST)),
            (_, None) => return Outcome::Done(-i64::from(libc::ENOENT)),
            (libc::EPOLL_CTL_MOD, Some(at)) => watches[at] = self.watch,
            (_, Some(at)) => drop(watches.remove(at)),
        }
        ways.set_watches(self.way, watches);
        progress.has_changed_watches = true;
        if is_open { Outcome::Done(0) } else { Outcome::Pending }
    }
}

const EVENT_BYTES: usize = 12;
const ENTRIES_MAX: usize = 1024;
const EVENTS_MAX: usize = 1 << 24;
