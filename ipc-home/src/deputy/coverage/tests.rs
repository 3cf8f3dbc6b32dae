use bytes::Bytes;
use file_cache::{DescriptorChange, WriteBatch};
use machine::sys::ptrace::ERESTARTSYS;
use migration::travel::image::{Advice, ProcessImage};
use proptest::prelude::*;

use super::streams::StreamKind;
use super::undo_log::{FileState, FileTime};
use super::*;
use crate::protocol::CallAttempt;
use crate::syscall::marshal::{Fixup, PointerSite, Request};

const PIPE: i32 = 0;
const OUTPUT: i32 = 1;
/// A duplicate of [`OUTPUT`].
const ERRORS: i32 = 2;
const INPUT: i32 = 3;
/// A regular file that is not open at the point.
const NEW: i32 = 4;
/// The write end of a pipe.
const STORED: i32 = 5;

fn pid() -> LocalPid {
    LocalPid::new(7)
}

/// Two regular files with an offset of 10, of which the output is 10 bytes long.
struct FakeFiles {
    states: [FileState; 2],
    has_lock: bool,
    are_outputs_streams: bool,
}

impl FakeFiles {
    fn state(&mut self, fd: i32) -> &mut FileState {
        &mut self.states[usize::from(fd >= INPUT)]
    }
}

impl Files for FakeFiles {
    fn inspect(&mut self, descriptor: Descriptor) -> Option<FileState> {
        (OUTPUT..=NEW).contains(&descriptor.fd).then(|| *self.state(descriptor.fd))
    }
    fn stream_kind(&mut self, descriptor: Descriptor) -> Option<StreamKind> {
        match descriptor.fd {
            OUTPUT | ERRORS if self.are_outputs_streams => Some(StreamKind::File),
            STORED => Some(StreamKind::Pipe(0, 0)),
            _ => None,
        }
    }
    fn is_same(&mut self, one: Descriptor, other: Descriptor) -> bool {
        one == other || one.fd + other.fd == OUTPUT + ERRORS
    }
    fn shares_table(&mut self, pid: LocalPid, tid: LocalPid) -> bool {
        pid == tid
    }
    fn may_have_posix_lock(&mut self, _: LocalPid) -> bool {
        self.has_lock
    }
    fn now(&mut self) -> FileTime {
        (0, 0)
    }
    fn mount_table(&mut self, _: LocalPid) -> Option<Vec<u8>> {
        Some(Vec::new())
    }
}

/// A covered process with a file at 0x2000 and anonymous memory at 0x4000.
struct Process {
    coverage: Coverage<FakeFiles>,
    seq: u64,
}

impl Process {
    fn new() -> Process {
        let vma = |start, backing| Vma {
            start,
            end: start + 0x2000,
            protection: 1,
            backing,
            advice: Advice::default(),
        };
        let mut process = ProcessImage { pid: pid().to_home_pid_at_home(), ..ProcessImage::default() };
        process.layout.vmas = vec![vma(0x2000, Backing::HomeFile), vma(0x4000, Backing::Anonymous)];
        let output = FileState {
            is_directory: false,
            offset: 10,
            size: 10,
            always_appends: false,
            modified_at: (0, 0),
            changed_at: (0, 0),
            attributes: [0; 4],
            is_replayable: true,
        };
        let states = [output, FileState { size: 1000, is_replayable: false, ..output }];
        let mut coverage = Coverage::new(FakeFiles { states, has_lock: false, are_outputs_streams: false });
        coverage.restart(&FamilyImage { processes: vec![process] });
        Process { coverage, seq: 0 }
    }

    fn work(&mut self, work: &Work) {
        self.coverage.on_work(pid(), pid(), work);
    }

    fn start(&mut self, nr: i64, args: [i32; 3]) {
        self.seq += 1;
        let [first, second, third] = args.map(|arg| arg.unsigned_abs().into());
        let request = Request::without_pointers(nr, [first, second, third, 0, 0, 0]);
        self.work(&Work::Call { seq: self.seq, request, inputs: Bytes::new(), attempt: CallAttempt::First });
    }

