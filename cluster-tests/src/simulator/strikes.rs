//! Injects scheduled faults and user requests into a run, and checks the final state.

use std::hash::Hash;

use super::Mode;
use super::original::Original;
use super::plan::Fault;
use super::stage::Due;
use super::witness::Job;
use super::word::{Address, Word};
use super::world::World;

impl World {
    pub(super) fn strike(&mut self, fault: Fault) {
        (self.stage.now, 2u8).hash(&mut self.trace);
        match fault {
            Fault::Order { family, to } => {
                if let Some(family) = self.family(family) {
                    self.order(family, to);
                }
            }
            Fault::Kill { family } => {
                if let Some(family) = self.family(family) {
                    self.stage_word(Address::Home(family), Word::Kill);
                }
            }
            Fault::Submit => {
                if let Some(cluster) = &mut self.cluster {
                    cluster.submit(&mut self.stage);
                }
            }
            Fault::Cancel => {
                if let Some(cluster) = &mut self.cluster {
                    cluster.cancel(&mut self.stage);
                }
            }
            Fault::AgentDies(node) => self.agents[node].die(),
            Fault::AgentReturns(node) => self.agents[node].is_up = self.nodes[node].is_up,
            Fault::HomeWardenDies { family } => {
                let family = self.family(family).map(Address::Home);
                if let Some(family) = family.filter(|family| self.life(*family).is_some()) {
                    self.kill(family);
                }
            }
            Fault::GuestWardensDie(node) => self.guests_die(node),
            Fault::NodeDies(node) => self.node_dies(node),
            Fault::NodeReturns(node) => {
                self.nodes[node].is_up = true;
                self.agents[node].is_up = true;
            }
            Fault::Cut { from, to, is_cut } => self.stage.network.cut(from, to, is_cut),
            Fault::Heal => self.heal(),
            Fault::LastOrder => self.last_order(),
            Fault::Enough => self.check_last_orders(),
            Fault::Census => self.census(),
        }
    }

    /// Resolves a family number from the fault schedule. If families are tasks, it picks one that is currently running.
    fn family(&self, number: usize) -> Option<usize> {
        if self.cluster.is_none() {
            return Some(number);
        }
        let running = (0..self.homes.len()).filter(|family| self.stage.witness.job(*family) == Job::Runs);
        let running: Vec<usize> = running.collect();
        running.get(number % running.len().max(1)).copied()
    }

    fn stage_word(&mut self, to: Address, word: Word) {
        let now = self.stage.now;
        self.stage.put(now, Due::Deliver { from: to, to, word });
    }

    fn order(&mut self, family: usize, to: usize) {
        let home = &self.homes[family];
        let from = home.seat_node(&self.stage);
        if from != to && self.stage.witness.job(family) == Job::Runs {
            self.stage_word(Address::Agent(home.node), Word::Order { family, from, to });
        }
    }

    fn guests_die(&mut self, node: usize) {
        let there = self.guests.values().filter(|guest| guest.node == node && guest.end.is_none());
        for incarnation in there.map(|guest| guest.incarnation).collect::<Vec<_>>() {
            self.end_guest(incarnation);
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
            let was_over = home.original == Original::Ended;
            home.vanish();
            if !was_over {
                self.stage.witness.end(family, Job::Lost);
            }
        }
        self.nodes[node].is_up = false;
        if let Some(cluster) = &mut self.cluster {
            cluster.lose_power(node);
        }
    }

    fn heal(&mut self) {
        self.stage.points.close();
        self.stage.network.heal();
        self.nodes.iter_mut().for_each(|node| node.is_up = true);
        self.agents.iter_mut().for_each(|agent| agent.is_up = true);
    }

    fn last_order(&mut self) {
        for family in 0..self.homes.len() {
            let at = self.homes[family].seat_node(&self.stage);
            let to = (at + 1) % self.nodes.len();
            if self.stage.witness.job(family) == Job::Runs {
                self.last_orders[family] = Some(to);
                self.order(family, to);
            }
        }
    }

    /// Checks that the final migrations succeeded after healing, whatever happened to earlier ones.
    fn check_last_orders(&mut self) {
        for family in 0..self.homes.len() {
            let home = &self.homes[family];
            let (at, residence) = (home.seat_node(&self.stage), home.warden.residence());
            let wanted = self.last_orders[family].filter(|_| self.stage.witness.job(family) == Job::Runs);
            if wanted.is_some_and(|to| to != at || !residence.is_settled()) {
                let wrong = format!("the final move to n{wanted:?} left the family at n{at}: {residence:?}");
                self.stage.witness.complain(|| wrong);
            }
        }
        self.stage.witness.is_enough = true;
    }

    /// Ends the run. In liveness mode, checks that everything has finished.
    fn census(&mut self) {
        self.is_over = true;
        if self.mode == Mode::Safety {
            return;
        }
        for family in 0..self.homes.len() {
            if self.stage.witness.job(family) == Job::Runs {
                let wrong = format!("the job of family {family} never finished: {:?}", self.homes[family]);
                self.stage.witness.complain(|| wrong);
            }
        }
        if let Some(cluster) = &self.cluster {
            cluster.check(&mut self.stage);
        }
        if let Some(guest) = self.guests.values().find(|guest| guest.end.is_none()) {
            let wrong = format!("a guest warden is still running: {guest:?}");
            self.stage.witness.complain(|| wrong);
        }
        if let Some(agent) = self.agents.iter().find(|agent| !agent.is_idle()) {
            let wrong = format!("a move request never finished: {agent:?}");
            self.stage.witness.complain(|| wrong);
        }
    }
}
