use std::io::{Cursor, Read, Seek, SeekFrom, Write};
use std::time::Duration;

use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::output_file::OUTPUT_BYTES_MAX;
use super::*;
use crate::batch::BatchStep;

const PID: HomePid = HomePid::new(7);
const SEQ: u64 = 5;
const BUFFER: u64 = 4096;

struct Guest {
    statuses: Statuses,
    writes: WriteLogs,
    now: Instant,
}

impl Guest {
    fn new() -> Guest {
        Guest { statuses: Statuses::default(), writes: WriteLogs::default(), now: Instant::now() }
    }

    /// Returns a guest with the status of descriptors of these kinds, numbered from 0.
    fn with_descriptors(kinds: &[DescriptorKind], flags: i32) -> Guest {
        let describe = |(fd, &kind)| DescriptorStatus { fd, flags, stat: vec![1, 2], kind };
        let (mut guest, descriptors) = (Guest::new(), (0..).zip(kinds).map(describe).collect());
        assert_eq!(guest.request(PID), Some(StatusRequest::StandardStreams));
        guest.complete(PID, SEQ, Status { descriptors, limits: Vec::new() });
        guest
    }

    fn request(&mut self, pid: HomePid) -> Option<StatusRequest> {
        self.statuses.request(pid, query(libc::SYS_fstat, [1, BUFFER, 0, 0]), self.now)
    }

    fn complete(&mut self, pid: HomePid, status_seq: u64, status: Status) {
        self.statuses.on_status(pid, status_seq, status);
        self.statuses.on_completed((pid, SEQ), None, &mut self.writes, self.now);
    }

    fn serve(&mut self, query: Query, written: &[u8]) -> Option<Answer> {
        let answer = self.statuses.answer(PID, query, &self.writes, self.now)?;
        self.statuses.on_answered((PID, query), (&answer, written), &mut self.writes, self.now);
        Some(answer)
    }

    fn call(&mut self, nr: i64, fd: u64, second: i64, third: i32) -> Option<i64> {
        let args = [fd, second.cast_unsigned(), third.unsigned_abs().into(), 0];
        Some(self.serve(query(nr, args), &[])?.result)
    }

    fn write(&mut self, fd: u64, data: &[u8]) -> Option<i64> {
        Some(self.serve(query(libc::SYS_write, [fd, BUFFER, data.len() as u64, 0]), data)?.result)
    }

    fn tell(&mut self, fd: u64) -> Option<i64> {
        self.call(libc::SYS_lseek, fd, 0, libc::SEEK_CUR)
    }

    /// Executes and confirms all batches, as home does.
    fn flush_into(&mut self, file: &mut Cursor<Vec<u8>>) {
        self.writes.flush(PID, self.now);
        while let Some((_, batch, data)) = self.writes.next_batch() {
            for step in batch.steps(data.len()).unwrap() {
                match step {
                    BatchStep::Seek(offset) => file.set_position(offset),
                    BatchStep::Write(part) => file.write_all(&data[part]).unwrap(),
                }
            }
            self.writes.on_confirmed(PID, batch.number, true, self.now);
        }
    }
}

fn query(nr: i64, [first, second, third, fourth]: [u64; 4]) -> Query {
    Query::decode(nr.try_into().unwrap(), &[first, second, third, fourth, 0, 0], |_| true).unwrap()
}

fn error(errno: i32) -> Option<i64> {
    Some(-i64::from(errno))
}

#[test]
fn queries_are_answered_by_the_kind_of_file() {
    let kinds = [DescriptorKind::Pipe, DescriptorKind::File(9), DescriptorKind::Other];
    let mut guest = Guest::with_descriptors(&kinds, libc::O_WRONLY | libc::O_CLOEXEC);
    assert_eq!([0, 1, 2, 3].map(|fd| guest.tell(fd)), [error(libc::ESPIPE), Some(9), None, None]);
    let is_terminal = |fd| guest.call(libc::SYS_ioctl, fd, libc::TCGETS.cast_signed(), 0);
    assert_eq!([0, 1, 2].map(is_terminal), [error(libc::ENOTTY), error(libc::ENOTTY), None]);
    let flags = [libc::F_GETFL, libc::F_GETFD, libc::F_SETFD];
    assert_eq!(
        flags.map(|command| guest.call(libc::SYS_fcntl, 2, command.into(), 0)),
        [Some(1), Some(1), None]
    );
    assert_eq!(guest.call(libc::SYS_lseek, 0, 0, 99), None, "that fails with EINVAL");
    assert_eq!([guest.call(libc::SYS_lseek, 1, 0, libc::SEEK_SET), guest.write(1, b"x")], [None, None]);
}

#[test]
fn a_status_ends_soon_after_its_call_was_sent() {
    let mut guest = Guest::with_descriptors(&[DescriptorKind::File(9)], 0);
    guest.now += CONTACT_VALIDITY - Duration::from_micros(1);
    assert_eq!(guest.tell(0), Some(9));
    guest.now += Duration::from_micros(1);
    assert_eq!(guest.tell(0), None);
}

#[test]
fn a_status_needs_a_request_that_has_not_ended_and_the_reply_to_that_call() {
    let is_used = |status_seq, end: fn(&mut Statuses)| {
        let mut guest = Guest::new();
        guest.request(PID);
        end(&mut guest.statuses);
        guest.complete(PID, status_seq, Status::default());
        guest.statuses.contains(PID)
    };
    assert!(is_used(SEQ, |_| {}) && !is_used(SEQ - 1, |_| {}));
    assert!(!is_used(SEQ, |statuses| statuses.end(PID)) && !is_used(SEQ, Statuses::end_all));
}

