//! The model of an adoption: two successive processes with the same PID each append one line.
//!
//! The control stream keeps its order, but a body's call can arrive at any time. Home may time out, either warden may
//! die, and the process may be killed at any moment. The gate is the one that the home warden uses.

use std::collections::VecDeque;

use handoff::adoption::AdoptionGate;

use crate::LIVENESS;
use crate::explore::{Model, explore};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    weakening: Option<Weakening>,
    gate: AdoptionGate,
    /// The index of the process that has the PID.
    generation: usize,
    process: Process,
    lines: [u8; GENERATIONS],
    last_id: u8,
    to_guest: VecDeque<ToGuest>,
    /// The guest's replies: the ID of an attempt, and whether its body runs.
    to_home: VecDeque<(u8, bool)>,
    /// The attempt whose body exists, and whether that has made its call.
    body: Option<(u8, bool)>,
    /// The attempts whose call is under way or deferred.
    calls: Vec<u8>,
    has_warden_died: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Process {
    #[default]
    Running,
    Frozen,
    Deputy,
    Gone,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ToGuest {
    NewProgram(u8),
    KillBody,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Weakening {
    PidIsAdoptedAgain,
    CallsAreNotDeferred,
    BodyIsNotKilled,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Adopt,
    GuestReceives { succeeds: bool },
    HomeReceives,
    TimeOut,
    BodyCalls,
    CallArrives(usize),
    AppendAtHome,
    Exit,
    ReusePid,
    WardenDies,
}

impl World {
    fn give_up_body(&mut self, process: Process) {
        if self.process != Process::Running && self.weakening != Some(Weakening::BodyIsNotKilled) {
            self.to_guest.push_back(ToGuest::KillBody);
        }
        self.process = process;
    }

    fn fail_adoption(&mut self) {
        self.gate.close();
        self.give_up_body(Process::Running);
    }
}

impl Model for World {
    type Step = Step;

    fn steps(&self) -> Vec<Step> {
        let is = |process| self.process == process;
        let executes_calls = !is(Process::Frozen) || self.weakening == Some(Weakening::CallsAreNotDeferred);
        let steps = [
            (Step::Adopt, is(Process::Running) && !self.has_warden_died && self.last_id < ATTEMPTS_MAX),
            (Step::GuestReceives { succeeds: true }, !self.to_guest.is_empty()),
            (Step::GuestReceives { succeeds: false }, !self.to_guest.is_empty()),
            (Step::HomeReceives, !self.to_home.is_empty()),
            (Step::TimeOut, is(Process::Frozen)),
            (Step::BodyCalls, matches!(self.body, Some((_, false)))),
            (Step::AppendAtHome, is(Process::Running)),
            (Step::Exit, !is(Process::Gone)),
            (Step::ReusePid, is(Process::Gone) && self.generation + 1 < GENERATIONS),
            (Step::WardenDies, !self.has_warden_died && !is(Process::Gone)),
        ];
        let calls = (0..self.calls.len()).map(|index| (Step::CallArrives(index), executes_calls));
        steps.into_iter().chain(calls).filter_map(|(step, is_enabled)| is_enabled.then_some(step)).collect()
    }

    fn apply(&self, step: Step) -> Result<World, String> {
        let mut next = self.clone();
        match step {
            Step::Adopt => {
                if next.gate.admit(PID) || self.weakening == Some(Weakening::PidIsAdoptedAgain) {
                    (next.process, next.last_id) = (Process::Frozen, self.last_id + 1);
                    next.to_guest.push_back(ToGuest::NewProgram(next.last_id));
                }
            }
            Step::GuestReceives { succeeds } => match next.to_guest.pop_front().unwrap() {
                ToGuest::NewProgram(id) => {
                    next.body = succeeds.then_some((id, false));
                    next.to_home.push_back((id, succeeds));
                }
                ToGuest::KillBody => next.body = None,
            },
            Step::HomeReceives => match next.to_home.pop_front().unwrap() {
                (id, _) if id != self.last_id || self.process != Process::Frozen => {}
                (_, true) => next.process = Process::Deputy,
                (_, false) => next.fail_adoption(),
            },
            Step::TimeOut => next.fail_adoption(),
            Step::BodyCalls => {
                let (id, _) = self.body.unwrap();
                next.body = Some((id, true));
                next.calls.push(id);
            }
            Step::CallArrives(index) => match (next.calls.remove(index), self.process) {
                (_, Process::Running | Process::Gone) => {}
                (id, _) if id != self.last_id => return Err("a call of an earlier body was executed".into()),
                _ => next.lines[self.generation] += 1,
            },
            Step::AppendAtHome => {
                next.lines[self.generation] += 1;
                next.process = Process::Gone;
            }
            Step::Exit => next.give_up_body(Process::Gone),
            Step::ReusePid => (next.generation, next.process) = (self.generation + 1, Process::Running),
            Step::WardenDies => {
                (next.to_guest, next.body, next.has_warden_died) = (VecDeque::new(), None, true);
                next.process = if self.process == Process::Deputy { Process::Gone } else { Process::Running };
            }
        }
        if next.lines.iter().any(|lines| *lines > 1) {
            return Err("a line was appended twice".into());
        }
        Ok(next)
    }

    fn is_final(&self) -> bool {
        self.process == Process::Gone && self.body.is_none() && self.to_guest.is_empty()
    }
}

fn violation(weakening: Option<Weakening>) -> Option<String> {
    explore(&World { weakening, ..World::default() }, LIVENESS).violation.map(|(violation, trace)| {
        println!("{weakening:?}: {trace:#?}");
        violation
    })
}

#[test]
fn an_adopted_process_acts_at_most_once_and_leaves_no_body() {
    assert_eq!(violation(None), None);
}

#[test]
fn each_rule_of_adoption_is_needed() {
    for (weakening, expected) in [
        (Weakening::PidIsAdoptedAgain, "a call of an earlier body was executed"),
        (Weakening::CallsAreNotDeferred, "a line was appended twice"),
        (Weakening::BodyIsNotKilled, "no final state is reachable"),
    ] {
        assert_eq!(violation(Some(weakening)).as_deref(), Some(expected));
    }
}

const PID: u32 = 7;
const GENERATIONS: usize = 2;
const ATTEMPTS_MAX: u8 = 3;