    fn finish(&mut self, result: i64) {
        self.coverage.on_result(pid(), result);
    }

    fn call(&mut self, nr: i64, args: [i32; 3], result: i64) {
        self.start(nr, args);
        self.finish(result);
    }

    fn write(&mut self, fd: i32, bytes: &[u8], result: i64) {
        self.seq += 1;
        let mut request =
            Request::without_pointers(libc::SYS_write, [fd.unsigned_abs().into(), 0, 0, 0, 0, 0]);
        request.fixups.push(Fixup { place: PointerSite::Arg(1), points_to: 0 });
        self.work(&Work::Call {
            seq: self.seq,
            request,
            inputs: bytes.to_vec().into(),
            attempt: CallAttempt::First,
        });
        self.finish(result);
    }

    fn needed_bytes(&self) -> Vec<&[u8]> {
        self.coverage.log.streams.needed().flat_map(|stream| stream.bytes.as_deref()).collect()
    }

    fn verdict(&mut self) -> Result<(), Uncovered> {
        self.coverage.check_files();
        self.coverage.check()
    }
}

#[test]
fn setting_a_resource_limit_is_an_effect_and_reading_it_is_none() {
    for (pointer, is_covered) in [(2, false), (3, true)] {
        let (mut process, mut request) =
            (Process::new(), Request::without_pointers(libc::SYS_prlimit64, [0; 6]));
        request.fixups.push(Fixup { place: PointerSite::Arg(pointer), points_to: 0 });
        process.work(&Work::Call { seq: 1, request, inputs: Bytes::new(), attempt: CallAttempt::First });
        assert_eq!(process.verdict().is_ok(), is_covered);
    }
}

#[test]
fn a_call_is_an_effect_unless_it_changes_nothing_or_can_be_undone() {
    for (nr, args, result, is_covered) in [
        (libc::SYS_stat, [0, 0, 0], 0, true),
        (libc::SYS_write, [PIPE, 0, 0], ERESTARTSYS, false),
        (libc::SYS_write, [INPUT, 0, 0], 1, false),
        (libc::SYS_write, [OUTPUT, 0, 0], 1, true),
        (libc::SYS_write, [OUTPUT, 0, 0], -i64::from(libc::EFBIG), false),
        (libc::SYS_pwrite64, [OUTPUT, 0, 0], 1, false),
        (libc::SYS_fsync, [OUTPUT, 0, 0], 0, false),
        (libc::SYS_read, [INPUT, 0, 0], 1, true),
        (libc::SYS_read, [PIPE, 0, 0], ERESTARTSYS, true),
        (libc::SYS_read, [PIPE, 0, 0], 0, false),
        (libc::SYS_pread64, [INPUT, 0, 0], 1, true),
        (libc::SYS_pread64, [PIPE, 0, 0], 1, false),
        (libc::SYS_read, [PIPE, 0, 0], -i64::from(libc::ECONNRESET), false),
        (libc::SYS_epoll_wait, [PIPE, 0, 0], 0, true),
        (libc::SYS_epoll_wait, [PIPE, 0, 0], 1, false),
        (libc::SYS_poll, [0, 1, 0], 0, true),
        (libc::SYS_poll, [0, 1, 0], 1, false),
        (libc::SYS_pselect6, [1, 0, 0], ERESTARTSYS, true),
        (libc::SYS_pselect6, [1, 0, 0], 1, false),
        (libc::SYS_futex, [0, libc::FUTEX_WAIT, 0], -i64::from(libc::EAGAIN), true),
        (libc::SYS_futex, [0, libc::FUTEX_WAIT, 0], 0, false),
        (libc::SYS_futex, [0, libc::FUTEX_LOCK_PI, 0], ERESTARTSYS, false),
        (libc::SYS_lseek, [PIPE, 0, libc::SEEK_CUR], 9, true),
        (libc::SYS_lseek, [PIPE, 0, libc::SEEK_SET], 0, false),
        (libc::SYS_lseek, [INPUT, 0, libc::SEEK_SET], 0, true),
        (libc::SYS_fcntl, [INPUT, libc::F_GETFL, 0], 0, true),
        (libc::SYS_fcntl, [INPUT, libc::F_SETFD, 0], 0, false),
        (libc::SYS_close, [INPUT, 0, 0], 0, false),
        (libc::SYS_open, [0, libc::O_RDONLY, 0], NEW.into(), true),
        (libc::SYS_open, [0, libc::O_RDONLY, 0], -i64::from(libc::ENOENT), true),
        (libc::SYS_open, [0, libc::O_RDONLY, 0], PIPE.into(), false),
        (libc::SYS_openat, [0, 0, libc::O_RDWR], NEW.into(), false),
        (libc::SYS_openat, [0, 0, libc::O_CREAT], NEW.into(), false),
        (9999, [0, 0, 0], 0, false),
    ] {
        let mut process = Process::new();
        process.call(nr, args, result);
        assert_eq!(
            process.coverage.check().is_ok(),
            is_covered,
            "call {nr} with {args:?} and result {result}"
        );
    }
}

