use super::*;
use crate::support::Chance;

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

    fn only_reads(&self) -> bool {
        matches!(self, Register::Read(_) | Register::Replace(_, _, false))
    }
}

use Register::{Read, Replace, Write};

fn at(server: u64, begun: u64, end: u64, action: Register) -> Operation<Register> {
    Operation { action, begun, end: End::At(end), server, is_look: false }
}

fn look(server: u64, begun: u64, end: u64, value: u8) -> Operation<Register> {
    Operation { is_look: true, ..at(server, begun, end, Read(value)) }
}

fn unknown(begun: u64, end: End, action: Register) -> Operation<Register> {
    Operation { end, ..at(9, begun, 0, action) }
}

#[track_caller]
fn check(operations: &[Operation<Register>], can_be: bool) {
    assert_eq!(explain(&0, operations).is_ok(), can_be, "{:?}", explain(&0, operations));
}

#[test]
fn what_is_answered_holds_for_whoever_asks_later() {
    check(&[], true);
    check(&[at(1, 0, 1, Write(1)), at(2, 2, 3, Read(1))], true);
    check(&[at(1, 0, 1, Write(1)), at(2, 2, 3, Read(0))], false);
    // During a write either value may be read, but not the old value after the new one.
    check(&[at(1, 0, 9, Write(1)), at(2, 1, 2, Read(0)), at(3, 3, 4, Read(1))], true);
    check(&[at(1, 0, 9, Write(1)), at(2, 1, 2, Read(1)), at(3, 3, 4, Read(0))], false);
    check(&[at(1, 0, 9, Write(1)), at(2, 1, 4, Read(1)), at(3, 3, 5, Read(0))], true);
    check(&[at(2, 0, 1, Read(7))], false);
}

#[test]
fn only_one_of_two_can_have_replaced_the_same_value() {
    let both = |first, second| [at(1, 0, 5, Replace(0, 1, first)), at(2, 0, 5, Replace(0, 2, second))];
    check(&both(true, false), true);
    check(&both(false, true), true);
    check(&both(true, true), false);
    check(&both(false, false), false);
}

/// A write that changes nothing now may be needed later in the order, where it does change the value.
#[test]
fn a_write_is_not_spent_where_it_changes_nothing() {
    let around = [at(1, 0, 9, Write(0)), at(2, 0, 9, Write(1)), at(3, 10, 11, Read(0))];
    check(&around, true);
    check(&[&around[..], &[at(3, 12, 13, Read(1))]].concat(), false);
}

#[test]
fn what_nobody_knows_the_end_of_may_happen_late_or_never() {
    for end in [End::Perhaps, End::Sometime] {
        let write = unknown(2, end, Write(1));
        check(&[write.clone(), at(1, 3, 4, Read(0)), at(1, 50, 60, Read(1))], true);
        check(&[write.clone(), at(1, 3, 4, Read(1)), at(1, 50, 60, Read(0))], false);
        check(&[write.clone(), at(1, 0, 1, Read(1))], false);
        check(&[write, at(1, 3, 4, Read(0))], true);
    }
    // If the swap is known to have happened, a state that rules it out is a violation.
    let replaced = |end| [unknown(2, end, Replace(0, 1, true)), at(1, 0, 1, Write(5))];
    check(&replaced(End::Perhaps), true);
    check(&replaced(End::Sometime), false);
}

#[test]
fn a_look_may_be_old_and_never_goes_back() {
    let write = at(1, 0, 1, Write(1));
    check(&[write.clone(), look(2, 5, 6, 0)], true);
    check(&[write.clone(), look(2, 5, 6, 0), look(2, 7, 8, 1), look(3, 9, 10, 0)], true);
    check(&[write.clone(), look(2, 5, 6, 1), look(2, 7, 8, 0)], false);
    // A write is visible to later local reads on the same server.
    check(&[write.clone(), look(1, 5, 6, 0)], false);
    // A write is not visible before it is requested.
    check(&[look(2, 0, 1, 1), at(1, 2, 3, Write(1))], false);
    // Two servers must see writes in the same order.
    let writes = [at(1, 0, 9, Write(1)), at(2, 0, 9, Write(2))];
    let seen = |third: [u8; 2], fourth: [u8; 2]| {
        let there = |server, [one, two]: [u8; 2]| [look(server, 20, 21, one), look(server, 22, 23, two)];
        [writes.to_vec(), there(3, third).to_vec(), there(4, fourth).to_vec()].concat()
    };
    check(&seen([1, 2], [1, 2]), true);
    check(&seen([1, 2], [2, 1]), false);
}

/// Histories from a correct register pass, and fail once an impossible read is added.
#[test]
fn long_histories_are_decided() {
    let mut chance = Chance::new();
    for _ in 0..10 {
        let (mut value, mut operations) = (0, Vec::new());
        for moment in (100..4100).step_by(10) {
            let new = u8::try_from(chance.below(200)).unwrap();
            let action = [Read(value), Write(new), Replace(value, new, true)][chance.below(3)];
            value = action.apply(&value).unwrap();
            let [before, after] =
                [chance.below(25), chance.below(25)].map(|time| u64::try_from(time).unwrap());
            let end = match moment % 1500 {
                0 => End::Sometime,
                10 => End::Perhaps,
                _ => End::At(moment + after),
            };
            operations.push(Operation { end, ..at(1, moment - before, 0, action) });
        }
        check(&operations, true);
        operations.push(at(2, 10_000, 10_001, Read(201)));
        check(&operations, false);
    }
}
