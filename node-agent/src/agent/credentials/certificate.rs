//! Renewal of the node's certificate, which is valid for 360 days and is renewed during the last 120. A node that was
//! off for that whole period can still renew by proving its key, which the cluster knows.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use cluster::State;
use cluster::membership::Step;
use machine::exit::chain;
use transport::NodeId;
use transport::endpoint::{AgentEndpoint, Connection};
use transport::identity::NodeIdentity;
use transport::join::{self, JoinError, JoinGrant};
use tui::model::EventLevel;

use super::Credentials;
use crate::agent::Event;
use crate::agent::log::Notice;
use crate::agent::peers::{self, Peers};
use crate::agent::protocol::{PeerRequest, PeerResponse};

/// The node's current certificate and the state of its renewal.
#[derive(Debug)]
pub(in crate::agent) struct Certificate {
    pub(in crate::agent) identity: NodeIdentity,
    /// When a new certificate was last requested.
    asked: Option<Instant>,
    /// Number of renewal requests made with the key alone, after the certificate expired.
    asked_with_key: u32,
    /// The last CA rotation step that this node confirmed to the cluster, and when.
    pub(in crate::agent) told: Option<(Step, Instant)>,
    /// When users were last warned that renewal is failing.
    warned: Option<Instant>,
    /// When the endpoint last rejected a new identity.
    pub(in crate::agent) refused: Option<Instant>,
    /// When saving the certificate last failed, if it is still unsaved.
    unsaved: Option<Instant>,
    /// New identity that has yet to be installed in the endpoint.
    pub(in crate::agent) fresh: Option<NodeIdentity>,
}

impl Certificate {
    pub(in crate::agent) fn new(identity: &NodeIdentity) -> Certificate {
        Certificate {
            identity: identity.clone(),
            asked: None,
            asked_with_key: 0,
            told: None,
            warned: None,
            refused: None,
            unsaved: None,
            fresh: None,
        }
    }
}

/// A certificate issued to this node.
#[derive(Debug)]
pub(in crate::agent) struct Signed {
    certificate_pem: String,
    /// The trusted CA certificates, if they may have changed while this node was out of contact.
    authorities_pem: Option<String>,
}

impl From<String> for Signed {
    fn from(certificate_pem: String) -> Signed {
        Signed { certificate_pem, authorities_pem: None }
    }
}

impl Credentials {
    /// Requests a new certificate if renewal is due, and retries a failed save.
    pub(in crate::agent) fn look_after(&mut self, peers: &Peers, agreed: &State) {
        let now = SystemTime::now();
        if now >= self.certificate.identity.ends() && !self.admitter.holds_authority() {
            self.ask_with_key(peers);
        } else if now >= self.certificate.identity.renew_from() {
            self.ask_for_certificate(ASK_AGAIN, peers, agreed);
        }
        if self.certificate.unsaved.is_some_and(|since| since.elapsed() >= ASK_AGAIN) {
            self.keep_certificate();
        }
    }

    /// Saves the current certificate. Otherwise a restarted agent would load the previous one, which may have expired.
    fn keep_certificate(&mut self) {
        let saved = self.certificate.identity.save(&self.dir);
        self.certificate.unsaved = saved.is_err().then(Instant::now);
        if let Err(error) = saved {
            tracing::error!("cannot save the new certificate, will retry: {}", chain(&error));
        }
    }

    /// Requests a new certificate from the CA node, unless the last request was less than `retry_interval` ago.
    pub(super) fn ask_for_certificate(&mut self, again_after: Duration, peers: &Peers, agreed: &State) {
        if self.certificate.asked.is_some_and(|asked| asked.elapsed() < again_after) {
            return;
        }
        let servers: Vec<NodeId> = agreed.membership.servers().map(|(id, _)| id).collect();
        let connections: Vec<Connection> =
            servers.into_iter().filter_map(|id| peers.connection(id).ok()).collect();
        if connections.is_empty()
            && !self.admitter.holds_authority()
            && self.started.elapsed() < CONNECTED_AFTER
        {
            return;
        }
        self.certificate.asked = Some(Instant::now());
        let request_der = match self.certificate.identity.request() {
            Ok(request_der) => request_der,
            Err(error) => return tracing::error!("cannot create a certificate signing request: {}", chain(&error)),
        };
        let own = self.admitter.renew(self.me, &request_der);
        let events = self.events.clone();
        tokio::spawn(async move {
            let answer = match own {
                Ok(certificate_pem) => Ok(certificate_pem),
                Err(_) => ask(connections, request_der).await,
            };
            // Sending fails only if the agent is shutting down.
            let _ = events.send(Event::Certified(answer.map(Signed::from))).await;
        });
    }

