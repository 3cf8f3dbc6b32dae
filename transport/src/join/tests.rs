//! Tests of accepted and refused joins over loopback.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::SystemTime;

use proptest::prelude::*;

use super::*;
use crate::endpoint::{AgentEndpoint, CertificateProblem, Closed, JoinListener, Peer};
use crate::identity::{CertificateAuthority, TokenRecord};
use crate::version::Versions;
use crate::wire;

const HOUR: Duration = Duration::from_secs(3600);

/// The first node of a cluster, which holds the CA.
struct FirstNode {
    authority: CertificateAuthority,
    endpoint: AgentEndpoint,
    joins: JoinListener,
    tokens: Vec<TokenRecord>,
}

impl FirstNode {
    fn new() -> FirstNode {
        FirstNode::with_versions(Versions::default())
    }

    fn with_versions(versions: Versions) -> FirstNode {
        let authority = CertificateAuthority::create("lab", SystemTime::now()).unwrap();
        let identity = authority.issue("n1", SystemTime::now()).unwrap();
        let endpoint = AgentEndpoint::bind(&identity, loopback(), versions).unwrap();
        let joins = endpoint.listen_for_joins();
        FirstNode { authority, endpoint, joins, tokens: Vec::new() }
    }

    fn addr(&self) -> SocketAddr {
        self.endpoint.local_addr()
    }

    fn token(&mut self) -> JoinToken {
        let (token, record) = JoinToken::create(self.authority.pin(), HOUR, SystemTime::now()).unwrap();
        self.tokens.push(record);
        token
    }

    /// Runs one join attempt, with `now` as the cluster's clock.
    async fn serve(
        &mut self,
        token: &JoinToken,
        name: &str,
        now: SystemTime,
    ) -> Result<JoinOutcome, JoinError> {
        let addr = self.addr();
        let FirstNode { authority, joins, tokens, .. } = self;
        let serving = async {
            let connection = joins.recv().await.unwrap();
            assert_eq!(*connection.peer(), Peer::Joiner);
            let peers = vec![addr.to_string()];
            let taken = |name: &str| name == "n1";
            serve_request(connection, async |request| grant(&request, tokens, authority, taken, peers, now))
                .await
        };
        let (joined, served) = with_timeout(async { tokio::join!(join(addr, token, name), serving) }).await;
        assert_eq!(joined.is_ok(), matches!(served, Ok(JoinReply::Granted(_))));
        joined
    }
}

/// Signs the request and then redeems the token, so that a mistyped name does not use up the token. Only a peer with a
/// valid token learns whether a name is `taken`.
fn grant(
    request: &JoinRequest,
    tokens: &mut [TokenRecord],
    authority: &CertificateAuthority,
    taken: impl FnOnce(&str) -> bool,
    peers: Vec<String>,
    now: SystemTime,
) -> Result<JoinGrant, JoinRefusal> {
    let record = tokens.iter_mut().find(|record| record.id == request.token.id());
    request.token.check(record.as_deref(), now).map_err(JoinRefusal::Token)?;
    if taken(&request.name) {
        return Err(JoinRefusal::NameTaken(request.name.clone()));
    }
    let certificate_pem = authority
        .sign(&request.request_der, &request.name, now)
        .map_err(|error| JoinRefusal::Signing(error.to_string()))?;
    record.unwrap().used = true;
    Ok(JoinGrant { certificate_pem, authorities_pem: authority.certificate_pem().to_owned(), peers })
}

fn loopback() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 0).into()
}

async fn with_timeout<F: Future>(future: F) -> F::Output {
    timeout(Duration::from_secs(20), future).await.expect("the operation timed out")
}

async fn expect_refusal(
    first_node: &mut FirstNode,
    token: &JoinToken,
    name: &str,
    now: SystemTime,
) -> JoinRefusal {
    match first_node.serve(token, name, now).await {
        Err(JoinError::Refused(refusal)) => refusal,
        other => panic!("expected a refusal, got {other:?}"),
    }
}

