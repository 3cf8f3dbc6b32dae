//! Renewal of the node's certificate, which is valid for 360 days and is renewed during the last 120. A node that was
//! off for that whole period can still renew by proving its key, which the cluster knows.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use cluster::State;
use cluster::membership::RotationStep;
use machine::exit::error_chain;
use protocol::peer::{PeerRequest, PeerResponse};
use protocol::view::EventLevel;
use transport::endpoint::{AgentEndpoint, Connection};
use transport::identity::NodeIdentity;
use transport::join::{self, JoinError, JoinGrant};

use super::Credentials;
use crate::clock::is_recent;
use crate::event::{Event, IssuedCertificate, RenewalError, RenewalResult};
use crate::log::Notice;
use crate::peers::{self, Peers};

/// Progress of the renewal of this node's certificate.
#[derive(Debug, Default)]
pub(super) struct CertRenewalState {
    /// When a new certificate was last requested.
    last_request_at: Option<Instant>,
    /// Number of renewal requests since the certificate expired, in which the node authenticates with its key alone.
    attempts_since_expiry: u32,
    /// The last CA rotation step that this node confirmed to the cluster, and when.
    pub(crate) confirmed_rotation_step: Option<(RotationStep, Instant)>,
    /// When users were last warned that renewal is failing.
    last_expiry_warning: Option<Instant>,
    /// When the QUIC endpoint last rejected a new certificate or list of trusted CAs.
    pub(crate) quic_rejected_cert_at: Option<Instant>,
    /// When saving the certificate last failed, if it is still unsaved.
    save_failed_at: Option<Instant>,
    /// A new certificate or list of trusted CAs that the QUIC endpoint does not use yet.
    pub(crate) pending_identity: Option<NodeIdentity>,
}

impl Credentials {
    /// Requests a new certificate if renewal is due, and retries a failed save.
    pub(crate) fn renew_if_due(&mut self, peers: &Peers, cluster_state: &State) {
        let now = SystemTime::now();
        if now >= self.identity.expires_at() && !self.join_authority.has_ca_key() {
            self.renew_after_expiry(peers);
        } else if now >= self.identity.renewal_time() {
            self.request_certificate(RENEWAL_RETRY_INTERVAL, peers, cluster_state);
        }
        if self.renewal.save_failed_at.is_some_and(|since| since.elapsed() >= RENEWAL_RETRY_INTERVAL) {
            self.save_certificate();
        }
    }

    /// Saves the current certificate. Otherwise a restarted agent would load the previous one, which may have expired.
    fn save_certificate(&mut self) {
        let saved = self.identity.save(&self.dir);
        self.renewal.save_failed_at = saved.is_err().then(Instant::now);
        if let Err(error) = saved {
            tracing::error!("cannot save the new certificate, will retry: {}", error_chain(&error));
        }
    }

    /// Requests a new certificate from the CA node, unless the last request was less than `retry_interval` ago.
    pub(super) fn request_certificate(&mut self, retry_interval: Duration, peers: &Peers, state: &State) {
        if is_recent(self.renewal.last_request_at, retry_interval) {
            return;
        }
        let servers = state.membership.servers();
        let connections: Vec<Connection> = servers.filter_map(|(id, _)| peers.connection(id).ok()).collect();
        let can_be_signed = !connections.is_empty() || self.join_authority.has_ca_key();
        if !can_be_signed && self.started.elapsed() < RAFT_CONNECT_GRACE {
            return;
        }
        self.renewal.last_request_at = Some(Instant::now());
        let request_der = match self.identity.renewal_csr().map_err(|error| error_chain(&error)) {
            Ok(request_der) => request_der,
            Err(reason) => return tracing::error!("cannot create a certificate signing request: {reason}"),
        };
        let locally_signed = self.join_authority.renew_certificate(self.me, &request_der);
        let events = self.events.clone();
        tokio::spawn(async move {
            let result = match locally_signed {
                Ok(certificate_pem) => Ok(certificate_pem),
                Err(_) => request_signature(connections, request_der).await,
            };
            let issued = |certificate_pem| IssuedCertificate { certificate_pem, authorities_pem: None };
            Event::CertificateResult(result.map(issued)).send_to(&events).await;
        });
    }

    /// Requests a new certificate from each member in turn, using the join protocol. No peer accepts an expired
    /// certificate, but the CA node recognizes this node's key.
    fn renew_after_expiry(&mut self, peers: &Peers) {
        let backoff = EXPIRED_CERT_RETRY_DELAY * 2u32.pow(self.renewal.attempts_since_expiry.min(4));
        if is_recent(self.renewal.last_request_at, backoff) {
            return;
        }
        self.renewal.last_request_at = Some(Instant::now());
        self.renewal.attempts_since_expiry += 1;
        let members = &peers.members;
        let addrs: Vec<SocketAddr> =
            members.iter().flat_map(|member| members.dial_addrs(member.id)).collect();
        let (identity, events) = (self.identity.clone(), self.events.clone());
        tokio::spawn(async move {
            Event::CertificateResult(renew_expired(&identity, addrs).await).send_to(&events).await;
        });
    }