#[test]
fn a_read_with_an_unknown_result_is_an_effect_and_remains_the_reason() {
    let mut process = Process::new();
    process.start(libc::SYS_read, [INPUT, 0, 0]);
    assert_eq!(process.verdict(), Ok(()));
    process.work(&Work::SignalMask(0));
    process.coverage.end("a later effect");
    assert_eq!(process.verdict(), Err(Uncovered::Effect("read")));
}

#[test]
fn the_file_mappings_of_the_point_must_stay() {
    let map =
        |start, flags: i32| Work::MapFile { seq: 1, args: [start, 1, 1, flags.unsigned_abs().into(), 3, 0] };
    for (work, is_covered) in [
        (map(0x4000, libc::MAP_PRIVATE), true),
        (map(0x4000, libc::MAP_SHARED), false),
        (map(0x3000, libc::MAP_PRIVATE), false),
        (Work::Unmap { seq: 1, range: 0x1000..0x2000 }, true),
        (Work::Unmap { seq: 1, range: 0x1000..0x2001 }, false),
    ] {
        let mut process = Process::new();
        process.work(&work);
        assert_eq!(process.verdict().is_ok(), is_covered, "{work:?}");
    }
}

#[test]
fn a_new_descriptor_can_be_used_and_closed_unless_its_process_has_a_lock() {
    for has_lock in [false, true] {
        let mut process = Process::new();
        process.coverage.files.has_lock = has_lock;
        process.call(libc::SYS_open, [0; 3], NEW.into());
        process.call(libc::SYS_read, [NEW, 0, 0], 5);
        process.call(libc::SYS_close, [NEW, 0, 0], 0);
        assert_eq!(process.verdict().is_ok(), !has_lock);
    }
}

#[test]
fn a_write_is_an_effect_unless_it_is_at_the_end_of_a_file_that_nobody_else_extends() {
    let mut process = Process::new();
    process.call(libc::SYS_write, [OUTPUT, 0, 0], 0);
    assert_eq!(process.verdict(), Ok(()));
    process.coverage.files.state(OUTPUT).size = 11;
    assert_eq!(process.verdict(), Err(Uncovered::SharedFile));

    let mut process = Process::new();
    process.coverage.files.state(OUTPUT).size = 11;
    process.call(libc::SYS_write, [OUTPUT, 0, 0], 1);
    assert_eq!(process.verdict(), Err(Uncovered::Effect("write")));
}

#[test]
fn a_write_to_a_pipe_is_kept_unless_it_fails_or_is_too_much() {
    let large = vec![0; 1 << 20];
    for (bytes, result) in
        [(&large[..], 1 << 20), (b"more", -i64::from(libc::EPIPE)), (b"more", -i64::from(libc::EAGAIN))]
    {
        let mut process = Process::new();
        process.write(STORED, b"first", 2);
        process.write(STORED, b"rst", ERESTARTSYS);
        process.write(STORED, b"rst", 3);
        assert_eq!((process.verdict(), process.needed_bytes()), (Ok(()), vec![&b"first"[..]]));
        process.write(STORED, bytes, result);
        assert_eq!(process.verdict(), Err(Uncovered::Effect("write")));
    }
}

