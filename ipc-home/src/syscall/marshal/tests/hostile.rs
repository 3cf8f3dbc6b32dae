use machine::remote_addr::RemoteAddr;
use proptest::prelude::*;

use super::*;
use crate::syscall::classify::classify;
use crate::syscall::table::NR_END;

fn request(outputs: Vec<OutputBuf>, fixups: Vec<Fixup>) -> Request {
    Request { nr: 0, args: [0; 6], fixups, slot_bytes: 4096, outputs, restart_buffer: None }
}

fn output(offset: u32, capacity: u32) -> OutputBuf {
    OutputBuf { offset, capacity, length: OutputLength::Whole, sent_when: OutputCondition::Always }
}

fn refusal(request: Request) -> BadCallRequest {
    relocate(request, &[0; 64], RemoteAddr::new(SLOT_BASE), SLOT_BYTES).unwrap_err()
}

#[test]
fn calls_that_stay_at_the_guest_are_not_executed_at_home() {
    for (nr, first_arg) in
        [(101, 0), (317, 0), (9, 0), (56, 0), (202, 0), (157, 22), (500, 0), (321, 0), (15, 0)]
    {
        let refused = Request { nr, args: [first_arg, 0, 0, 0, 0, 0], ..request(vec![], vec![]) };
        assert_eq!(refusal(refused), BadCallRequest::NotForwarded(nr));
    }
}

#[test]
fn pointers_stay_in_the_slot() {
    let fixup = |place, points_to| request(vec![], vec![Fixup { place, points_to }]);
    assert!(
        relocate(fixup(PointerSite::InputOffset(56), 4096), &[0; 64], RemoteAddr::new(SLOT_BASE), SLOT_BYTES)
            .is_ok()
    );
    let outside = BadCallRequest::FixupOutsideSlot(0);
    for place in [
        PointerSite::InputOffset(57),
        PointerSite::InputOffset(u32::MAX),
        PointerSite::Arg(6),
        PointerSite::Arg(255),
    ] {
        assert_eq!(refusal(fixup(place, 0)), outside);
    }
    assert_eq!(refusal(fixup(PointerSite::Arg(0), 4097)), outside);
}

#[test]
fn outputs_stay_in_the_slot_and_within_its_size() {
    let outside = |index| BadCallRequest::OutputOutsideSlot(index);
    assert_eq!(refusal(request(vec![output(4000, 97)], vec![])), outside(0));
    assert_eq!(refusal(request(vec![output(u32::MAX, 2)], vec![])), outside(0));
    assert_eq!(refusal(request(vec![output(0, 4096), output(0, 1)], vec![])), outside(1));
    let cell = OutputBuf { length: OutputLength::LengthField { offset: 4093 }, ..output(0, 8) };
    assert_eq!(refusal(request(vec![cell], vec![])), outside(0));
}

#[test]
fn sizes_are_bounded() {
    let large = Request { slot_bytes: SLOT_BYTES + 1, ..request(vec![], vec![]) };
    assert!(matches!(refusal(large), BadCallRequest::SlotTooSmall { .. }));
    let small = Request { slot_bytes: 63, ..request(vec![], vec![]) };
    assert_eq!(refusal(small), BadCallRequest::InputTooLong { len: 64, declared: 63 });
    let many = request(vec![output(0, 0); 8193], vec![]);
    assert_eq!(refusal(many), BadCallRequest::TooManyEntries(8193));
}

#[test]
fn replies_are_bounded_by_the_buffer_size() {
    let body = Body::new();
    let scatter = gather(0, &[0, BODY_BASE, 8, 0, 0, 0], &body).unwrap().scatter;
    let apply = |reply: &[u8]| scatter.write_outputs(8, reply, &body);
    assert_eq!(apply(&[]), Err(BadReply::Truncated(0)));
    assert_eq!(apply(&[8, 0, 0, 0, 1]), Err(BadReply::Truncated(0)));
    let long = [[9, 0, 0, 0].as_slice(), &[1; 9]].concat();
    assert_eq!(apply(&long), Err(BadReply::TooLong { output: 0, len: 9, capacity: 8 }));
    assert_eq!(apply(&[1, 0, 0, 0, 1, 1]), Err(BadReply::TrailingBytes(1)));
    assert_eq!(apply(&[1, 0, 0, 0, 1]), Ok(8));
}

