use machine::remote_addr::RemoteAddr;

use super::fuzz::{calls, fuzz_memory, memory};
use super::*;

const SLOT: std::ops::Range<RemoteAddr> =
    RemoteAddr::new(SLOT_BASE)..RemoteAddr::new(SLOT_BASE + SLOT_BYTES as u64);

fn is_contained(nr: u32, placed: &RelocatedCall) -> bool {
    BoundsCheckedCall::check(nr, &mut placed.clone(), SLOT).is_some()
}

/// Also checks that redirecting any pointer out of the slot is detected.
#[test]
fn gathered_calls_stay_inside_the_slot() {
    for (nr, args) in calls() {
        let nr = nr.parse().unwrap();
        let plan = gather(nr, &args, &fuzz_memory(&memory())).unwrap();
        let pointers: Vec<PointerSite> = plan.request.fixups.iter().map(|fixup| fixup.place).collect();
        let placed = relocate(plan.request, &plan.input, RemoteAddr::new(SLOT_BASE), SLOT_BYTES).unwrap();
        assert!(is_contained(nr, &placed), "{}", crate::syscall::name(nr));
        for pointer in pointers {
            let mut tampered = placed.clone();
            for elsewhere in [0x1000, SLOT.start.get() - 1, SLOT.end.get() + 1, u64::MAX] {
                match pointer {
                    PointerSite::Arg(arg) => tampered.args[usize::from(arg)] = elsewhere,
                    PointerSite::InputOffset(cell) => {
                        tampered.input[cell as usize..][..8].copy_from_slice(&elsewhere.to_le_bytes());
                    }
                }
                // Buffers that the kernel only reads may be anywhere, so nested pointers matter only for calls that
                // write.
                let reads = ["writev", "execve", "sendmsg", "sendmmsg", "pselect6"]
                    .contains(&crate::syscall::name(nr));
                let matters = matches!(pointer, PointerSite::Arg(_)) || !reads;
                assert!(!matters || !is_contained(nr, &tampered), "{} {pointer:?}", crate::syscall::name(nr));
            }
        }
    }
}

#[test]
fn length_larger_than_the_slot_is_rejected() {
    let plan = gather(0, &[3, BODY_BASE, 64, 0, 0, 0], &Body::new()).unwrap();
    let mut placed = relocate(plan.request, &plan.input, RemoteAddr::new(SLOT_BASE), SLOT_BYTES).unwrap();
    placed.args[2] = u64::from(SLOT_BYTES) + 1;
    assert!(!is_contained(0, &placed));
    placed.args[2] = u64::MAX;
    assert!(!is_contained(0, &placed));
}

#[test]
fn string_argument_can_be_replaced_by_a_longer_one() {
    let body = Body::new();
    let path = body.put(0, b"a\0");
    let plan = gather(4, &[path, BODY_BASE + 64, 0, 0, 0, 0], &body).unwrap();
    let mut placed = relocate(plan.request, &plan.input, RemoteAddr::new(SLOT_BASE), SLOT_BYTES).unwrap();
    let output = placed.args[1];
    let mut call = BoundsCheckedCall::check(4, &mut placed, SLOT).unwrap();
    assert_eq!(call.string_arg(0), Some(&b"a"[..]));
    assert!(call.set_string_arg(0, b"/a/longer/path"));
    assert_eq!(call.string_arg(0), Some(&b"/a/longer/path"[..]));
    assert!(!call.set_string_arg(0, &[b'x'; SLOT_BYTES as usize]));
    assert!(placed.args[0] >= output + 144, "the new string overlaps the output buffer");
}