#[test]
fn a_file_that_others_write_becomes_a_stream_unless_the_family_seeks() {
    for seek_step in [Some(0), Some(1), None] {
        let mut process = Process::new();
        process.coverage.files.are_outputs_streams = true;
        for (step, fd) in [OUTPUT, ERRORS].into_iter().enumerate() {
            if seek_step == Some(step) {
                process.call(libc::SYS_lseek, [OUTPUT, 10, libc::SEEK_SET], 10);
            }
            process.write(fd, b"own", 3);
            process.coverage.files.state(OUTPUT).size += 100;
            process.coverage.check_files();
        }
        assert_eq!(process.verdict().is_ok(), seek_step.is_none());
        if seek_step.is_none() {
            assert_eq!(process.needed_bytes(), [b"ownown"]);
            assert_eq!(process.coverage.log.moved_descriptors().count(), 0);
        }
    }
}

#[test]
fn an_image_must_include_each_call_that_has_changed_anything() {
    for (nr, fd, result, can_omit) in [
        (libc::SYS_fstat, INPUT, Some(0), true),
        (libc::SYS_read, PIPE, None, true),
        (libc::SYS_read, PIPE, Some(ERESTARTSYS), true),
        (libc::SYS_read, PIPE, Some(1), false),
        (libc::SYS_read, INPUT, None, false),
        (libc::SYS_read, INPUT, Some(1), false),
        (libc::SYS_write, PIPE, None, false),
    ] {
        let mut process = Process::new();
        process.start(nr, [fd, 0, 0]);
        result.into_iter().for_each(|result| process.finish(result));
        let can_continue_after = |seq| process.coverage.can_continue_after(pid(), seq, result.is_none());
        assert_eq!(can_continue_after(0), can_omit, "call {nr} on {fd} with {result:?}");
        assert_eq!(can_continue_after(1), can_omit || result.is_some(), "call {nr} on {fd} with {result:?}");
    }
}

#[test]
fn a_read_that_waits_at_a_new_point_is_an_effect_when_it_returns() {
    let mut process = Process::new();
    process.start(libc::SYS_read, [PIPE, 0, 0]);
    process.coverage.restart(&FamilyImage::default());
    process.finish(1);
    assert_eq!(process.verdict(), Err(Uncovered::Effect("read")));
}

proptest! {
    #[test]
    fn the_log_knows_the_earlier_state_unless_another_process_has_used_a_file(
        steps in prop::collection::vec((0..7_u8, 1..100_u8), 0..20),
        always_appends: bool,
    ) {
        let (mut process, mut is_shared) = (Process::new(), false);
        process.coverage.files.state(OUTPUT).always_appends = always_appends;
        let at_point = process.coverage.files.states;
        process.call(libc::SYS_read, [INPUT, 0, 0], 0);
        process.call(libc::SYS_write, [OUTPUT, 0, 0], 0);
        for (kind, count) in steps {
            let bytes = u64::from(count);
            match kind {
                0 | 1 => process.call(libc::SYS_write, [OUTPUT + i32::from(kind), 0, 0], count.into()),
                2 => {
                    process.work(&Work::Write(WriteBatch { number: 1, fd: OUTPUT }, vec![0; count.into()].into()));
                    process.finish(count.into());
                }
                3 => process.call(libc::SYS_read, [INPUT, 0, 0], count.into()),
                4 => process.work(&Work::DescriptorChange(DescriptorChange::Seek(INPUT, bytes))),
                _ => is_shared = true,
            }
            let [output, input] = &mut process.coverage.files.states;
            match kind {
                0..=2 | 5 => (output.size, output.offset) = (output.size + bytes, output.size + bytes),
                4 => input.offset = bytes,
                _ => input.offset += bytes,
            }
        }
        prop_assert_eq!(process.verdict().is_ok(), !is_shared);
        let before: Vec<_> = process.coverage.log.descriptions.iter().map(|file| file.before).collect();
        prop_assert_eq!(before, [at_point[1], at_point[0]]);
    }
}