#[test]
fn limits_are_answered_only_for_a_plain_query_of_the_caller() {
    let mut guest = Guest::new();
    guest.request(PID);
    guest.complete(PID, SEQ, Status { descriptors: Vec::new(), limits: vec![[1, 2]] });
    let mut read = |resource| guest.serve(query(libc::SYS_prlimit64, [0, resource, 0, BUFFER]), &[]);
    let expected = [1u64, 2].map(u64::to_le_bytes).concat().into();
    assert_eq!([read(0), read(1)], [Some(Answer { result: 0, address: BUFFER, output: expected }), None]);
    for args in [[8, 0, 0, BUFFER, 0, 0], [0, 0, BUFFER, BUFFER, 0, 0]] {
        assert_eq!(Query::decode(libc::SYS_prlimit64.try_into().unwrap(), &args, |_| true), None);
    }
}

#[test]
fn unused_statuses_are_requested_less_often_and_their_number_is_limited() {
    let mut guest = Guest::new();
    assert_eq!((1..40).filter(|_| guest.request(PID).is_some()).collect::<Vec<_>>(), [1, 2, 3, 4, 16, 32]);
    for pid in (100..200).map(HomePid::new) {
        guest.request(pid);
        guest.complete(pid, SEQ, Status::default());
    }
    assert_eq!(guest.statuses.current.len(), STATUSES_MAX);
}

#[test]
fn a_grant_is_requested_only_for_a_descriptor_that_cannot_be_shared() {
    let is_requested_after = |nr: i64, [first, second]: [u64; 2]| {
        let mut guest = Guest::new();
        guest.statuses.on_output_opened(PID, 1);
        guest.statuses.on_unanswered(PID, nr.try_into().unwrap(), &[first, second, 0, 0, 0, 0]);
        guest.request(PID) == Some(StatusRequest::Output(1))
    };
    assert!(is_requested_after(libc::SYS_read, [0, BUFFER]) && is_requested_after(libc::SYS_close, [0, 0]));
    for (nr, args) in [
        (libc::SYS_close, [1, 0]),
        (libc::SYS_dup, [1, 0]),
        (libc::SYS_dup2, [5, 1]),
        (libc::SYS_dup3, [5, 1]),
        (libc::SYS_sendmsg, [5, BUFFER]),
    ] {
        assert!(!is_requested_after(nr, args), "{nr}");
    }
}

#[test]
fn a_change_to_an_output_file_outdates_its_attributes() {
    let mut guest = Guest::with_descriptors(&[DescriptorKind::Granted], libc::O_WRONLY);
    assert_eq!([guest.tell(0), guest.call(libc::SYS_fstat, 0, 0, 0)], [Some(0); 2]);
    assert_eq!([guest.write(0, b"x"), guest.tell(0)], [Some(1); 2]);
    assert_eq!(guest.call(libc::SYS_fstat, 0, 0, 0), None);
    assert_eq!(guest.call(libc::SYS_read, 0, 0, 1), None, "that fails with EBADF");
}

#[test]
fn an_output_file_is_limited_and_needs_its_grant() {
    let mut guest = Guest::with_descriptors(&[DescriptorKind::Granted], libc::O_RDWR);
    let end = OUTPUT_BYTES_MAX.cast_signed();
    let seeks = [-1, end + 1, end - 1].map(|offset| guest.call(libc::SYS_lseek, 0, offset, libc::SEEK_SET));
    assert_eq!(seeks, [None, None, Some(end - 1)]);
    assert_eq!([guest.write(0, b"xy"), guest.write(0, b"x")], [None, Some(1)]);
    assert_eq!(guest.call(libc::SYS_lseek, 0, 0, libc::SEEK_SET), Some(0));
    guest.writes.end_grants(PID);
    guest.flush_into(&mut Cursor::default());
    assert_eq!([guest.write(0, b"x"), guest.call(libc::SYS_read, 0, 0, 1)], [None; 2]);
}

#[test]
fn random_calls_on_an_output_file_give_native_results_here_and_at_home() {
    for seed in 0..50 {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut below = |limit: u32| rng.next_u32() % limit;
        let mut guest = Guest::with_descriptors(&[DescriptorKind::Granted], libc::O_RDWR);
        let (mut native, mut at_home) = (Cursor::new(Vec::new()), Cursor::new(Vec::new()));
        // In the longer periods, a batch reaches its limit of seeks.
        let flush_period = [3, 30, 3000][below(3) as usize];
        for step in 1..=u8::MAX {
            let (count, distance) = (1 + below(40), i64::from(below(100)) - 50);
            match below(3) {
                0 => {
                    let data = vec![step; count as usize];
                    native.write_all(&data).unwrap();
                    assert_eq!(guest.write(0, &data), Some(count.into()), "seed {seed}");
                }
                1 => {
                    let mut expected = Vec::new();
                    (&mut native).take(count.into()).read_to_end(&mut expected).unwrap();
                    let answer = guest.serve(query(libc::SYS_read, [0, BUFFER, count.into(), 0]), &[]);
                    assert_eq!(answer, Some(Answer::bytes(BUFFER, &expected)), "seed {seed}");
                }
                _ => {
                    let (whence, offset, target) = [
                        (libc::SEEK_SET, count.into(), SeekFrom::Start(count.into())),
                        (libc::SEEK_CUR, distance, SeekFrom::Current(distance)),
                        (libc::SEEK_END, distance, SeekFrom::End(distance)),
                    ][below(3) as usize];
                    let expected = native.seek(target).ok().map(u64::cast_signed);
                    assert_eq!(guest.call(libc::SYS_lseek, 0, offset, whence), expected, "seed {seed}");
                }
            }
            if below(flush_period) == 0 || step == u8::MAX {
                guest.flush_into(&mut at_home);
                assert_eq!(at_home, native, "seed {seed}");
            }
        }
    }
}