    /// Requests a new certificate from each member in turn, using the join protocol. No peer accepts an expired
    /// certificate, but the CA node recognizes this node's key.
    fn ask_with_key(&mut self, peers: &Peers) {
        let pause = ASK_WITH_KEY_AGAIN * 2u32.pow(self.certificate.asked_with_key.min(4));
        if self.certificate.asked.is_some_and(|asked| asked.elapsed() < pause) {
            return;
        }
        self.certificate.asked = Some(Instant::now());
        self.certificate.asked_with_key += 1;
        let members = &peers.members;
        let ways: Vec<SocketAddr> = members.iter().flat_map(|member| members.ways(member.id)).collect();
        let (identity, events) = (self.certificate.identity.clone(), self.events.clone());
        tokio::spawn(async move {
            let mut answer = Err("no other member is known".to_owned());
            for addr in ways {
                answer = match join::renew(addr, &identity).await {
                    Ok(JoinGrant { certificate_pem, authorities_pem, .. }) => {
                        Ok(Signed { certificate_pem, authorities_pem: Some(authorities_pem) })
                    }
                    // Report an explicit refusal in preference to errors from unreachable members.
                    Err(error @ JoinError::Refused(_)) => Err(chain(&error)),
                    Err(error) => answer
                        .map_err(|former| if former.contains("refuses") { former } else { chain(&error) }),
                };
                if answer.is_ok() {
                    break;
                }
            }
            // Sending fails only if the agent is shutting down.
            let _ = events.send(Event::Certified(answer)).await;
        });
    }

    /// Handles the result of a certificate request.
    pub(in crate::agent) fn on_certified(&mut self, answer: Result<Signed, String>) -> Option<Notice> {
        let renewed = answer.and_then(|Signed { certificate_pem, authorities_pem }| {
            let identity = &self.certificate.identity;
            let trusting = authorities_pem.map_or(Ok(identity.clone()), |pem| identity.trusting(&pem));
            trusting.and_then(|identity| identity.renewed(certificate_pem)).map_err(|error| chain(&error))
        });
        match renewed {
            Ok(identity) => {
                self.certificate.fresh = Some(identity);
                None
            }
            Err(reason) if SystemTime::now() >= self.certificate.identity.renew_from() => {
                self.warn_of_end(&reason)
            }
            // The request was for a CA rotation, which waits for this node; the current certificate is not about to
            // expire.
            Err(reason) => {
                tracing::info!("no new certificate yet: {reason}");
                None
            }
        }
    }

    /// Installs a pending new identity in the endpoint, and saves it.
    pub(in crate::agent) fn show(&mut self, endpoint: &AgentEndpoint) -> Option<Notice> {
        let identity = self.certificate.fresh.take()?;
        if let Err(error) = endpoint.renew(&identity) {
            self.certificate.refused = Some(Instant::now());
            return self.warn_of_end(&chain(&error));
        }
        let former = std::mem::replace(&mut self.certificate.identity, identity);
        self.keep_certificate();
        let (identity, name) = (&self.certificate.identity, self.name.clone());
        if identity.ends() != former.ends() {
            let text = format!("{name} has a new certificate, valid for {} days", self.days_left());
            Some((EventLevel::Info, text))
        } else if identity.authorities().len() < former.authorities().len() {
            let text = format!("{name} now accepts only certificates from the new CA");
            Some((EventLevel::Info, text))
        } else {
            None
        }
    }

    fn warn_of_end(&mut self, reason: &str) -> Option<Notice> {
        if self.certificate.warned.is_some_and(|warned| warned.elapsed() < ASK_AGAIN) {
            return None;
        }
        self.certificate.warned = Some(Instant::now());
        let name = self.name.clone();
        let text = format!(
            "{name} cannot renew its certificate: {reason}; the current one expires in {} days, after \
             which other nodes will reject it",
            self.days_left()
        );
        Some((EventLevel::Warning, text))
    }

    fn days_left(&self) -> u64 {
        let left = self.certificate.identity.ends().duration_since(SystemTime::now()).unwrap_or_default();
        left.as_secs().div_ceil(DAY_S)
    }
}

/// Sends a signing request to each server in turn, until the one with the CA key signs it.
async fn ask(servers: Vec<Connection>, request_der: Vec<u8>) -> Result<String, String> {
    let mut reason = "no server is connected".to_owned();
    for server in servers {
        match peers::ask(&server, &PeerRequest::Certify { request_der: request_der.clone() }).await {
            Ok(PeerResponse::Certified(Ok(certificate_pem))) => return Ok(certificate_pem),
            Ok(PeerResponse::Certified(Err(refused))) => reason = refused,
            Ok(_) => reason = "a server sent an unexpected reply".into(),
            Err(refusal) => reason = refusal.to_string(),
        }
    }
    Err(reason)
}

/// Time that a newly started agent gets to connect to a server before a renewal attempt counts as failed.
const CONNECTED_AFTER: Duration = Duration::from_secs(60);

/// Interval between renewal attempts. There are months before the certificate expires.
const ASK_AGAIN: Duration = Duration::from_secs(600);

/// Initial retry interval after the certificate has expired. It is short, because the CA node may just be restarting
/// too.
const ASK_WITH_KEY_AGAIN: Duration = Duration::from_secs(5);

const DAY_S: u64 = 24 * 3600;