#[test]
fn the_join_message_encoding_is_stable() {
    let bytes = |message: &JoinReply| {
        let mut bytes = Vec::new();
        wire::encode(message, &mut bytes).unwrap();
        bytes
    };
    let grant =
        JoinGrant { certificate_pem: "c".into(), authorities_pem: "a".into(), peers: vec!["p".into()] };
    assert_eq!(bytes(&JoinReply::Granted(grant)), b"\0\x01c\x01a\x01\x01p");
    let refused = |refusal| bytes(&JoinReply::Refused(refusal));
    assert_eq!(refused(JoinRefusal::Token(TokenError::Malformed)), [1, 0, 0]);
    assert_eq!(refused(JoinRefusal::Token(TokenError::NoRandomness)), [1, 0, 5]);
    assert_eq!(refused(JoinRefusal::NameTaken("n".into())), [1, 1, 1, b'n']);
    assert_eq!(refused(JoinRefusal::Signing("s".into())), [1, 2, 1, b's']);

    let token: JoinToken =
        format!("HM1-{}-{}-{}", "01".repeat(4), "02".repeat(16), "03".repeat(16)).parse().unwrap();
    let mut request = Vec::new();
    wire::encode(
        &JoinRequest { token, name: "n".into(), request_der: vec![9], format: StorageFormat::NEWEST },
        &mut request,
    )
    .unwrap();
    assert_eq!(request, [&[1; 4][..], &[2; 16], &[3; 16], &[1, b'n'], &[1, 9]].concat());
}

proptest! {
    #[test]
    fn any_bytes_are_a_join_message_or_an_error(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = wire::decode::<JoinRequest>(&bytes);
        let _ = wire::decode::<JoinReply>(&bytes);
    }
}

#[tokio::test]
async fn a_joined_node_is_known_by_name_and_id() {
    let mut first_node = FirstNode::new();
    let token = first_node.token();
    let joined = first_node.serve(&token, "n2", SystemTime::now()).await.unwrap();
    assert_eq!(joined.peers, [first_node.addr().to_string()]);

    let id = joined.identity.id();
    let second = AgentEndpoint::bind(&joined.identity, loopback(), Versions::default()).unwrap();
    let (dialled, accepted) = with_timeout(async {
        tokio::join!(second.connect(first_node.addr(), None), first_node.endpoint.accept())
    })
    .await;
    assert_eq!(*accepted.unwrap().peer(), Peer::Node { id, name: "n2".into() });
    assert!(matches!(dialled.unwrap().peer(), Peer::Node { name, .. } if name == "n1"));

    let (back, _accepted) = with_timeout(async {
        tokio::join!(first_node.endpoint.connect(second.local_addr(), Some(id)), second.accept())
    })
    .await;
    assert_eq!(*back.unwrap().peer(), Peer::Node { id, name: "n2".into() });
}

#[tokio::test]
async fn a_used_or_expired_token_is_refused() {
    let mut first_node = FirstNode::new();
    let (token, now) = (first_node.token(), SystemTime::now());
    first_node.serve(&token, "n2", now).await.unwrap();
    let used = expect_refusal(&mut first_node, &token, "n3", now).await;
    assert_eq!(used, JoinRefusal::Token(TokenError::Used));

    let token = first_node.token();
    let expired = expect_refusal(&mut first_node, &token, "n3", now + 2 * HOUR).await;
    assert_eq!(expired, JoinRefusal::Token(TokenError::Expired));
}

#[tokio::test]
async fn a_token_not_issued_by_the_cluster_is_refused() {
    let mut first_node = FirstNode::new();
    let pin = first_node.authority.pin();
    let stray = JoinToken::create(pin, HOUR, SystemTime::now()).unwrap().0;
    let unknown = expect_refusal(&mut first_node, &stray, "n2", SystemTime::now()).await;
    assert_eq!(unknown, JoinRefusal::Token(TokenError::Unknown));
}

