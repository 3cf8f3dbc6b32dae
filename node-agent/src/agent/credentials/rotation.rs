//! Each node's part in a CA rotation, and the report for `homing ca show`.

use std::time::{Duration, Instant, SystemTime};

use cluster::membership::{self, Rotation, Step};
use cluster::{Command, Handle, State};
use machine::exit::chain;
use transport::endpoint::{CODE_DONE, Connection};

use super::Credentials;
use crate::agent::peers::Peers;
use crate::api::{AuthorityReport, Response, RotationReport};

impl Credentials {
    /// Performs the current step of the committed rotation, or confirms that it is done. Call this repeatedly until the
    /// rotation ends.
    pub(in crate::agent) fn follow_rotation(&mut self, peers: &Peers, agreed: &State, handle: &Handle) {
        let Some(rotation) = agreed.membership.rotation() else { return };
        let (identity, new) = (&self.certificate.identity, rotation.authority_pem.as_str());
        let (known, is_from_new) = (identity.authorities_pem(), identity.is_from(new));
        let trusted = match rotation.step {
            // This node was restored from a backup, and must trust the old CA until it has a new certificate.
            Step::Forget if !is_from_new => known.replace(new, "") + new,
            _ => rotation.trusted_pem(&known.replace(new, "")),
        };
        if known != trusted {
            return self.trust(&trusted, peers);
        }
        match rotation.step {
            Step::Show | Step::Forget if !is_from_new => self.ask_for_certificate(ASK_AGAIN, peers, agreed),
            Step::Trust | Step::Show => self.tell_step(rotation, handle),
            Step::Forget => {
                if let Err(error) = self.admitter.forget_replaced(rotation) {
                    tracing::error!("cannot delete the key of the previous CA: {}", chain(&error));
                }
            }
        }
    }

    /// Trusts exactly these CAs from the next time the endpoint is updated.
    ///
    /// Closes connections authenticated by any other CA, which would otherwise stay open indefinitely. Members
    /// reconnect.
    fn trust(&mut self, authorities_pem: &str, peers: &Peers) {
        if self.certificate.refused.is_some_and(|refused| refused.elapsed() < TRUST_AGAIN) {
            return;
        }
        match self.certificate.identity.trusting(authorities_pem) {
            Ok(identity) => self.certificate.fresh = Some(identity),
            Err(error) => {
                return tracing::error!("cannot parse the cluster's new CA certificate: {}", chain(&error));
            }
        }
        for (_, connection) in
            peers.connections().filter(|(_, connection)| !connection.is_from(authorities_pem))
        {
            connection.close(CODE_DONE, FORMER);
        }
    }

    /// Returns whether a connection, which may predate a rotation, uses a certificate from a CA that is no longer
    /// trusted.
    pub(in crate::agent) fn is_of_former_authority(&self, connection: &Connection) -> bool {
        !connection.is_from(self.certificate.identity.authorities_pem())
    }

    fn tell_step(&mut self, rotation: &Rotation, handle: &Handle) {
        let told = self.certificate.told.filter(|(step, _)| *step == rotation.step);
        let just_told = told.is_some_and(|(_, told)| told.elapsed() < TELL_AGAIN);
        if rotation.has_followed(self.me) || just_told {
            return;
        }
        // Save first: a node that forgot the new CA on restart could not connect to any peer.
        if let Err(error) = self.certificate.identity.save(&self.dir) {
            return tracing::error!("cannot save the cluster's new CA certificate: {}", chain(&error));
        }
        self.certificate.told = Some((rotation.step, Instant::now()));
        let (handle, step) = (handle.clone(), rotation.step);
        let follow = membership::Command::Follow { id: self.me, number: rotation.number, step };
        tokio::spawn(async move {
            if let Err(error) = handle.propose(Command::Membership(follow)).await {
                tracing::info!("cannot confirm the CA rotation step to the cluster, will retry: {error}");
            }
        });
    }

    /// Returns the trusted CAs and the nodes for which a rotation is waiting.
    pub(in crate::agent) fn report(&self, agreed: &State) -> Response {
        let membership = &agreed.membership;
        let authorities = self.certificate.identity.authorities().into_iter();
        let unix_s =
            |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let waits_for = |rotation: &Rotation| {
            let nodes = membership.nodes().iter().filter(|(id, _)| !rotation.has_followed(**id));
            nodes.map(|(_, node)| node.name.clone()).collect()
        };
        let under_way = membership.rotation().filter(|rotation| !rotation.is_over());
        Response::Authority(AuthorityReport {
            authorities: authorities.map(|(pin, ends)| (pin.to_string(), unix_s(ends))).collect(),
            signs_here: self.admitter.holds_authority(),
            rotation: under_way.map(|rotation| RotationReport {
                shows: rotation.step == Step::Show,
                waits_for: waits_for(rotation),
            }),
        })
    }
}

/// Interval between attempts to get a certificate from the new CA.
const ASK_AGAIN: Duration = Duration::from_secs(5);

/// Delay before retrying after the endpoint has rejected the new identity, for example because the clock is wrong.
const TRUST_AGAIN: Duration = Duration::from_secs(60);

/// Close reason for a connection with a certificate from a replaced CA. Peers compare this text, so it must not change.
pub(in crate::agent) const FORMER: &str = "the certificate is one of a former authority";

/// Interval between attempts to confirm a rotation step.
const TELL_AGAIN: Duration = Duration::from_secs(5);
