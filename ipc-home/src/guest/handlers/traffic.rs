//! Counts the bytes that the family reads and writes on each descriptor. The guest does not know what a descriptor
//! refers to; home's agent looks that up when a user asks.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use machine::pid::HomePid;

use super::{FamilyEvent, Handler};
use crate::channels::protocol::ProcessFd;
use crate::guest::bodies::Bodies;
use crate::guest::{Guest, low_i32, low_u32};
use crate::protocol::FromBody;
use crate::traffic::{Counter, FamilyTraffic, Reading};

/// Feeds the forwarded calls to the family's [`DescriptorCounters`]. It serves no call itself.
#[derive(Debug, Default)]
pub(super) struct TrafficObserver;

impl Handler for TrafficObserver {
    fn observe(&mut self, bodies: &mut Bodies, tid: HomePid, event: FamilyEvent<'_>) {
        match event {
            FamilyEvent::CallCompleted { nr, args, result } if let Some(pid) = bodies.pid_of(tid) => {
                bodies.descriptor_counters.record_call(pid, nr, args, result);
            }
            FamilyEvent::LifecycleMessage(FromBody::Exec { .. }) if let Some(pid) = bodies.pid_of(tid) => {
                bodies.descriptor_counters.forget(pid, 0..=i32::MAX);
            }
            FamilyEvent::Forked { .. } => {
                let (counters, processes) = (&mut bodies.descriptor_counters.0, &bodies.processes);
                counters.retain(|descriptor, _| processes.contains_key(&HomePid::new(descriptor.pid)));
            }
            _ => {}
        }
    }
}

/// A counter for each descriptor that was read or written since it was opened, or since the family arrived.
#[derive(Debug, Default)]
pub(in crate::guest) struct DescriptorCounters(BTreeMap<ProcessFd, Counter>);

impl DescriptorCounters {
    /// Records a completed system call.
    pub(super) fn record_call(&mut self, pid: HomePid, nr: u32, args: &[u64; 6], result: i64) {
        let [first, second, third, fourth, ..] = args.map(low_i32);
        let transfers: &[i32] = match i64::from(nr) {
            libc::SYS_recvfrom if fourth & libc::MSG_PEEK != 0 => &[],
            libc::SYS_recvmsg if third & libc::MSG_PEEK != 0 => &[],
            libc::SYS_read
            | libc::SYS_readv
            | libc::SYS_preadv2
            | libc::SYS_recvfrom
            | libc::SYS_recvmsg
            | libc::SYS_write
            | libc::SYS_writev
            | libc::SYS_pwritev2
            | libc::SYS_sendto
            | libc::SYS_sendmsg
            | libc::SYS_vmsplice => &[first],
            libc::SYS_sendfile => &[first, second],
            libc::SYS_splice => &[first, third],
            libc::SYS_tee => &[second],
            // The descriptor is closed even if the call fails.
            libc::SYS_close => return self.forget(pid, first..=first),
            libc::SYS_dup2 | libc::SYS_dup3 if result >= 0 && first != second => {
                return self.forget(pid, second..=second);
            }
            libc::SYS_close_range if result == 0 => {
                return self.forget(pid, first..=i32::try_from(low_u32(args[1])).unwrap_or(i32::MAX));
            }
            _ => &[],
        };
        let Ok(bytes @ 1..) = u64::try_from(result) else { return };
        for &fd in transfers {
            let descriptor = ProcessFd { pid: pid.get(), fd };
            if self.0.len() < COUNTED_DESCRIPTORS_MAX || self.0.contains_key(&descriptor) {
                self.0.entry(descriptor).or_default().add(bytes);
            }
        }
    }

    /// Drops the counters of closed descriptors, so that their bytes are not attributed to the next file with that number.
    fn forget(&mut self, pid: HomePid, fds: RangeInclusive<i32>) {
        if !fds.is_empty() {
            let [first, last] = [*fds.start(), *fds.end()].map(|fd| ProcessFd { pid: pid.get(), fd });
            self.0.extract_if(first..=last, |_, _| true).for_each(drop);
        }
    }

    fn read(&self) -> Vec<(ProcessFd, Reading)> {
        self.0.iter().map(|(descriptor, counter)| (*descriptor, counter.read())).collect()
    }
}

impl Guest {
    /// Returns what the family has transferred since it arrived.
    pub fn traffic(&mut self) -> FamilyTraffic {
        let outbox = &self.bodies.outbox;
        let to_home = Reading { messages: outbox.forwarded_calls, ..outbox.sent_payload.read() };
        let from_home = Reading { bytes: outbox.forwarded_bytes.saturating_sub(to_home.bytes), ..to_home };
        let descriptors = self.bodies.descriptor_counters.read();
        FamilyTraffic { to_home, from_home, descriptors, direct: self.channels().written_by_node() }
    }
}

/// Maximum number of descriptors of a family whose traffic is counted.
const COUNTED_DESCRIPTORS_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    fn record(counters: &mut DescriptorCounters, nr: i64, [first, second, third]: [u64; 3], result: i64) {
        counters.record_call(
            HomePid::new(7),
            nr.try_into().unwrap(),
            &[first, second, third, 0, 0, 0],
            result,
        );
    }

    fn totals(counters: &DescriptorCounters) -> Vec<(i32, u64, u64)> {
        counters.read().iter().map(|(descriptor, read)| (descriptor.fd, read.bytes, read.messages)).collect()
    }

    #[test]
    fn only_calls_that_transfer_bytes_are_counted() {
        let mut counters = DescriptorCounters::default();
        record(&mut counters, libc::SYS_read, [3, 0, 0], 100);
        record(&mut counters, libc::SYS_write, [3, 0, 0], 20);
        record(&mut counters, libc::SYS_splice, [3, 0, 4], 5);
        record(&mut counters, libc::SYS_read, [3, 0, 0], 0);
        record(&mut counters, libc::SYS_read, [3, 0, 0], -i64::from(libc::EAGAIN));
        record(&mut counters, libc::SYS_recvmsg, [3, 0, libc::MSG_PEEK.unsigned_abs().into()], 9);
        record(&mut counters, libc::SYS_lseek, [3, 0, 0], 9);
        assert_eq!(totals(&counters), [(3, 125, 3), (4, 5, 1)]);
    }

    #[test]
    fn a_reused_descriptor_starts_at_zero() {
        let mut counters = DescriptorCounters::default();
        (3..9).for_each(|fd| record(&mut counters, libc::SYS_read, [fd, 0, 0], 100));
        record(&mut counters, libc::SYS_close, [3, 0, 0], 0);
        record(&mut counters, libc::SYS_dup2, [5, 4, 0], 4);
        record(&mut counters, libc::SYS_dup2, [5, 5, 0], 5);
        record(&mut counters, libc::SYS_dup2, [99, 6, 0], -i64::from(libc::EBADF));
        record(&mut counters, libc::SYS_close_range, [7, u32::MAX.into(), 0], 0);
        record(&mut counters, libc::SYS_read, [3, 0, 0], 1);
        assert_eq!(totals(&counters), [(3, 1, 1), (5, 100, 1), (6, 100, 1)]);
    }

    #[test]
    fn a_full_table_keeps_counting_its_descriptors() {
        let mut counters = DescriptorCounters::default();
        (0..5000).chain([0]).for_each(|fd| record(&mut counters, libc::SYS_write, [fd, 0, 0], 1));
        let totals = totals(&counters);
        assert_eq!((totals.len(), totals[0]), (COUNTED_DESCRIPTORS_MAX, (0, 2, 2)));
    }
}
