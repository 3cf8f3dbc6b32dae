//! Node authentication: certificates, and the CA that signs them.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Instant;

use protocol::peer::Member;
use protocol::view::{EventKind, EventLevel};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use transport::NodeId;
use transport::identity::NodeIdentity;
use transport::text::Text;

use crate::event::Event;
use crate::log::{EventSubject, LogEntry};
use admission::JoinAuthority;
use certificate::CertRenewalState;

pub(super) mod admission;
mod ca;
pub(super) mod certificate;
pub(super) mod error;
mod join_info;
pub(super) mod rotation;
mod sharing;

pub use join_info::JoinInfo;

/// This node's certificate and, if it has one, its CA key.
#[derive(Debug)]
pub(super) struct Credentials {
    /// The certificate that this node presents to peers.
    pub(super) identity: NodeIdentity,
    renewal: CertRenewalState,
    /// Fetches or deletes this node's copy of the CA key.
    key_task: Option<JoinHandle<()>>,
    /// Whether the peers were last informed that this node has the CA key.
    is_key_advertised: bool,
    /// Signs certificates for other nodes, if this node has the CA key.
    pub(super) join_authority: JoinAuthority,
    me: NodeId,
    name: String,
    /// Directory in which the certificate is saved.
    dir: PathBuf,
    started: Instant,
    /// Channel on which certificate requests report their result.
    events: mpsc::Sender<Event>,
}

impl Credentials {
    pub(super) fn new(
        identity: &NodeIdentity,
        admitter: JoinAuthority,
        me: &Member,
        dir: PathBuf,
        events: mpsc::Sender<Event>,
    ) -> Credentials {
        let (identity, renewal, started) = (identity.clone(), CertRenewalState::default(), Instant::now());
        Credentials {
            identity,
            renewal,
            key_task: None,
            is_key_advertised: admitter.has_ca_key(),
            join_authority: admitter,
            me: me.id,
            name: me.name.clone(),
            dir,
            started,
            events,
        }
    }
}

/// Describes the outcome of a request to join the cluster or to renew a certificate.
pub(super) fn join_log_entry(
    name: &str,
    is_renewal: bool,
    from: SocketAddr,
    refusal: Option<Text>,
) -> LogEntry {
    if let Some(reason) = refusal {
        let text = format!("{} asked to join and was refused: {reason}", from.ip());
        return (EventLevel::Warning, EventSubject::default(), text);
    }
    let outcome = if is_renewal { "was issued a new certificate, at" } else { "joined from" };
    let kind = if is_renewal { EventKind::Other } else { EventKind::NodeJoined };
    (EventLevel::Info, EventSubject::node(name).with_kind(kind), format!("{name} {outcome} {}", from.ip()))
}
