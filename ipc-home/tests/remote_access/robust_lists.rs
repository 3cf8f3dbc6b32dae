//! Home's kernel releases the robust locks of a dying deputy.

use std::fs::File;
use std::os::unix::fs::FileExt;

use ipc_home::protocol::{FromBody, RobustListHead};
use machine::sys::ptrace;

use crate::fixture::{Fixture, PRIVATE, SHARED, open_memory, write_words};

/// The offsets in the object of a listed and of a pending lock. Each has a futex word followed by a link.
const LISTED: u64 = 0x100;
const PENDING: u64 = 0x200;
const LINK_OFFSET: u64 = 8;
const OWNER_DIED: u64 = 0x4000_0000;

/// Makes `owner` hold both locks, and returns the head for a list at `address`.
fn lock_both(object: &File, owner: u32, address: u64) -> RobustListHead {
    write_words(object, LISTED, &[owner.into(), address]);
    write_words(object, PENDING, &[owner.into(), 0]);
    let [first, pending] = [LISTED, PENDING].map(|lock| SHARED + lock + LINK_OFFSET);
    RobustListHead { address, first, futex_offset: -LINK_OFFSET.cast_signed(), pending }
}

fn futex_words(fixture: &Fixture) -> [u64; 2] {
    [LISTED, PENDING].map(|lock| fixture.word(lock))
}

pub(crate) fn held_at_departure() {
    let mut fixture = Fixture::prepared(|image, memory, object| {
        let head = lock_both(object, image.pid.get(), image.threads[0].robust_list.0);
        // The list leads through a private lock on the heap.
        let private = image.mm_fields.start_brk;
        write_words(memory, private, &[image.pid.get().into(), head.first]);
        RobustListHead { first: private + LINK_OFFSET, ..head }.write(memory, head.address).unwrap();
    });
    assert_eq!(futex_words(&fixture), [u64::from(fixture.image.pid.get()); 2]);
    fixture.kill();
    assert_eq!(futex_words(&fixture), [OWNER_DIED; 2]);
}

pub(crate) fn mirrored() {
    let ends: [fn(&mut Fixture); 5] = [
        |fixture| fixture.send(FromBody::ThreadExit(0)),
        |fixture| fixture.send(FromBody::ProcessExit(0)),
        |fixture| fixture.send(FromBody::ProcessKilled(libc::SIGKILL)),
        |fixture| fixture.deputy.exit_all(75, None),
        |fixture| {
            fixture.deputy.recall().unwrap();
            assert!(fixture.region.range().contains(&ptrace::robust_list(fixture.pid).unwrap().0));
            fixture.deputy.cancel_recall();
            fixture.send(FromBody::ProcessExit(0));
        },
    ];
    for end in ends {
        let mut fixture = Fixture::new();
        let (owner, address) = (fixture.image.pid.get(), fixture.image.threads[0].robust_list.0);
        let head = lock_both(&fixture.object, owner, address);
        fixture.send(FromBody::RobustList(RobustListHead { first: address, pending: 0, ..head }));
        assert_eq!(ptrace::robust_list(fixture.pid).unwrap().0, 0, "an unused list should cost nothing");
        fixture.send(FromBody::RobustList(head));
        assert_eq!(futex_words(&fixture), [u64::from(owner); 2]);
        end(&mut fixture);
        fixture.wait_for_exit();
        assert_eq!(futex_words(&fixture), [OWNER_DIED; 2]);
    }
}

pub(crate) fn forged_address() {
    let mut fixture = Fixture::new();
    let memory = open_memory(fixture.pid);
    let content = |address| {
        let mut bytes = [0; 24];
        memory.read_exact_at(&mut bytes, address).map(|()| bytes).ok()
    };
    let region = fixture.region;
    for address in [SHARED, SHARED - 8, PRIVATE, region.code_address(), region.scratch_address(), 8, u64::MAX]
    {
        let head = lock_both(&fixture.object, fixture.image.pid.get(), address);
        let watched = if address == SHARED - 8 { SHARED } else { address };
        let before = content(watched);
        fixture.send(FromBody::RobustList(head));
        assert_eq!(content(watched), before, "{address:x}");
    }
    fixture.kill();
    assert_eq!(fixture.word(LISTED), OWNER_DIED);
}