    pub(crate) fn on_certificate_result(&mut self, result: RenewalResult) -> Option<Notice> {
        let renewed = result.and_then(|IssuedCertificate { certificate_pem, authorities_pem }| {
            let identity = &self.identity;
            let with_cas =
                authorities_pem.map_or(Ok(identity.clone()), |pem| identity.with_trusted_cas(&pem));
            Ok(with_cas?.with_certificate(certificate_pem)?)
        });
        match renewed.map_err(|error| error_chain(&error)) {
            Ok(identity) => self.renewal.pending_identity = Some(identity),
            Err(reason) if SystemTime::now() >= self.identity.renewal_time() => {
                return self.warn_of_expiry(&reason);
            }
            // The request was for a CA rotation, which waits for this node; the current certificate is not about to
            // expire.
            Err(reason) => tracing::info!("no certificate from the new CA yet: {reason}"),
        }
        None
    }

    /// Makes the QUIC endpoint use a newly issued certificate or list of trusted CAs, if there is one, and saves it.
    pub(crate) fn install_pending_identity(&mut self, endpoint: &AgentEndpoint) -> Option<Notice> {
        let identity = self.renewal.pending_identity.take()?;
        if let Err(error) = endpoint.set_identity(&identity) {
            self.renewal.quic_rejected_cert_at = Some(Instant::now());
            return self.warn_of_expiry(&error_chain(&error));
        }
        let previous = std::mem::replace(&mut self.identity, identity);
        self.save_certificate();
        let (identity, name) = (&self.identity, &self.name);
        let text = if identity.expires_at() != previous.expires_at() {
            format!("{name} has a new certificate, valid for {} days", self.days_until_expiry())
        } else if identity.trusted_cas().len() < previous.trusted_cas().len() {
            format!("{name} now accepts only certificates from the new CA")
        } else {
            return None;
        };
        Some((EventLevel::Info, text))
    }

    fn warn_of_expiry(&mut self, reason: &str) -> Option<Notice> {
        if is_recent(self.renewal.last_expiry_warning, RENEWAL_RETRY_INTERVAL) {
            return None;
        }
        self.renewal.last_expiry_warning = Some(Instant::now());
        let name = &self.name;
        let text = format!(
            "{name} cannot renew its certificate: {reason}; the current one expires in {} days, after \
             which other nodes will reject it",
            self.days_until_expiry()
        );
        Some((EventLevel::Warning, text))
    }

    fn days_until_expiry(&self) -> u64 {
        let left = self.identity.expires_at().duration_since(SystemTime::now()).unwrap_or_default();
        left.as_secs().div_ceil(SECONDS_PER_DAY)
    }
}

/// Asks the member at each address in turn to renew an expired certificate, until one does.
async fn renew_expired(identity: &NodeIdentity, addrs: Vec<SocketAddr>) -> RenewalResult {
    let mut reason = RenewalError::NoKnownMember;
    for addr in addrs {
        match join::renew_expired_certificate(addr, identity).await {
            Ok(JoinGrant { certificate_pem, authorities_pem, .. }) => {
                return Ok(IssuedCertificate { certificate_pem, authorities_pem: Some(authorities_pem) });
            }
            // Report an explicit refusal in preference to errors from unreachable members.
            Err(error) if reason.is_refusal() && !matches!(error, JoinError::Refused(_)) => {}
            Err(error) => reason = error.into(),
        }
    }
    Err(reason)
}

/// Sends a certificate signing request to each Raft server in turn, until the one with the CA key signs it.
async fn request_signature(servers: Vec<Connection>, request_der: Vec<u8>) -> Result<String, RenewalError> {
    let mut reason = RenewalError::NoRaftServer;
    for server in servers {
        match peers::send_request(&server, &PeerRequest::Certify { request_der: request_der.clone() }).await {
            Ok(PeerResponse::Certified(Ok(certificate_pem))) => return Ok(certificate_pem),
            Ok(PeerResponse::Certified(Err(refused))) => reason = RenewalError::FromPeer(refused),
            Ok(_) => reason = RenewalError::UnexpectedReply,
            Err(refusal) => reason = refusal.into(),
        }
    }
    Err(reason)
}

/// Time that a newly started agent gets to connect to a Raft server before an attempt to renew its certificate counts
/// as failed.
const RAFT_CONNECT_GRACE: Duration = Duration::from_secs(60);

/// Interval between attempts to renew this node's certificate. It can be long, because renewal starts months before the
/// certificate expires.
const RENEWAL_RETRY_INTERVAL: Duration = Duration::from_secs(600);

/// Initial retry interval after the certificate has expired. It is short, because the CA node may just be restarting
/// too.
const EXPIRED_CERT_RETRY_DELAY: Duration = Duration::from_secs(5);

const SECONDS_PER_DAY: u64 = 24 * 3600;
