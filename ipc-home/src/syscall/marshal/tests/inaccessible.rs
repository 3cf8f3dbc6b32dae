use super::*;

const UNMAPPED: u64 = 0x5000;
const EBADF: i64 = -(libc::EBADF as i64);

#[test]
fn kernel_errors_take_precedence_over_efault() {
    let body = Body::new();
    let iov = body.put(0, &words(&[UNMAPPED, 5]));
    for (nr, args) in [
        (libc::SYS_write, [99, UNMAPPED, 5, 0, 0, 0]),
        (libc::SYS_read, [99, UNMAPPED, 5, 0, 0, 0]),
        (libc::SYS_writev, [99, UNMAPPED, 1, 0, 0, 0]),
        (libc::SYS_writev, [99, iov, 2000, 0, 0, 0]),
        (libc::SYS_sendmsg, [99, UNMAPPED, 0, 0, 0, 0]),
        (libc::SYS_accept, [99, BODY_BASE, UNMAPPED, 0, 0, 0]),
        (libc::SYS_setsockopt, [99, 1, 2, BODY_BASE, u64::MAX, 0]),
        (libc::SYS_wait4, [99, UNMAPPED, 0, 0, 0, 0]),
    ] {
        assert_eq!(forward(nr, args, &body, |_, _| EBADF), EBADF, "call {nr}");
    }
}

#[test]
fn no_data_is_consumed_for_an_unwritable_buffer() {
    let body = Body::read_only();
    let outside = |address: u64| !(SLOT_BASE..SLOT_BASE + u64::from(SLOT_BYTES)).contains(&address);
    forward(libc::SYS_read, [3, BODY_BASE, 16, 0, 0, 0], &body, |args, _| {
        assert!(outside(args[1]) && args[1] != BODY_BASE);
        -i64::from(libc::EFAULT)
    });
    let iov = body.put(0, &words(&[BODY_BASE, 16]));
    forward(libc::SYS_readv, [3, iov, 1, 0, 0, 0], &body, |args, slot| {
        assert_eq!((args[2], slot.u64(args[1] + 8), slot.u64(args[1] + 24)), (2, 0, 16));
        assert!(outside(slot.u64(args[1] + 16)));
        -i64::from(libc::EFAULT)
    });
}

#[test]
fn bytes_before_unmapped_memory_are_transferred() {
    let body = Body::new();
    let edge = body.put(BODY_BYTES - 5, b"edges");
    let plan = gather(1, &[3, edge, 100, 0, 0, 0], &body).unwrap();
    assert_eq!(i64::from(plan.request.nr), libc::SYS_writev);
    let result = run(plan, &body, |args, slot| {
        assert_eq!((args[2], slot.u64(args[1] + 8), slot.u64(args[1] + 24)), (2, 5, 95));
        assert_eq!(slot.read(slot.u64(args[1]), 5), b"edges");
        5
    });
    assert_eq!(result, 5);
}

#[test]
fn addresses_beyond_user_space_stay_beyond_it() {
    let body = Body::new();
    let seen = |args| {
        let mut seen = 0;
        forward(libc::SYS_read, args, &body, |args, _| {
            seen = args[1];
            -i64::from(libc::EFAULT)
        });
        seen
    };
    assert!(seen([3, BODY_BASE, u64::MAX, 0, 0, 0]) > 1 << 47);
    assert!(seen([3, 1 << 60, 16, 0, 0, 0]) > 1 << 47);
    assert!(seen([3, UNMAPPED, 16, 0, 0, 0]) < 1 << 16);
}

#[test]
fn unexecuted_call_has_no_outputs() {
    let body = Body::new();
    let timeout = body.put(0, &words(&[5, 0]));
    let plan = gather(23, &[0, 0, 0, 0, timeout, 0], &body).unwrap();
    assert_eq!(plan.scatter.write_outputs(-514, &[], &body), Ok(-514));
    assert!(plan.scatter.write_outputs(0, &[], &body).is_err());
}

#[test]
fn padding_between_directory_entries_is_preserved() {
    let body = Body::new();
    let buffer = body.put(0, &[]);
    let result = forward(libc::SYS_getdents64, [3, buffer, 64, 0, 0, 0], &body, |args, slot| {
        slot.write(args[1] + 16, &[24, 0, 4, b'a', 0]);
        24
    });
    assert_eq!((result, body.get(buffer + 19, 5)), (24, vec![b'a', 0, UNTOUCHED, UNTOUCHED, UNTOUCHED]));
}

#[test]
fn in_out_buffers_must_be_writable() {
    let body = Body::read_only();
    for (nr, args) in [
        (libc::SYS_socketpair, [1, 1, 0, BODY_BASE, 0, 0]),
        (libc::SYS_sendfile, [3, 4, BODY_BASE, 1, 0, 0]),
        (libc::SYS_getsockname, [3, BODY_BASE + 64, BODY_BASE, 0, 0, 0]),
    ] {
        let seen = forward(nr, args, &body, |args, _| {
            i64::from(args.iter().any(|arg| (SLOT_BASE..SLOT_BASE + u64::from(SLOT_BYTES)).contains(arg)))
        });
        assert_eq!(seen, 0, "call {nr}");
    }
}

#[test]
fn bytes_read_before_a_fault_are_copied_back() {
    let body = Body::new();
    let edge = body.put(BODY_BYTES - 5, b"edges");
    let plan = gather(0, &[3, edge, 100, 0, 0, 0], &body).unwrap();
    let result = run(plan, &body, |args, slot| {
        slot.write(slot.u64(args[1]), b"ED");
        -i64::from(libc::EFAULT)
    });
    assert_eq!((result, body.get(edge, 5)), (-i64::from(libc::EFAULT), b"EDges".to_vec()));
}

#[test]
fn option_length_may_exceed_the_readable_value() {
    let body = Body::new();
    let value = body.put(BODY_BYTES - 4, &[1, 0, 0, 0]);
    forward(libc::SYS_setsockopt, [3, 1, 9, value, i32::MAX as u64, 0], &body, |args, slot| {
        assert_eq!((args[4], slot.u32(args[3])), (4, 1));
        0
    });
}

#[test]
fn fd_set_is_read_up_to_the_end_of_the_mapping() {
    let body = Body::new();
    let set = body.put(BODY_BYTES - 16, &words(&[7, 0]));
    forward(libc::SYS_select, [1 << 20, set, 0, 0, 0, 0], &body, |args, slot| {
        assert_eq!((args[0], slot.u64(args[1])), (128, 7));
        1
    });
}
