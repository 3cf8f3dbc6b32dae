use super::*;
use crate::protocol::FileClass;
use crate::syscall::classify::classify;

const LARGE_BYTES: usize = 600_000;

/// Runs all pieces of a split call. The fake kernel transfers each piece in full until `limit` bytes are reached.
fn run_split_call(nr: i64, args: [u64; 6], body: &Body, file: FileClass, limit: u64) -> (i64, Vec<[u64; 6]>) {
    let nr = u32::try_from(nr).unwrap();
    let (mut from, mut moved, mut seen) = (0, 0, Vec::new());
    loop {
        let plan = gather_classified(classify(nr, &args), nr, &args, from, body).unwrap();
        let split = plan.split;
        let result = run(plan, body, |real, _| {
            seen.push(real);
            let len = real[2].min(limit - moved);
            moved += len;
            if len == 0 { -i64::from(libc::ENOSPC) } else { len.cast_signed() }
        });
        match split.map_or(AfterPiece::Done(result), |split| split.next_step(result, file)) {
            AfterPiece::Done(result) => return (result, seen),
            AfterPiece::ContinueAt(next) => from = next,
        }
    }
}

#[test]
fn a_large_write_is_made_in_pieces_with_positions() {
    let body = Body::new();
    let args = [1, BODY_BASE, LARGE_BYTES as u64, 1000, 0, 0];
    let (result, seen) = run_split_call(libc::SYS_pwrite64, args, &body, FileClass::Other, u64::MAX);
    assert_eq!(result, LARGE_BYTES as i64);
    let pieces: Vec<_> = seen.iter().map(|args| (args[2], args[3])).collect();
    assert_eq!(pieces, [(262_144, 1000), (262_144, 263_144), (75_712, 525_288)]);
}

#[test]
fn pieces_carry_their_part_of_the_buffer() {
    let body = Body::new();
    body.put(262_144, b"second piece");
    let args = [1, BODY_BASE, LARGE_BYTES as u64, 0, 0, 0];
    let plan = gather_classified(classify(1, &args), 1, &args, 262_144, &body).unwrap();
    assert!(plan.input.starts_with(b"second piece"));
    let iov = body.put(BODY_BYTES - 32, &words(&[BODY_BASE, 262_140, BODY_BASE + 262_144, 300_000]));
    let args = [1, iov, 2, 0, 0, 0];
    let plan = gather_classified(classify(20, &args), 20, &args, 262_140, &body).unwrap();
    assert!(plan.input.starts_with(b"second piece"));
}

#[test]
fn partial_transfer_is_reported_instead_of_the_error() {
    let body = Body::new();
    let args = [1, BODY_BASE, LARGE_BYTES as u64, 0, 0, 0];
    let write = |limit| run_split_call(libc::SYS_write, args, &body, FileClass::Other, limit).0;
    assert_eq!(write(300_000), 300_000);
    assert_eq!(write(262_144), 262_144);
    assert_eq!(write(0), -i64::from(libc::ENOSPC));
}

#[test]
fn read_continues_only_if_it_cannot_block() {
    let body = Body::new();
    let args = [0, BODY_BASE, LARGE_BYTES as u64, 0, 0, 0];
    let read = |file| run_split_call(libc::SYS_read, args, &body, file, u64::MAX).0;
    assert_eq!(read(FileClass::Regular), LARGE_BYTES as i64);
    assert_eq!(read(FileClass::StreamSocket), 262_144);
    assert_eq!(read(FileClass::Other), 262_144);
}

#[test]
fn a_large_message_is_split_on_streams_only() {
    let body = Body::new();
    let args = [3, BODY_BASE, LARGE_BYTES as u64, 0, 0, 0];
    let split = gather(44, &args, &body).unwrap().split.unwrap();
    assert_eq!(split.kind, crate::syscall::marshal::PiecewiseKind::Send);
    assert_eq!(
        run_split_call(libc::SYS_sendto, args, &body, FileClass::StreamSocket, u64::MAX).0,
        LARGE_BYTES as i64
    );
    let wait_all = [3, BODY_BASE, LARGE_BYTES as u64, 0x100, 0, 0];
    assert_eq!(
        run_split_call(libc::SYS_recvfrom, wait_all, &body, FileClass::StreamSocket, u64::MAX).0,
        LARGE_BYTES as i64
    );
    assert_eq!(run_split_call(libc::SYS_recvfrom, args, &body, FileClass::StreamSocket, u64::MAX).0, 262_144);
}

#[test]
fn small_calls_are_not_split() {
    let body = Body::new();
    let args = [1, BODY_BASE, u64::from(PAYLOAD_BYTES), 0, 0, 0];
    assert_eq!(gather(1, &args, &body).unwrap().split, None);
    assert_eq!(errno(libc::SYS_setxattr, [0, 0, BODY_BASE, 300_000, 0, 0], &body), libc::E2BIG);
}
