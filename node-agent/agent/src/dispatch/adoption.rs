//! Executes the balancer's actions for adoption, and tells the other components about adopted processes.

use std::path::PathBuf;

use machine::mark::RunMark;
use protocol::api::{MoveRequest, Target};
use protocol::control::{AdoptionOutcome, FromWarden, Sharing, ToWarden};
use protocol::peer::{PeerRequest, PeerResponse};
use protocol::view::EventLevel;
use tokio::sync::mpsc;

use super::Agent;
use crate::access::Caller;
use crate::balance::adopt::AdoptionAction;
use crate::event::{Adoption, AdoptionMessage, Event};
use crate::log::EventSubject;
use crate::programs::managed::exec_lock;
use crate::warden_client::{self, WardenConnection, WardenError};

impl Agent {
    pub(super) fn on_adoption_message(&mut self, run: RunMark, message: AdoptionMessage) {
        if let AdoptionMessage::Adopted(Adoption { process, family, .. }) = &message {
            exec_lock::unlocked_process(process.pid)
                .iter()
                .for_each(|deputy| self.programs.families.add_deputy(deputy));
            self.programs.managed.count_adoption(process.pid);
            self.jobs.meter_migration(&self.programs, process.pid, Some(*family));
        }
        self.with_balancer(|balancer, context| balancer.on_adoption_message(context, run, message));
    }

    pub(super) fn execute_adoption_action(&mut self, run: RunMark, action: AdoptionAction) {
        let events = self.events.clone();
        match action {
            AdoptionAction::Linger { family, lingers } => {
                let socket = self.programs.supervisor.home_socket(family.pid, family.start_ticks);
                tokio::spawn(async move {
                    let is_accepted = warden_client::set_lingering(&socket, lingers).await;
                    if lingers {
                        Event::Adoption(run, AdoptionMessage::LingerReplied { family, is_accepted })
                            .send_to(&events)
                            .await;
                    }
                });
            }
            AdoptionAction::RequestSlots(guest, request) => {
                self.peers.ask(guest, PeerRequest::Slots(request), move |response| {
                    let grant = if let Some(PeerResponse::Slots(grant)) = response { grant } else { None };
                    Event::Adoption(run, AdoptionMessage::SlotsGranted(guest, grant))
                });
            }
            AdoptionAction::Adopt(adoption) => {
                let refusal = self.adoption_refusal(run, &adoption);
                let socket =
                    self.programs.supervisor.home_socket(adoption.family.pid, adoption.family.start_ticks);
                tokio::spawn(async move {
                    let outcome = match refusal {
                        Some(outcome) => outcome,
                        None => adopt(socket, run, &adoption, &events)
                            .await
                            .unwrap_or(AdoptionOutcome::FamilyClosed),
                    };
                    Event::Adoption(run, AdoptionMessage::Ended(adoption, outcome)).send_to(&events).await;
                });
            }
            AdoptionAction::LogTotal { family, guest, uid, count } => {
                let (pid, guest) = (family.pid, self.peers.name_of(guest));
                let text = format!("{pid}: its family at {guest} has adopted {count} of the run's processes");
                self.log_events([(
                    EventLevel::Info,
                    EventSubject::process(&self.node.me.name, pid).with_user(Some(uid)),
                    text,
                )]);
            }
        }
    }

    /// Asks the policy, and then makes the checks that precede any migration.
    fn adoption_refusal(&mut self, run: RunMark, adoption: &Adoption) -> Option<AdoptionOutcome> {
        let pid = adoption.process.pid;
        if !self.with_balancer(|balancer, context| balancer.survey(context).may_adopt(&adoption.family)) {
            return Some(AdoptionOutcome::FamilyClosed);
        }
        if self.programs.managed.get(pid).is_none() {
            self.programs.manage_marked_process(pid);
        }
        let request = MoveRequest {
            pid,
            to: Target::Node(self.peers.name_of(adoption.guest)),
            dry_run: false,
            wait: false,
        };
        let is_allowed = self.with_balancer(|balancer, context| {
            balancer.survey(context).may_be_adopted(&adoption.process, run)
        }) && !exec_lock::may_be_held(pid)
            && matches!(self.check_move(Caller::ROOT, &request, Sharing::Together), Ok(Some((_, order))) if order.from == order.home);
        (!is_allowed).then_some(AdoptionOutcome::Refused)
    }
}

/// Asks the home warden to adopt a process, and waits until that has ended at the guest.
async fn adopt(
    socket: PathBuf,
    run: RunMark,
    adoption: &Adoption,
    events: &mpsc::Sender<Event>,
) -> Result<AdoptionOutcome, WardenError> {
    let mut warden = WardenConnection::connect(&socket).await.map_err(WardenError::Connect)?;
    warden.send(&ToWarden::Adopt { process: adoption.process, epoch: adoption.epoch }).await?;
    loop {
        match warden.recv().await? {
            FromWarden::Adopted => {
                Event::Adoption(run, AdoptionMessage::Adopted(adoption.clone())).send_to(events).await
            }
            FromWarden::AdoptionEnded(outcome) => return Ok(outcome),
            _ => return Err(WardenError::UnexpectedReply),
        }
    }
}
