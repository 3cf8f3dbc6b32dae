//! Pauses a migration at a named failpoint, so that an agent or warden can be killed at exactly that step.

use cluster_tests::lab::{Lab, LabNode, Program, User, homing, is_suspended, kill, resume};
use cluster_tests::support::{WAIT_TIMEOUT, location_and_state, migrate, restart_agents, wait_for};

use super::fixture::Ledger;

/// The process to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Victim {
    /// The agent of this node.
    Agent(usize),
    HomeWarden,
    /// The newest guest warden of this node.
    GuestWarden(usize),
}

/// Where the program is expected to be after the kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// At the target: no process that the migration needs has died.
    Moved,
    /// At the source.
    Stays,
    /// At the target, but the `move` command may get no result.
    Finishes,
}

/// A migration, the process to kill during it, and the expected outcome.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KillCase {
    pub(crate) from: &'static str,
    pub(crate) to: &'static str,
    /// A failpoint of the home warden, as named in `HOMING_FAIL`.
    pub(crate) failpoint: &'static str,
    pub(crate) victim: Victim,
    pub(crate) outcome: Outcome,
}

impl KillCase {
    /// Creates a case for a migration from `n2` to `n3`.
    pub(crate) fn between_guests(failpoint: &'static str, victim: Victim, outcome: Outcome) -> KillCase {
        KillCase { from: "n2", to: "n3", failpoint, victim, outcome }
    }

    /// Creates a case for a migration from home to `n2`.
    pub(crate) fn leaving_home(failpoint: &'static str, victim: Victim, outcome: Outcome) -> KillCase {
        KillCase { from: "home", to: "n2", failpoint, victim, outcome }
    }

    /// Migrates the ledger, kills the victim at the failpoint, and checks the outcome and that the ledger continues.
    pub(crate) fn run(&self, lab: &Lab, ledger: &Ledger<'_>) {
        let home = lab.node(1);
        ledger.bring_home();
        // The home warden inherits its agent's environment. If the family must first move to n2, the warden passes the
        // failpoint once before.
        let occurrence = if self.from == "home" { 1 } else { 2 };
        restart_agents(
            lab,
            1..=1,
            &[],
            &[("HOMING_FAIL", &format!("home.{}:stop {occurrence}", self.failpoint))],
        );
        if self.from != "home" {
            migrate(lab, ledger.pid(), self.from);
        }
        let earlier: Vec<u32> = lab.nodes().iter().flat_map(LabNode::guest_wardens).collect();
        let move_command =
            Program::new(homing().unwrap()).args(&["move", &ledger.pid().to_string(), self.to]);
        let move_command = home.exec(&move_command.user(User::Root)).unwrap();
        let stopped = || home.home_wardens().into_iter().find(|warden| is_suspended(*warden));
        wait_for("the home warden to stop at the failpoint", || stopped().is_some());
        let warden = stopped().unwrap();
        let victim = match self.victim {
            Victim::Agent(number) => lab.node(number).agent_pid(),
            Victim::HomeWarden => Some(warden),
            Victim::GuestWarden(number) => {
                lab.node(number).guest_wardens().into_iter().filter(|pid| !earlier.contains(pid)).max()
            }
        };
        kill(victim.unwrap_or_else(|| panic!("{self:?}: the victim process does not exist")));
        resume(warden);
        let finished = move_command.finish(WAIT_TIMEOUT).unwrap();
        if let Victim::Agent(number) = self.victim {
            wait_for("the agent to exit", || lab.node(number).agent_pid().is_none());
            lab.node(number).start_agent().unwrap();
        }
        // Clear the failpoint for later wardens.
        if self.victim != Victim::Agent(1) {
            restart_agents(lab, 1..=1, &[], &[]);
        }
        lab.wait_for_members().unwrap();
        let [from, to] = [self.from, self.to].map(|name| if name == "home" { "n1" } else { name });
        let mut location = String::new();
        wait_for("the program to settle at one node", || {
            let expected = if home.home_wardens().is_empty() { "home" } else { "away" };
            let found = location_and_state(lab, ledger.pid()).filter(|(_, state)| state == expected);
            found.map(|(node, _)| location = node).is_some()
        });
        let stderr = String::from_utf8_lossy(&finished.stderr).into_owned();
        println!("{self:?}: exit code {}, program at {location}: {}", finished.code, stderr.trim());
        match self.outcome {
            Outcome::Moved => assert_eq!((location.as_str(), finished.code), (to, 0), "{stderr}"),
            Outcome::Stays => assert!(
                location == from && finished.code != 0,
                "the move should have failed, and the program is at {location}: {stderr}"
            ),
            Outcome::Finishes => wait_for("the migration to finish without its agent", || {
                location_and_state(lab, ledger.pid()).is_some_and(|(at, _)| at == to)
            }),
        }
        ledger.wait_for_progress();
    }
}
