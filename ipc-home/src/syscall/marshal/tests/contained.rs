use super::fuzz::{calls, memory, small};
use super::*;

const SLOT: std::ops::Range<u64> = SLOT_BASE..SLOT_BASE + SLOT_BYTES as u64;

fn is_contained(nr: u32, placed: &Placed) -> bool {
    Contained::check(nr, &mut placed.clone(), SLOT).is_some()
}

/// Also checks that redirecting any pointer out of the slot is detected.
#[test]
fn what_is_gathered_is_contained() {
    for (nr, args) in calls() {
        let nr = nr.parse().unwrap();
        let plan = gather(nr, &args, &small(&memory())).unwrap();
        let pointers: Vec<Place> = plan.request.fixups.iter().map(|fixup| fixup.place).collect();
        let placed = place(plan.request, &plan.image, SLOT_BASE, SLOT_BYTES).unwrap();
        assert!(is_contained(nr, &placed), "{}", crate::syscall::name(nr));
        for pointer in pointers {
            let mut bent = placed.clone();
            for elsewhere in [0x1000, SLOT.start - 1, SLOT.end + 1, u64::MAX] {
                match pointer {
                    Place::Arg(arg) => bent.args[usize::from(arg)] = elsewhere,
                    Place::Cell(cell) => {
                        bent.bytes[cell as usize..][..8].copy_from_slice(&elsewhere.to_le_bytes());
                    }
                }
                // Buffers that the kernel only reads may be anywhere, so nested pointers matter only for calls that
                // write.
                let reads = ["writev", "execve", "sendmsg", "sendmmsg", "pselect6"]
                    .contains(&crate::syscall::name(nr));
                let matters = matches!(pointer, Place::Arg(_)) || !reads;
                assert!(!matters || !is_contained(nr, &bent), "{} {pointer:?}", crate::syscall::name(nr));
            }
        }
    }
}

#[test]
fn the_kernel_is_not_told_of_more_room_than_there_is() {
    let plan = gather(0, &[3, BODY_BASE, 64, 0, 0, 0], &Body::new()).unwrap();
    let mut placed = place(plan.request, &plan.image, SLOT_BASE, SLOT_BYTES).unwrap();
    placed.args[2] = u64::from(SLOT_BYTES) + 1;
    assert!(!is_contained(0, &placed));
    placed.args[2] = u64::MAX;
    assert!(!is_contained(0, &placed));
}

#[test]
fn a_text_is_replaced_by_a_longer_one() {
    let body = Body::new();
    let path = body.put(0, b"a\0");
    let plan = gather(4, &[path, BODY_BASE + 64, 0, 0, 0, 0], &body).unwrap();
    let mut placed = place(plan.request, &plan.image, SLOT_BASE, SLOT_BYTES).unwrap();
    let output = placed.args[1];
    let mut call = Contained::check(4, &mut placed, SLOT).unwrap();
    assert_eq!(call.text(0), Some(&b"a"[..]));
    assert!(call.set_text(0, b"/a/longer/path"));
    assert_eq!(call.text(0), Some(&b"/a/longer/path"[..]));
    assert!(!call.set_text(0, &[b'x'; SLOT_BYTES as usize]));
    assert!(placed.args[0] >= output + 144, "the new string overlaps the output buffer");
}
