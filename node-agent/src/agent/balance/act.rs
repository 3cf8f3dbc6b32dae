//! Connects the balancer to the rest of the agent, and executes the actions that it requests.

use cluster::membership::node_number;
use machine::exit::{ExitCode, Failure};
use policy::balance::NodeNumber;
use transport::{NodeId, ProcessId};
use tui::model::EventLevel;
use wardens::control::MoveReport;

use super::talk::{Room, Wish};
use super::{Action, Balancer, Context, News};
use crate::agent::access::Caller;
use crate::agent::log::About;
use crate::agent::protocol::{PeerRequest, PeerResponse};
use crate::agent::{Agent, Event, peers};
use crate::api::{MoveRequest, Target};

impl Agent {
    /// Calls `operation` with the balancer and a view of the agent's current state, then executes the queued actions.
    pub(in crate::agent) fn balance<T>(&mut self, ask: impl FnOnce(&mut Balancer, &Context<'_>) -> T) -> T {
        let context = Context {
            started: self.started,
            now: self.started.elapsed(),
            me: &self.node.me,
            peers: &self.peers,
            programs: &self.programs,
            moves: &self.moves,
            jobs: &self.jobs,
            agreed: &self.consensus.state(),
            sample: self.reporter.report.sample,
        };
        let answer = ask(&mut self.balancer, &context);
        for action in self.balancer.wanted() {
            self.balance_by(action);
        }
        answer
    }

    fn balance_by(&mut self, action: Action) {
        match action {
            Action::Send { to, bytes } => {
                let connections = self.peers.connections().filter(|(id, _)| to.contains(&node_number(*id)));
                connections.for_each(|(_, connection)| connection.send_datagram(bytes.clone()));
            }
            Action::Wish(wish) => self.tell_wish(wish),
            Action::AskForRoom { node, room } => self.ask_for_room(node, room),
            Action::Move { inquiry, decision } => {
                let reason = decision.told(|number| self.peers.name_of_number(number));
                let goes = self.move_by_load(inquiry.process(), decision.there.node, reason);
                let to = goes.then_some(decision.there.node);
                self.balance(|balancer, context| balancer.end_inquiry(*inquiry, to, context.now));
            }
            Action::Split { process, reason } => {
                self.move_by_load(process, node_number(self.node.me.id), reason);
            }
            Action::Note { pid, text } => {
                let name = &self.node.me.name;
                let about = pid.map_or_else(|| About::node(name), |pid| About::process(name, pid));
                self.note(EventLevel::Info, about, text);
            }
        }
    }

    fn tell_wish(&self, wish: Box<Wish>) {
        let process = wish.facts.process;
        let (connection, events) = (self.peers.connection(process.home), self.events.clone());
        tokio::spawn(async move {
            let answer = match connection {
                Ok(connection) => peers::ask(&connection, &PeerRequest::Wish(wish)).await,
                Err(refusal) => Err(refusal),
            };
            let to = match answer {
                Ok(PeerResponse::Decided(to)) => to,
                // This includes older agents, which do not know rebalance requests.
                _ => None,
            };
            // Sending fails only if the agent is shutting down.
            let _ = events.send(Event::Balance(News::Decided { process, to })).await;
        });
    }

    fn ask_for_room(&self, node: NodeId, room: Box<Room>) {
        let process = room.facts.process;
        let (connection, events) = (self.peers.connection(node), self.events.clone());
        tokio::spawn(async move {
            let answer = match connection {
                Ok(connection) => peers::ask(&connection, &PeerRequest::Room(room)).await,
                Err(refusal) => Err(refusal),
            };
            let answer = match answer {
                Ok(PeerResponse::Room(answer)) => Some(*answer),
                _ => None,
            };
            // Sending fails only if the agent is shutting down.
            let _ = events.send(Event::Balance(News::Room { process, answer })).await;
        });
    }

    /// Starts a load-balancing migration. Returns false if it is not allowed or not needed.
    fn move_by_load(&mut self, process: ProcessId, to: NodeNumber, reason: String) -> bool {
        let target = Target::Node(self.peers.name_of_number(to));
        let Some(pid) = self.programs.living(&process) else { return false };
        let request = MoveRequest { pid, to: target, dry_run: false, wait: false };
        match self.check_move(Caller { uid: 0, pid: None }, &request) {
            Ok(Some((program, order))) => {
                if to == node_number(self.node.me.id) {
                    self.balancer.sets_out(process, self.started.elapsed());
                }
                self.start_move(&program, order, false, None, Some(reason));
                true
            }
            Ok(None) => false,
            Err(failure) => {
                self.has_stayed(process, &failure, None);
                false
            }
        }
    }

    /// Handles the completed migration of a process of this home. If a user requested it, the process is pinned at the
    /// target.
    pub(in crate::agent) fn has_moved(
        &mut self,
        process: ProcessId,
        from: &str,
        report: &MoveReport,
        by_hand: bool,
    ) {
        self.balance(|balancer, context| balancer.has_moved(context, process, from, report, by_hand));
        if by_hand {
            self.programs.pin(&process, true);
        }
    }

    /// Handles a failed load-balancing migration of a process of this home.
    pub(in crate::agent) fn has_stayed(
        &mut self,
        process: ProcessId,
        failure: &Failure,
        refused_by: Option<NodeNumber>,
    ) {
        let is_held =
            refused_by.is_none() && matches!(failure.code, ExitCode::Refused | ExitCode::NotAllowed);
        if let Some(seen) = self.programs.care.seen(process.pid).filter(|_| is_held) {
            self.programs
                .inspector
                .note_refusal(seen.process.clone(), failure.why.first().cloned().unwrap_or_default());
        }
        self.balance(|balancer, context| balancer.has_stayed(process, failure, refused_by, context.now));
    }
}
