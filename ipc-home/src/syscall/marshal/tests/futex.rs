//! Futex operations on home-shared words.

use std::ops::Range;

use super::*;
use crate::syscall::futex::{FUTEX_NR, FutexOperation};
use crate::syscall::vocabulary::Route;

const SHARED: Range<u64> = 0x6000_0000..0x6000_1000;
const GUEST_NOW_NS: i64 = 100_700_000_000;
const HOME_NOW_NS: i64 = 5_900_000_000;

fn gather_futex(command: i32, timeout: u64, body: &Body) -> (Request, Vec<u8>) {
    let args = [SHARED.start, command.unsigned_abs().into(), 1, timeout, SHARED.start + 4, 7];
    let GatheredCall { request, mut input, .. } =
        gather_classified(Route::Home, FUTEX_NR, &args, 0, body).unwrap();
    convert_to_time_left(FutexOperation::decode(FUTEX_NR, &args).unwrap(), &mut input, |_| GUEST_NOW_NS);
    (request, input)
}

fn place(request: &Request, input: &[u8]) -> Result<RelocatedCall, BadCallRequest> {
    let operation = FutexOperation::decode(request.nr, &request.args).unwrap();
    let is_home_shared = |word: Range<u64>| SHARED.start <= word.start && word.end <= SHARED.end;
    relocate_futex((operation, request, input), RemoteAddr::new(SLOT_BASE), is_home_shared, |_| HOME_NOW_NS)
}

#[track_caller]
fn assert_timeout_at_home(command: i32, given: [u64; 2], expected: [u64; 2]) {
    let body = Body::new();
    let (request, input) = gather_futex(command, body.put(64, &words(&given)), &body);
    let placed = place(&request, &input).unwrap();
    assert_eq!([placed.args[0], placed.args[3]], [SHARED.start, SLOT_BASE]);
    assert_eq!(placed.input, words(&expected));
}

#[test]
fn a_futex_deadline_is_converted_to_the_clock_of_home() {
    for command in [libc::FUTEX_WAIT_BITSET, libc::FUTEX_LOCK_PI, libc::FUTEX_WAIT_REQUEUE_PI] {
        assert_timeout_at_home(command, [102, 0], [7, 200_000_000]);
        assert_timeout_at_home(command, [3, 0], [5, 900_000_000]);
    }
    let latest = i64::MAX.unsigned_abs();
    assert_timeout_at_home(libc::FUTEX_WAIT_BITSET, [latest, 800_000_000], [latest - 94, 0]);
}

#[test]
fn relative_and_invalid_futex_timeouts_are_unchanged() {
    assert_timeout_at_home(libc::FUTEX_WAIT, [102, 5], [102, 5]);
    for invalid in [[102, 1_000_000_000], [u64::MAX, 0], [102, u64::MAX]] {
        assert_timeout_at_home(libc::FUTEX_WAIT_BITSET, invalid, invalid);
    }
}

#[test]
fn a_futex_call_without_a_readable_timeout_has_no_input() {
    for (command, fourth_arg) in [(libc::FUTEX_WAIT, 0), (libc::FUTEX_CMP_REQUEUE, 9)] {
        let (request, input) = gather_futex(command, fourth_arg, &Body::new());
        assert_eq!((place(&request, &input).unwrap().args[3], input.len()), (fourth_arg, 0));
    }
    let (request, input) = gather_futex(libc::FUTEX_WAIT, 0x1000, &Body::new());
    let substitute = RemoteAddr::new(place(&request, &input).unwrap().args[3]);
    assert!(super::super::inaccessible::is_faulting_substitute(substitute));
}

#[test]
fn home_refuses_a_futex_word_that_is_not_home_shared() {
    for arg in [0, 4] {
        for forged in [0, SLOT_BASE, SHARED.start - 4, SHARED.end - 2, u64::MAX] {
            let (mut request, input) = gather_futex(libc::FUTEX_WAKE_OP, 1, &Body::new());
            request.args[arg] = forged;
            assert_eq!(place(&request, &input), Err(BadCallRequest::FutexNotHomeShared), "{forged:#x}");
        }
    }
}

#[test]
fn home_refuses_a_futex_call_with_other_pointers() {
    let body = Body::new();
    let (valid, input) = gather_futex(libc::FUTEX_WAIT, body.put(0, &words(&[1, 0])), &body);
    let word_in_slot = Fixup { place: PointerSite::Arg(0), points_to: 0 };
    let output = OutputBuf {
        offset: 0,
        capacity: 16,
        length: OutputLength::Whole,
        sent_when: OutputCondition::Always,
    };
    let anchor = RestartBuffer { arg: 0, addr: RemoteAddr::new(SLOT_BASE), offset: 0, len: 16 };
    for request in [
        Request { fixups: vec![word_in_slot], ..valid.clone() },
        Request { outputs: vec![output], ..valid.clone() },
        Request { restart_buffer: Some(anchor), ..valid.clone() },
    ] {
        assert_eq!(place(&request, &input), Err(BadCallRequest::BadFutexBuffers));
    }
    let raw_timeout = Request::without_pointers(libc::SYS_futex, [SHARED.start, 0, 0, SLOT_BASE, 0, 0]);
    assert_eq!(place(&raw_timeout, &[]), Err(BadCallRequest::BadFutexBuffers));
    assert_eq!(place(&valid, &[0; 4096]), Err(BadCallRequest::BadFutexBuffers));
    // The general path admits no futex call at all.
    let refusal = relocate(valid, &input, RemoteAddr::new(SLOT_BASE), SLOT_BYTES);
    assert_eq!(refusal, Err(BadCallRequest::NotForwarded(FUTEX_NR)));
}
