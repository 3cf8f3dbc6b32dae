//! Handles requests from other agents.

use std::sync::Arc;
use std::time::Instant;

use cluster::queue::SignalTarget;
use futures::FutureExt;
use machine::clock::unix_ms;
use machine::exit::error_chain;
use protocol::control::Offer;
use protocol::peer::{PeerRequest, PeerResponse, UsageReport};
use tokio::sync::oneshot;
use transport::NodeId;

use super::Agent;
use crate::bounds::truncate_report;
use crate::jobs::{OutputPosition, SignalOrder};
use crate::mover::Refusal;
use crate::peers::peer_warden_ip;
use crate::peers::users::answer_user_names;
use crate::programs::run_report::guest_times;
use crate::supervisor::tasks::start_guest_warden;

impl Agent {
    pub(super) fn on_peer_request(
        &mut self,
        id: NodeId,
        request: PeerRequest,
        reply: oneshot::Sender<PeerResponse>,
    ) {
        let response = match request {
            PeerRequest::Hello(hello) => {
                let own_hello = self.own_hello();
                self.peers.on_hello(id, hello);
                self.execute_peer_actions();
                PeerResponse::Hello(own_hello)
            }
            PeerRequest::Echo { nonce } => {
                PeerResponse::Echo(self.peers.open_echo_socket(&self.programs.supervisor, id, nonce))
            }
            PeerRequest::Capabilities => PeerResponse::Capabilities(self.node.capabilities()),
            PeerRequest::Report(report) => {
                self.log.merge(id, report.incarnation, &report.events);
                let mut report = truncate_report(*report);
                let accounting = report.accounting.take();
                self.peers.entry(id).record_report(report, unix_ms());
                accounting.into_iter().for_each(|accounting| self.on_usage_report(id, accounting));
                PeerResponse::Ack
            }
            PeerRequest::KillLeftovers { job, index, uid } => {
                let killed = self.jobs.kill_leftovers_for_peer(id, job, index, uid);
                let killed = async move { killed.await.map_err(|error| error.to_string().into()) };
                return reply_later(reply, killed.map(PeerResponse::LeftoversKilled));
            }
            // It has several responses, so `rpc::serve` passes it on as another event.
            PeerRequest::Forwarded(_) => return,
            PeerRequest::Ports(port_list) => {
                if let Some(ports) = &self.ports {
                    ports.publisher.on_port_list(id, port_list);
                }
                PeerResponse::Ack
            }
            PeerRequest::OpenEnds => {
                let response = self.sample_flows().map(|own| PeerResponse::OpenEnds(own.ends.clone()));
                return reply_later(reply, response);
            }
            PeerRequest::Rates => {
                let response =
                    self.sample_flows().map(|own| PeerResponse::Rates(Box::new(own.rates.clone())));
                return reply_later(reply, response);
            }
            PeerRequest::OffloadedEnds => {
                let response =
                    self.sample_flows().map(|own| PeerResponse::OffloadedEnds(own.offloaded_inodes.clone()));
                return reply_later(reply, response);
            }
            PeerRequest::GuestUsage => {
                let known = self.programs.usage_report(&self.jobs.usage, &self.peers).guest_usage;
                return reply_later(reply, guest_times::answer(id, known, &self.programs.families));
            }
            PeerRequest::UserNames { uids } => return reply_later(reply, answer_user_names(uids)),
            PeerRequest::WardenGone { process, key } => {
                self.log_events(self.programs.on_peer_warden_gone(id, process, key, &self.peers));
                PeerResponse::Ack
            }
            PeerRequest::Certify { request_der } => {
                let renewed = self.credentials.join_authority.renew_certificate(id, &request_der);
                PeerResponse::Certified(renewed.map_err(|error| error_chain(&error).into()))
            }
            PeerRequest::CaKey => PeerResponse::CaKey(self.credentials.join_authority.ca_key_for(id)),
            PeerRequest::Check(offer) => PeerResponse::Refused(self.check_offer(id, &offer)),
            PeerRequest::Place(mut offer) => {
                // The guest warden and this node's events use the name in the home's certificate, not the one that the
                // offer claims.
                if let Some(name) = self.peers.get(id).and_then(|peer| peer.name.clone()) {
                    offer.home_name = name;
                }
                let refusals = self.check_offer(id, &offer);
                if refusals.is_empty() {
                    self.balancer.on_transfer_started(offer.process, self.started_at.elapsed());
                    let (supervisor, events) = (Arc::clone(&self.programs.supervisor), self.events.clone());
                    let advertised_ip = self.peers.members.get(id).map(|member| member.addr.ip());
                    let home = peer_warden_ip(self.peers.get(id), advertised_ip);
                    return reply_later(reply, start_guest_warden(supervisor, offer, home, events));
                }
                PeerResponse::Refused(refusals)
            }
            PeerRequest::ProposeMove(proposal) => {
                return self.with_balancer(|balancer, context| {
                    balancer.start_negotiation(context, id, *proposal, Some(reply))
                });
            }
            PeerRequest::Slots(request) => PeerResponse::Slots(
                self.with_balancer(|balancer, context| balancer.grant_slots(context, id, &request)),
            ),
            PeerRequest::Capacity(request) => {
                let capacity = self
                    .with_balancer(|balancer, context| balancer.on_capacity_request(context, id, &request));
                let Some(capacity) = capacity else { return };
                PeerResponse::Capacity(Box::new(capacity))
            }
            PeerRequest::Output { task, attempt, stream, offset, uid } => {
                let wanted = OutputPosition { stream, offset };
                return reply_later(reply, self.jobs.read_output_for_peer(id, (task, attempt), wanted, uid));
            }
            PeerRequest::Signal { task, attempt, signal, uid } => {
                let order = SignalOrder { signal, target: SignalTarget::All, uid };
                return reply_later(reply, self.jobs.signal_for_peer(id, (task, attempt), order));
            }
            PeerRequest::SignalPart { task, attempt, signal, uid, target } => {
                let order = SignalOrder { signal, target, uid };
                return reply_later(reply, self.jobs.signal_for_peer(id, (task, attempt), order));
            }
        };
        // Sending fails only if the peer has disconnected and no longer waits for the reply.
        let _ = reply.send(response);
    }

    fn on_usage_report(&mut self, id: NodeId, mut accounting: UsageReport) {
        let guest_usage = std::mem::take(&mut accounting.guest_usage);
        self.programs.on_guest_usage(id, &self.peers.name_of(id), &guest_usage);
        self.jobs.meter_guest_usage(&self.programs, id, &guest_usage);
        self.peers.entry(id).usage_report = Some((accounting, Instant::now()));
    }

    fn check_offer(&self, from: NodeId, offer: &Offer) -> Vec<Refusal> {
        if offer.process.home != from {
            return vec![Refusal::NotHome];
        }
        if !crate::mover::limits::uses_our_warden_protocol(&offer.needs) {
            let reason = "it runs another version of homing than the program's wardens";
            return vec![Refusal::Version { reason: reason.into() }];
        }
        if self.balancer.gate().closed_reason(&self.jobs).is_some() {
            return vec![Refusal::Closed];
        }
        self.programs.hosting_refusals(offer, &self.reporter.report.bodies)
    }
}

fn reply_later(
    reply: oneshot::Sender<PeerResponse>,
    response: impl Future<Output = PeerResponse> + Send + 'static,
) {
    tokio::spawn(async move { reply.send(response.await) });
}