#[tokio::test]
async fn a_bad_or_taken_name_does_not_use_up_the_token() {
    let mut first_node = FirstNode::new();
    let (token, now) = (first_node.token(), SystemTime::now());
    let bad = expect_refusal(&mut first_node, &token, "n 2", now).await;
    assert!(bad.to_string().contains("letters, digits"), "{bad}");
    assert_eq!(expect_refusal(&mut first_node, &token, "n1", now).await, JoinRefusal::NameTaken("n1".into()));
    first_node.serve(&token, "n2", now).await.unwrap();
    // Without a valid token, a peer cannot learn which names are taken.
    assert_eq!(
        expect_refusal(&mut first_node, &token, "n1", now).await,
        JoinRefusal::Token(TokenError::Used)
    );
}

#[tokio::test]
async fn the_token_secret_is_sent_only_to_the_pinned_cluster() {
    let mut impostor = FirstNode::new();
    let other = JoinToken::create(CaPin([7; 16]), HOUR, SystemTime::now()).unwrap().0;
    let error = join(impostor.addr(), &other, "n2").await.unwrap_err();
    assert!(
        matches!(
            error,
            JoinError::Endpoint(EndpointError::WrongPeer { problem: CertificateProblem::UnknownCa, .. })
        ),
        "{error:?}"
    );
    assert!(timeout(Duration::from_millis(50), impostor.joins.recv()).await.is_err());
}

#[tokio::test]
async fn a_version_mismatch_error_lists_both_sides_versions() {
    let mut first_node = FirstNode::with_versions(Versions::simulating_newest(3));
    let token = first_node.token();
    let text = match join(first_node.addr(), &token, "n2").await {
        Err(JoinError::Endpoint(error)) => error.to_string(),
        other => panic!("expected an endpoint error, got {other:?}"),
    };
    assert!(text.contains("supports version 3, 2 and this side 1"), "{text}");
}

#[tokio::test]
async fn a_node_without_a_join_listener_refuses_joins() {
    let mut first_node = FirstNode::new();
    let token = first_node.token();
    let FirstNode { endpoint, joins, .. } = first_node;
    drop(joins);
    let error = join(endpoint.local_addr(), &token, "n2").await.unwrap_err();
    assert!(matches!(error, JoinError::Endpoint(EndpointError::PeerBusy { .. })), "{error:?}");
}

#[tokio::test]
async fn the_eleventh_attempt_in_a_row_is_refused() {
    let mut first_node = FirstNode::new();
    let stray = JoinToken::create(first_node.authority.pin(), HOUR, SystemTime::now()).unwrap().0;
    for _ in 0..10 {
        expect_refusal(&mut first_node, &stray, "n2", SystemTime::now()).await;
    }
    let error = join(first_node.addr(), &stray, "n2").await.unwrap_err();
    assert!(error_text(&error).contains("too many join attempts"), "{error:?}");

    // Cluster members are not affected by the limit.
    let identity = first_node.authority.issue("n2", SystemTime::now()).unwrap();
    let second = AgentEndpoint::bind(&identity, loopback(), Versions::default()).unwrap();
    with_timeout(second.connect(first_node.addr(), None)).await.unwrap();
}

fn error_text(error: &JoinError) -> String {
    std::error::Error::source(error).map(ToString::to_string).unwrap_or_default()
}

#[tokio::test]
async fn garbage_datagrams_do_not_prevent_joining() {
    let mut first_node = FirstNode::new();
    let garbage_sender = UdpSocket::bind(loopback()).unwrap();
    for first in (0..=u8::MAX).cycle().take(2000) {
        garbage_sender.send_to(&[first, 0, 0, 0, 1, 8, 1, 2, 3, 4], first_node.addr()).unwrap();
    }
    let token = first_node.token();
    first_node.serve(&token, "n2", SystemTime::now()).await.unwrap();
}

#[tokio::test]
async fn a_joining_node_that_sends_no_request_is_dropped() {
    let mut first_node = FirstNode::new();
    let (_endpoint, silent) = dial_to_join(first_node.addr(), first_node.authority.pin()).await.unwrap();
    let connection = first_node.joins.recv().await.unwrap();
    let served = with_timeout(serve_request(connection, async |_| {
        panic!("no request was sent, so `decide` must not run")
    }))
    .await;
    assert!(matches!(served, Err(JoinError::NoReply)));
    assert!(matches!(with_timeout(silent.closed()).await, Closed::ByPeer { .. }));
}
