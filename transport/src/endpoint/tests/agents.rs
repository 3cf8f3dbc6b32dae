//! Tests of agent endpoints with nodes of the same and of other clusters.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::timeout;

use super::{LOOPBACK, with_timeout};
use crate::endpoint::{AgentEndpoint, CertificateProblem, EndpointError, config, dial, tls};
use crate::identity::{CaPin, CertificateAuthority, NodeIdentity};
use crate::version::{Protocol, Versions};

const DAY: Duration = Duration::from_secs(24 * 3600);

fn authority() -> CertificateAuthority {
    CertificateAuthority::create("lab", SystemTime::now()).unwrap()
}

fn agent(identity: &NodeIdentity) -> AgentEndpoint {
    AgentEndpoint::bind(identity, SocketAddr::new(LOOPBACK, 0), Versions::default()).unwrap()
}

/// Creates an agent endpoint with a fresh certificate.
fn node(authority: &CertificateAuthority, name: &str) -> AgentEndpoint {
    agent(&authority.issue(name, SystemTime::now()).unwrap())
}

/// Connects as a client that trusts the cluster's CA and presents the given certificate, if any.
async fn dial_as(
    presented: Option<&NodeIdentity>,
    addr: SocketAddr,
    trusted: CaPin,
) -> Result<(quinn::Connection, u16), EndpointError> {
    let versions = Versions::default();
    let credentials = presented.map(NodeIdentity::tls_credentials);
    let verifier =
        Arc::new(tls::NodeVerifier { anchor: tls::TrustAnchor::Pin(trusted), expected_node: None });
    let alpn_ids = versions.alpn_ids(&[Protocol::Agent]);
    let client = tls::client_config(credentials, verifier, alpn_ids, config::agent_transport()).unwrap();
    let endpoint = quinn::Endpoint::client(SocketAddr::new(LOOPBACK, 0)).unwrap();
    with_timeout(dial::dial(&endpoint, client, addr, &versions)).await
}

#[tokio::test]
async fn another_node_than_the_expected_one_is_refused() {
    let authority = authority();
    let (first, second) = (node(&authority, "n1"), authority.issue("n2", SystemTime::now()).unwrap());
    let wrong_peer = with_timeout(agent(&second).connect(first.local_addr(), Some(second.id()))).await;
    assert!(
        matches!(wrong_peer, Err(EndpointError::WrongPeer { problem: CertificateProblem::WrongKey, .. })),
        "{wrong_peer:?}"
    );
}

#[tokio::test]
async fn a_node_of_another_cluster_is_refused_by_either_side() {
    let [authority, other] = [(); 2].map(|()| authority());
    let (first, foreign) = (node(&authority, "n1"), other.issue("n9", SystemTime::now()).unwrap());
    let error = with_timeout(agent(&foreign).connect(first.local_addr(), None)).await.unwrap_err();
    assert!(
        matches!(error, EndpointError::WrongPeer { problem: CertificateProblem::UnknownCa, .. }),
        "{error:?}"
    );

    let error = dial_as(Some(&foreign), first.local_addr(), authority.pin()).await.unwrap_err();
    assert!(
        matches!(error, EndpointError::Refused { problem: CertificateProblem::UnknownCa, .. }),
        "{error:?}"
    );
    assert!(timeout(Duration::from_millis(50), first.accept()).await.is_err());
}

#[tokio::test]
async fn an_agent_connection_without_a_certificate_is_refused() {
    let authority = authority();
    let first = node(&authority, "n1");
    let error = dial_as(None, first.local_addr(), authority.pin()).await.unwrap_err();
    assert!(
        matches!(error, EndpointError::Refused { problem: CertificateProblem::Missing, .. }),
        "{error:?}"
    );
    assert!(timeout(Duration::from_millis(50), first.accept()).await.is_err());
}

#[tokio::test]
async fn a_certificate_that_has_expired_is_refused() {
    let authority = authority();
    let first = node(&authority, "n1");
    let stale = agent(&authority.issue("n2", SystemTime::now() - 361 * DAY).unwrap());
    let refused = with_timeout(stale.connect(first.local_addr(), None)).await;
    assert!(
        matches!(refused, Err(EndpointError::Refused { problem: CertificateProblem::Expired, .. })),
        "{refused:?}"
    );
    let refused = with_timeout(first.connect(stale.local_addr(), None)).await;
    assert!(
        matches!(refused, Err(EndpointError::WrongPeer { problem: CertificateProblem::Expired, .. })),
        "{refused:?}"
    );
}

#[tokio::test]
async fn a_renewed_certificate_is_used_for_new_connections() {
    let authority = authority();
    let first = node(&authority, "n1");
    let old = authority.issue("n2", SystemTime::now() - 361 * DAY).unwrap();
    let second = agent(&old);
    let sign = |authority: &CertificateAuthority, now| {
        old.with_certificate(authority.sign(&old.renewal_csr().unwrap(), "n2", now).unwrap()).unwrap()
    };
    let foreign = sign(&CertificateAuthority::create("lab", SystemTime::now()).unwrap(), SystemTime::now());
    for bad in [foreign, sign(&authority, SystemTime::now() - 361 * DAY)] {
        assert!(matches!(second.set_identity(&bad), Err(EndpointError::TlsCredentials(_))));
    }
    let new = sign(&authority, SystemTime::now());
    assert_eq!(new.id(), old.id());
    assert!(old.renewal_time() < SystemTime::now() && new.renewal_time() > SystemTime::now() + 239 * DAY);
    second.set_identity(&new).unwrap();
    with_timeout(second.connect(first.local_addr(), None)).await.unwrap();
    with_timeout(first.connect(second.local_addr(), Some(old.id()))).await.unwrap();
}
