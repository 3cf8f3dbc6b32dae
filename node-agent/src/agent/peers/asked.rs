//! Handles requests from other agents.

use std::sync::Arc;
use std::time::Instant;

use machine::proc;
use migration::arrive::groups;
use tokio::sync::oneshot;
use transport::NodeId;
use wardens::control::Offer;

use crate::agent::Agent;
use crate::agent::conversation::{place, wardens_ip};
use crate::agent::jobs::Wanted;
use crate::agent::protocol::{BodySample, PeerRequest, PeerResponse};
use crate::api::Reason;
use crate::mover::Refusal;
use crate::mover::place::{Capacity, check};
use machine::proc::unix_ms;

impl Agent {
    pub(in crate::agent) fn on_peer_asked(
        &mut self,
        id: NodeId,
        request: PeerRequest,
        reply: oneshot::Sender<PeerResponse>,
    ) {
        let response = match request {
            PeerRequest::Hello(hello) => {
                let answer = self.hello();
                self.on_hello(id, hello);
                PeerResponse::Hello(answer)
            }
            PeerRequest::Echo { mark } => {
                PeerResponse::Echo(self.peers.echo(&self.programs.nursery, id, mark))
            }
            PeerRequest::Facts => PeerResponse::Facts(self.own_facts()),
            PeerRequest::Report(report) => {
                self.log.merge(id, report.incarnation, &report.events);
                self.peers.entry(id).heard(report.bounded(), unix_ms());
                PeerResponse::Noted
            }
            PeerRequest::Details(details) => {
                self.on_details(id, *details);
                PeerResponse::Noted
            }
            PeerRequest::EndLeftovers { job, index, by } => {
                let ended = self.jobs.end_leftovers_for(id, job, index, by);
                tokio::spawn(async move { reply.send(PeerResponse::LeftoversEnded(ended.await)) });
                return;
            }
            PeerRequest::Ports(listing) => {
                if let Some(ports) = &self.ports {
                    ports.registrar.hear(id, listing);
                }
                PeerResponse::Noted
            }
            PeerRequest::Ends => {
                let ends = self.held_ends();
                tokio::spawn(async move { reply.send(PeerResponse::Ends(ends.await)) });
                return;
            }
            PeerRequest::LentEnds => {
                let inodes = self.lent_ends();
                tokio::spawn(async move { reply.send(PeerResponse::LentEnds(inodes.await)) });
                return;
            }
            PeerRequest::WardenGone { process, key } => {
                self.on_peer_warden_gone(id, process, key);
                PeerResponse::Noted
            }
            PeerRequest::Certify { request_der } => {
                PeerResponse::Certified(self.credentials.admitter.renew(id, &request_der))
            }
            PeerRequest::Check(offer) => PeerResponse::Refused(self.check_offer(id, &offer)),
            PeerRequest::Place(mut offer) => {
                // The guest warden and this node's events use the name in the home's certificate, not the one that the
                // offer claims.
                if let Some(name) = self.peers.get(id).and_then(|peer| peer.name.clone()) {
                    offer.home_name = name;
                }
                let refusals = self.check_offer(id, &offer);
                if refusals.is_empty() {
                    self.balancer.sets_out(offer.process, self.started.elapsed());
                    let (nursery, events) = (Arc::clone(&self.programs.nursery), self.events.clone());
                    let told = self.peers.members.get(id).map(|member| member.addr.ip());
                    let home = wardens_ip(self.peers.get(id), told);
                    tokio::spawn(async move { reply.send(place(nursery, offer, home, events).await) });
                    return;
                }
                PeerResponse::Refused(refusals)
            }
            PeerRequest::Wish(wish) => {
                return self
                    .balance(|balancer, context| balancer.begin_inquiry(context, id, *wish, Some(reply)));
            }
            PeerRequest::Room(room) => {
                match self.balance(|balancer, context| balancer.on_room_asked(context, id, &room)) {
                    Some(answer) => PeerResponse::Room(Box::new(answer)),
                    None => return,
                }
            }
            PeerRequest::Output { task, attempt, stream, offset, by } => {
                let wanted = Wanted { stream, offset };
                return self.jobs.on_peer_output(id, (task, attempt), wanted, by, reply);
            }
            PeerRequest::Signal { task, attempt, signal, by } => {
                let allowed = self.jobs.check_peer(id, task);
                let signalled = self.jobs.signal_here((task, attempt), signal, by, Instant::now());
                let signalled = async move {
                    allowed?;
                    signalled.await
                };
                tokio::spawn(async move { reply.send(PeerResponse::Signalled(signalled.await)) });
                return;
            }
        };
        // Sending fails only if the peer has disconnected and no longer waits for the reply.
        let _ = reply.send(response);
    }

    fn check_offer(&mut self, from: NodeId, offer: &Offer) -> Vec<Refusal> {
        if offer.process.home != from {
            return vec![Refusal::NotHome];
        }
        if self.balance(|balancer, context| balancer.closed(context)).is_some() {
            return vec![Refusal::Closed];
        }
        if let Some(Reason { text, .. }) = self.programs.nursery.obstacles.get().coming {
            return vec![Refusal::Warden { reason: text.into() }];
        }
        if let Err(error) = self.programs.nursery.port_shares.claim(offer.needs.uid) {
            return vec![Refusal::Warden { reason: error.to_string().into() }];
        }
        let all = Capacity {
            cpu: proc::cpu(),
            memory_free_bytes: proc::memory_free_bytes().min(groups::memory_left_bytes().unwrap_or(u64::MAX)),
            families: self.programs.families.guests().count(),
            allow_root: self.programs.nursery.allow_root,
        };
        let is_here = |body: &&BodySample| {
            self.programs.families.guests().any(|family| family.status.process == body.family)
        };
        let guests_bytes =
            self.reporter.report.bodies.iter().filter(is_here).map(|body| body.rss_bytes).sum();
        check(&offer.needs, &self.programs.nursery.reserve.offered(all, guests_bytes))
    }
}
