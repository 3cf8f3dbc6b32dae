use super::*;
use crate::support::Rng;

/// Operations on a register that holds one number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Register {
    Write(u8),
    /// Compare-and-swap: the expected value, the new value, and whether the swap succeeded.
    Replace(u8, u8, bool),
    Read(u8),
}

impl Action for Register {
    type State = u8;

    fn apply(&self, state: &u8) -> Option<u8> {
        match *self {
            Register::Write(value) => Some(value),
            Register::Replace(old, new, done) => {
                ((*state == old) == done).then_some(if done { new } else { *state })
            }
            Register::Read(value) => (*state == value).then_some(value),
        }
    }

    fn is_read_only(&self) -> bool {
        matches!(self, Register::Read(_) | Register::Replace(_, _, false))
    }
}

use Register::{Read, Replace, Write};

fn completed(server: u64, started: u64, end: u64, action: Register) -> Operation<Register> {
    Operation { action, started, end: Completion::At(end), server, is_local_read: false }
}

fn local_read(server: u64, started: u64, end: u64, value: u8) -> Operation<Register> {
    Operation { is_local_read: true, ..completed(server, started, end, Read(value)) }
}

fn without_reply(started: u64, end: Completion, action: Register) -> Operation<Register> {
    Operation { end, ..completed(9, started, 0, action) }
}

#[track_caller]
fn check(operations: &[Operation<Register>], is_valid: bool) {
    assert_eq!(
        check_linearizable(&0, operations).is_ok(),
        is_valid,
        "{:?}",
        check_linearizable(&0, operations)
    );
}

#[test]
fn a_completed_write_is_visible_to_later_reads() {
    check(&[], true);
    check(&[completed(1, 0, 1, Write(1)), completed(2, 2, 3, Read(1))], true);
    check(&[completed(1, 0, 1, Write(1)), completed(2, 2, 3, Read(0))], false);
    // During a write either value may be read, but not the old value after the new one.
    check(&[completed(1, 0, 9, Write(1)), completed(2, 1, 2, Read(0)), completed(3, 3, 4, Read(1))], true);
    check(&[completed(1, 0, 9, Write(1)), completed(2, 1, 2, Read(1)), completed(3, 3, 4, Read(0))], false);
    check(&[completed(1, 0, 9, Write(1)), completed(2, 1, 4, Read(1)), completed(3, 3, 5, Read(0))], true);
    check(&[completed(2, 0, 1, Read(7))], false);
}

#[test]
fn only_one_of_two_can_have_replaced_the_same_value() {
    let both =
        |first, second| [completed(1, 0, 5, Replace(0, 1, first)), completed(2, 0, 5, Replace(0, 2, second))];
    check(&both(true, false), true);
    check(&both(false, true), true);
    check(&both(true, true), false);
    check(&both(false, false), false);
}

/// A write that changes nothing now may be needed later in the order, where it does change the value.
#[test]
fn a_no_op_write_can_be_ordered_later() {
    let around = [completed(1, 0, 9, Write(0)), completed(2, 0, 9, Write(1)), completed(3, 10, 11, Read(0))];
    check(&around, true);
    check(&[&around[..], &[completed(3, 12, 13, Read(1))]].concat(), false);
}

#[test]
fn an_operation_without_a_reply_may_happen_late_or_never() {
    for end in [Completion::Indeterminate, Completion::UnknownTime] {
        let write = without_reply(2, end, Write(1));
        check(&[write.clone(), completed(1, 3, 4, Read(0)), completed(1, 50, 60, Read(1))], true);
        check(&[write.clone(), completed(1, 3, 4, Read(1)), completed(1, 50, 60, Read(0))], false);
        check(&[write.clone(), completed(1, 0, 1, Read(1))], false);
        check(&[write, completed(1, 3, 4, Read(0))], true);
    }
    // If the swap is known to have happened, a state that rules it out is a violation.
    let replaced = |end| [without_reply(2, end, Replace(0, 1, true)), completed(1, 0, 1, Write(5))];
    check(&replaced(Completion::Indeterminate), true);
    check(&replaced(Completion::UnknownTime), false);
}

#[test]
fn a_local_read_may_be_stale_but_never_goes_back() {
    let write = completed(1, 0, 1, Write(1));
    check(&[write.clone(), local_read(2, 5, 6, 0)], true);
    check(&[write.clone(), local_read(2, 5, 6, 0), local_read(2, 7, 8, 1), local_read(3, 9, 10, 0)], true);
    check(&[write.clone(), local_read(2, 5, 6, 1), local_read(2, 7, 8, 0)], false);
    // A write is visible to later local reads on the same server.
    check(&[write.clone(), local_read(1, 5, 6, 0)], false);
    // A write is not visible before it is requested.
    check(&[local_read(2, 0, 1, 1), completed(1, 2, 3, Write(1))], false);
    // Two servers must see writes in the same order.
    let writes = [completed(1, 0, 9, Write(1)), completed(2, 0, 9, Write(2))];
    let seen = |third: [u8; 2], fourth: [u8; 2]| {
        let reads_at =
            |server, [one, two]: [u8; 2]| [local_read(server, 20, 21, one), local_read(server, 22, 23, two)];
        [writes.to_vec(), reads_at(3, third).to_vec(), reads_at(4, fourth).to_vec()].concat()
    };
    check(&seen([1, 2], [1, 2]), true);
    check(&seen([1, 2], [2, 1]), false);
}

/// Histories from a correct register pass, and fail once an impossible read is added.
#[test]
fn long_histories_are_decided() {
    let mut rng = Rng::new();
    for _ in 0..10 {
        let (mut value, mut operations) = (0, Vec::new());
        for moment in (100..4100).step_by(10) {
            let new = u8::try_from(rng.below(200)).unwrap();
            let action = [Read(value), Write(new), Replace(value, new, true)][rng.below(3)];
            value = action.apply(&value).unwrap();
            let [before, after] = [rng.below(25), rng.below(25)].map(|time| u64::try_from(time).unwrap());
            let end = match moment % 1500 {
                0 => Completion::UnknownTime,
                10 => Completion::Indeterminate,
                _ => Completion::At(moment + after),
            };
            operations.push(Operation { end, ..completed(1, moment - before, 0, action) });
        }
        check(&operations, true);
        operations.push(completed(2, 10_000, 10_001, Read(201)));
        check(&operations, false);
    }
}
