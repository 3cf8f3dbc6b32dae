//! Each node's part in a CA rotation, and the report for `homing ca show`.

use std::time::{Duration, Instant};

use cluster::membership::{self, CaRotation, RotationStep};
use cluster::{ClusterHandle, Command, State};
use machine::exit::error_chain;
use machine::reason::released::CloseReason;
use protocol::api::{CaReport, Response, RotationReport};
use transport::endpoint::CLOSE_NORMAL;
use transport::identity::unix_seconds;

use super::Credentials;
use crate::clock::is_recent;
use crate::peers::Peers;

impl Credentials {
    /// Performs this node's part in the current step of a CA rotation, or confirms to the cluster that it is done. Call
    /// this repeatedly until the rotation ends.
    pub(crate) fn follow_ca_rotation(&mut self, peers: &Peers, state: &State, handle: &ClusterHandle) {
        let Some(rotation) = state.membership.ca_rotation() else { return };
        let (identity, new_ca_pem) = (&self.identity, rotation.authority_pem.as_str());
        let (current_pem, is_issued_by_new_ca) =
            (identity.trusted_cas_pem(), identity.is_issued_by(new_ca_pem));
        let other_cas_pem = current_pem.replace(new_ca_pem, "");
        let trusted = match rotation.step {
            // This node was restored from a backup, and must trust the old CA until it has a new certificate.
            RotationStep::DistrustOld if !is_issued_by_new_ca => other_cas_pem + new_ca_pem,
            _ => rotation.trusted_cas_pem(&other_cas_pem),
        };
        if current_pem != trusted {
            return self.set_trusted_cas(&trusted, peers);
        }
        match rotation.step {
            RotationStep::PresentNew | RotationStep::DistrustOld if !is_issued_by_new_ca => {
                self.request_certificate(CERTIFICATE_RETRY_INTERVAL, peers, state)
            }
            RotationStep::Trust | RotationStep::PresentNew => self.confirm_rotation_step(rotation, handle),
            RotationStep::DistrustOld => {
                if let Err(error) = self.join_authority.ca_keys.delete_replaced(rotation) {
                    tracing::error!("cannot delete the key of the previous CA: {}", error_chain(&error));
                }
            }
        }
    }

    /// Replaces the CAs that this node trusts. The QUIC endpoint uses them once
    /// [`Credentials::install_pending_identity`] has run.
    ///
    /// Closes connections authenticated by any other CA, which would otherwise stay open indefinitely. Members
    /// reconnect.
    fn set_trusted_cas(&mut self, authorities_pem: &str, peers: &Peers) {
        if is_recent(self.renewal.quic_rejected_cert_at, TRUSTED_CAS_RETRY_DELAY) {
            return;
        }
        match self.identity.with_trusted_cas(authorities_pem).map_err(|error| error_chain(&error)) {
            Ok(identity) => self.renewal.pending_identity = Some(identity),
            Err(reason) => return tracing::error!("cannot parse the cluster's new CA certificate: {reason}"),
        }
        for (_, connection) in peers.connections() {
            if !connection.is_peer_certified_by(authorities_pem) {
                connection.close(CLOSE_NORMAL, &CloseReason::ReplacedCa.to_string());
            }
        }
    }

    fn confirm_rotation_step(&mut self, rotation: &CaRotation, handle: &ClusterHandle) {
        let confirmed = self.renewal.confirmed_rotation_step.filter(|(step, _)| *step == rotation.step);
        if rotation.has_confirmed(self.me) || is_recent(confirmed.map(|(_, at)| at), CONFIRM_RETRY_INTERVAL) {
            return;
        }
        // Save first: a node that forgot the new CA on restart could not connect to any peer.
        if let Err(error) = self.identity.save(&self.dir) {
            return tracing::error!("cannot save the cluster's new CA certificate: {}", error_chain(&error));
        }
        self.renewal.confirmed_rotation_step = Some((rotation.step, Instant::now()));
        let (handle, step) = (handle.clone(), rotation.step);
        let confirmation =
            membership::Command::ConfirmRotationStep { id: self.me, number: rotation.number, step };
        tokio::spawn(async move {
            if let Err(error) = handle.propose(Command::Membership(confirmation)).await {
                tracing::info!("cannot confirm the CA rotation step to the cluster, will retry: {error}");
            }
        });
    }

    /// Returns the trusted CAs and the nodes for which a rotation is waiting.
    pub(crate) fn ca_report(&self, cluster_state: &State) -> Response {
        let membership = &cluster_state.membership;
        let authorities = self.identity.trusted_cas().into_iter();
        let waits_for = |rotation: &CaRotation| {
            let nodes = membership.nodes().iter().filter(|(id, _)| !rotation.has_confirmed(**id));
            nodes.map(|(_, node)| node.name.clone()).collect()
        };
        let in_progress = membership.ca_rotation().filter(|rotation| !rotation.is_complete());
        Response::CaStatus(CaReport {
            authorities: authorities.map(|(pin, expiry)| (pin.to_string(), unix_seconds(expiry))).collect(),
            signs_here: self.join_authority.has_ca_key(),
            rotation: in_progress.map(|rotation| RotationReport {
                is_issuing_certificates: rotation.step == RotationStep::PresentNew,
                waits_for: waits_for(rotation),
            }),
        })
    }
}

/// Interval between attempts to get a certificate from the new CA.
const CERTIFICATE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Delay before the trusted CAs are changed again after the QUIC endpoint has rejected a new certificate or list of
/// CAs, for example because the clock is wrong.
const TRUSTED_CAS_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Interval between attempts to record in the replicated state that this node has completed a step of the CA rotation.
const CONFIRM_RETRY_INTERVAL: Duration = Duration::from_secs(5);
