//! Counts the bytes that the family reads and writes on each descriptor. The guest does not know what a descriptor
//! refers to; home's agent looks that up when a user asks.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use machine::pid::HomePid;
use syscalls::abi::low_i32;

use crate::channels::protocol::ProcessFd;
use crate::syscall::descriptors::DescriptorEffect;
use crate::traffic::{Counter, Reading};

/// A counter for each descriptor that was read or written since it was opened, or since the family arrived.
#[derive(Debug, Default)]
pub(super) struct DescriptorCounters(BTreeMap<ProcessFd, Counter>);

impl DescriptorCounters {
    /// Records a completed system call.
    pub(super) fn record_call(
        &mut self,
        pid: HomePid,
        (nr, args): (u32, &[u64; 6]),
        effect: DescriptorEffect,
        result: i64,
    ) {
        match effect.closed(result) {
            Some(closed) => self.forget(pid, closed),
            None => self.record_transfer(pid, nr, args, result),
        }
    }

    /// Counts the bytes that a completed system call has transferred.
    fn record_transfer(&mut self, pid: HomePid, nr: u32, args: &[u64; 6], result: i64) {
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
    pub(super) fn forget(&mut self, pid: HomePid, fds: RangeInclusive<i32>) {
        if !fds.is_empty() {
            let [first, last] = [*fds.start(), *fds.end()].map(|fd| ProcessFd { pid: pid.get(), fd });
            self.0.extract_if(first..=last, |_, _| true).for_each(drop);
        }
    }

    pub(super) fn read(&self) -> Vec<(ProcessFd, Reading)> {
        self.0.iter().map(|(descriptor, counter)| (*descriptor, counter.read())).collect()
    }
}

/// Maximum number of descriptors of a family whose traffic is counted.
const COUNTED_DESCRIPTORS_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    fn record(counters: &mut DescriptorCounters, nr: i64, [first, second, third]: [u64; 3], result: i64) {
        let (pid, nr, args) = (HomePid::new(7), nr.try_into().unwrap(), [first, second, third, 0, 0, 0]);
        counters.record_call(pid, (nr, &args), DescriptorEffect::of_call(nr, &args), result);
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
