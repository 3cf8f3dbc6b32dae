//! Injects scheduled faults and user requests into a run, and checks the final state.

use std::hash::Hash;

use super::Mode;
use super::checker::JobState;
use super::context::SimEvent;
use super::messages::{Address, SimMessage};
use super::original::OriginalProcess;
use super::plan::Fault;
use super::world::World;

impl World {
    pub(super) fn inject_fault(&mut self, fault: Fault) {
        (self.ctx.now, 2u8).hash(&mut self.trace);
        match fault {
            Fault::MoveRequest { family, to } => {
                if let Some(family) = self.resolve_family(family) {
                    self.request_move(family, to);
                }
            }
            Fault::Kill { family } => {
                if let Some(family) = self.resolve_family(family) {
                    self.inject_message(Address::Home(family), SimMessage::Kill);
                }
            }
            Fault::Submit => {
                if let Some(cluster) = &mut self.cluster {
                    cluster.submit(&mut self.ctx);
                }
            }
            Fault::Cancel => {
                if let Some(cluster) = &mut self.cluster {
                    cluster.cancel(&mut self.ctx);
                }
            }
            Fault::AgentDies(node) => self.agents[node].die(),
            Fault::AgentRestarts(node) => self.agents[node].is_up = self.nodes[node].is_up,
            Fault::HomeWardenDies { family } => {
                let family = self.resolve_family(family).map(Address::Home);
                if let Some(family) = family.filter(|family| self.generation(*family).is_some()) {
                    self.kill(family);
                }
            }
            Fault::GuestWardensDie(node) => self.guests_die(node),
            Fault::NodeDies(node) => self.node_dies(node),
            Fault::NodeRestarts(node) => {
                self.nodes[node].is_up = true;
                self.agents[node].is_up = true;
            }
            Fault::Cut { from, to, is_cut } => self.ctx.network.cut(from, to, is_cut),
            Fault::Heal => self.heal(),
            Fault::FinalMove => self.request_final_moves(),
            Fault::StopPrograms => self.check_final_moves(),
            Fault::FinalCheck => self.final_check(),
        }
    }

    /// Resolves a family number from the fault schedule. If families are tasks, it picks one that is currently running.
    fn resolve_family(&self, number: usize) -> Option<usize> {
        if self.cluster.is_none() {
            return Some(number);
        }
        let running =
            (0..self.homes.len()).filter(|family| self.ctx.checker.job_state(*family) == JobState::Running);
        let running: Vec<usize> = running.collect();
        running.get(number % running.len().max(1)).copied()
    }

    fn inject_message(&mut self, to: Address, msg: SimMessage) {
        let now = self.ctx.now;
        self.ctx.schedule(now, SimEvent::Deliver { from: to, to, msg });
    }

    fn request_move(&mut self, family: usize, to: usize) {
        let home = &self.homes[family];
        let from = home.current_node(&self.ctx);
        if from != to && self.ctx.checker.job_state(family) == JobState::Running {
            self.inject_message(Address::Agent(home.node), SimMessage::MoveRequest { family, from, to });
        }
    }

    fn guests_die(&mut self, node: usize) {
        let on_node = self.guests.values().filter(|guest| guest.node == node && guest.exit.is_none());
        for incarnation in on_node.map(|guest| guest.incarnation).collect::<Vec<_>>() {
            self.kill_guest(incarnation);
        }
    }

    fn node_dies(&mut self, node: usize) {
        self.guests_die(node);
        self.agents[node].die();
        for family in 0..self.homes.len() {
            let home = &mut self.homes[family];
            if home.node != node {
                continue;
            }
            let had_exited = home.original == OriginalProcess::Exited;
            home.on_node_death();
            if !had_exited {
                self.ctx.checker.record_end(family, JobState::Lost);
            }
        }
        self.nodes[node].is_up = false;
        if let Some(cluster) = &mut self.cluster {
            cluster.lose_power(node);
        }
    }

    fn heal(&mut self) {
        self.ctx.points.disable_all();
        self.ctx.network.heal();
        self.nodes.iter_mut().for_each(|node| node.is_up = true);
        self.agents.iter_mut().for_each(|agent| agent.is_up = true);
    }

    fn request_final_moves(&mut self) {
        for family in 0..self.homes.len() {
            let at = self.homes[family].current_node(&self.ctx);
            let to = (at + 1) % self.nodes.len();
            if self.ctx.checker.job_state(family) == JobState::Running {
                self.final_move_targets[family] = Some(to);
                self.request_move(family, to);
            }
        }
    }

    /// Checks that the final migrations succeeded after healing, whatever happened to earlier ones.
    fn check_final_moves(&mut self) {
        for family in 0..self.homes.len() {
            let home = &self.homes[family];
            let (at, placement) = (home.current_node(&self.ctx), home.warden.placement());
            let target = self.final_move_targets[family]
                .filter(|_| self.ctx.checker.job_state(family) == JobState::Running);
            if target.is_some_and(|to| to != at || !placement.is_settled()) {
                let violation =
                    format!("the final move to n{target:?} left the family at n{at}: {placement:?}");
                self.ctx.checker.report_violation(|| violation);
            }
        }
        self.ctx.checker.is_stopping = true;
    }

    /// Ends the run. In liveness mode, checks that everything has finished.
    fn final_check(&mut self) {
        self.is_over = true;
        if self.mode == Mode::Safety {
            return;
        }
        for family in 0..self.homes.len() {
            if self.ctx.checker.job_state(family) == JobState::Running {
                let violation =
                    format!("the job of family {family} never finished: {:?}", self.homes[family]);
                self.ctx.checker.report_violation(|| violation);
            }
        }
        if let Some(cluster) = &self.cluster {
            cluster.check(&mut self.ctx);
        }
        if let Some(guest) = self.guests.values().find(|guest| guest.exit.is_none()) {
            let violation = format!("a guest warden is still running: {guest:?}");
            self.ctx.checker.report_violation(|| violation);
        }
        if let Some(agent) = self.agents.iter().find(|agent| !agent.is_idle()) {
            let violation = format!("a move request never finished: {agent:?}");
            self.ctx.checker.report_violation(|| violation);
        }
    }
}