/// Generates an argument: usually a pointer into the body or a small number, sometimes garbage.
fn argument() -> impl Strategy<Value = u64> {
    prop_oneof![
        4 => (0..BODY_BYTES as u64).prop_map(|offset| BODY_BASE + offset),
        4 => 0..300u64,
        1 => Just(u64::MAX),
        1 => Just(1 << 31),
        1 => any::<u64>(),
    ]
}

/// Generates memory words that form plausible iovecs, headers and length fields.
fn content() -> impl Strategy<Value = Vec<u64>> {
    proptest::collection::vec(argument(), 64)
}

fn place_of_fixup() -> impl Strategy<Value = PointerSite> {
    prop_oneof![
        any::<u8>().prop_map(PointerSite::Arg),
        (0..5000u32).prop_map(PointerSite::InputOffset),
        any::<u32>().prop_map(PointerSite::InputOffset)
    ]
}

fn number() -> impl Strategy<Value = u32> {
    prop_oneof![0..5000u32, any::<u32>()]
}

fn any_output() -> impl Strategy<Value = OutputBuf> {
    let filled = prop_oneof![
        Just(OutputLength::Whole),
        (number(), number()).prop_map(|(unit, plus)| OutputLength::FromResult { unit, plus }),
        number().prop_map(|offset| OutputLength::LengthField { offset }),
    ];
    let when = prop_oneof![
        Just(OutputCondition::Success),
        Just(OutputCondition::Interrupted),
        Just(OutputCondition::Always),
        any::<u32>().prop_map(OutputCondition::ResultAbove)
    ];
    (number(), number(), filled, when).prop_map(|(offset, capacity, filled, when)| OutputBuf {
        offset,
        capacity,
        length: filled,
        sent_when: when,
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(3000) })]

    /// For any arguments, home accepts the gathered request and the outputs fit in the program's buffers.
    #[test]
    fn every_gathered_call_round_trips(
        nr in 0..NR_END,
        args in proptest::array::uniform6(argument()),
        content in content(),
        from in prop_oneof![3 => Just(0u64), 1 => argument()],
        result in prop_oneof![Just(0i64), 1..1000i64, Just(-4), Just(-516), any::<i64>()],
        noise in any::<u8>(),
    ) {
        let body = Body::new();
        for (i, arg) in args.iter().enumerate() {
            if let Ok(range) = Body::range(RemoteAddr::new(*arg), 512) {
                body.put(range.start, &words(&content[i..])[..400]);
            }
        }
        if let Ok(plan) = gather_classified(classify(nr, &args), nr, &args, from, &body) {
            prop_assert!(plan.input.len() <= plan.request.slot_bytes as usize);
            run(plan, &body, |_, slot| {
                slot.bytes.fill(noise);
                result
            });
        }
    }

    /// For any request from a guest, home accesses only the slot and produces a bounded reply.
    #[test]
    fn no_request_leaves_the_slot(
        nr in prop_oneof![Just(0u32), 0..480u32],
        slot_bytes in number(),
        fixups in proptest::collection::vec((place_of_fixup(), number()), 0..4),
        outputs in proptest::collection::vec(any_output(), 0..4),
        image_len in 0..6000usize,
        result in any::<i64>(),
    ) {
        let fixups = fixups.into_iter().map(|(place, points_to)| Fixup { place, points_to }).collect();
        let request = Request { nr, args: [1; 6], fixups, slot_bytes, outputs, restart_buffer: None };
        if let Ok(placed) = relocate(request, &vec![0; image_len], RemoteAddr::new(SLOT_BASE), 4096) {
            prop_assert!(placed.input.len() <= 4096);
            let reply = placed.collect_outputs(result, |offset, buf: &mut [u8]| {
                let end = offset as usize + buf.len();
                if end <= 4096 { buf.fill(0xff); Ok(()) } else { Err(end) }
            });
            prop_assert!(reply.expect("collect must stay inside the slot").len() <= 4096 + 4 * 4);
        }
    }
}
