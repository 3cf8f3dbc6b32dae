use super::*;
use cluster::format::{Raise, StorageFormat};
use cluster::in_memory::spawn;
use cluster::membership::Node;
use transport::identity::JoinToken;

fn admitter(dir: &std::path::Path) -> JoinAuthority {
    let dirs = NodeDirs { state_dir: dir.to_owned(), run_dir: dir.to_owned() };
    CertificateAuthority::create("lab", SystemTime::now()).unwrap().save(&dirs.ca_dir()).unwrap();
    let me = Member { id: NodeId([1; 32]), name: "alpha".into(), addr: ([127, 0, 0, 1], 1).into() };
    let node = Node { name: me.name.clone(), addr: Some(me.addr), role: Role::Server };
    let state = State::bootstrap(vec![(me.id, node)], Vec::new());
    JoinAuthority::load(&dirs, "lab", me, spawn(state)).unwrap()
}

async fn join_request(admitter: &JoinAuthority, name: &str, server: bool) -> JoinRequest {
    let terms = TokenTerms { server, ..TokenTerms::default() };
    let response = admitter.create_token(Duration::from_secs(60), terms).await.unwrap();
    let Response::Token { token, .. } = response else { panic!("expected a token response") };
    let (_, request_der) = NodeIdentity::generate_key_and_csr().unwrap();
    JoinRequest {
        token: token.parse().unwrap(),
        name: name.into(),
        request_der,
        format: StorageFormat::NEWEST,
    }
}

fn tokens(admitter: &JoinAuthority) -> Vec<TokenInfo> {
    let Response::Tokens(tokens) = admitter.list_tokens().unwrap() else {
        panic!("expected a token list response")
    };
    tokens
}

#[tokio::test]
async fn joiner_receives_the_members_and_its_role() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    let grant = admitter.handle_join(&join_request(&admitter, "bravo", false).await).await.unwrap();
    let welcome = JoinInfo::parse(&grant.peers);
    assert_eq!((welcome.cluster_name.as_str(), welcome.is_raft_server), ("lab", false));
    assert_eq!(welcome.members.len(), 1);
    assert_eq!(welcome.members[0].name, "alpha");
    let grant = admitter.handle_join(&join_request(&admitter, "charlie", true).await).await.unwrap();
    let welcome = JoinInfo::parse(&grant.peers);
    assert!(welcome.is_raft_server);
    assert_eq!((welcome.members.len(), welcome.node_count), (1, Some(3)), "bravo has no address yet");
    assert_eq!(admitter.state().membership.servers().count(), 2);
}

#[tokio::test]
async fn an_older_version_cannot_join_after_a_raise_and_keeps_its_token() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    let raise = Raise { format: StorageFormat::V2, supported_by: [admitter.me.id].into() };
    admitter.cluster_handle.propose(Command::RaiseFormat(raise)).await.unwrap();
    let request = join_request(&admitter, "bravo", false).await;
    let refused = admitter.handle_join(&JoinRequest { format: StorageFormat::V1, ..request.clone() }).await;
    let Err(JoinRefusal::Signing(why)) = refused else { panic!("the old node was not refused") };
    assert!(why.contains("upgrade homing") && why.contains("init --storage-format 1`"), "{why}");
    admitter.handle_join(&request).await.unwrap();
}

#[tokio::test]
async fn token_is_single_use() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    let request = join_request(&admitter, "bravo", false).await;
    admitter.handle_join(&request).await.unwrap();
    let rejoin_request = JoinRequest { name: "charlie".into(), ..request };
    assert_eq!(admitter.handle_join(&rejoin_request).await, Err(JoinRefusal::Token(TokenError::Used)));
    assert!(tokens(&admitter).is_empty());
}

#[tokio::test]
async fn rejected_name_does_not_consume_the_token() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    admitter.handle_join(&join_request(&admitter, "bravo", false).await).await.unwrap();
    for name in ["alpha", "bravo"] {
        let refused = admitter.handle_join(&join_request(&admitter, name, false).await).await;
        assert_eq!(refused, Err(JoinRefusal::NameTaken(name.into())));
    }
    let refused = admitter.handle_join(&join_request(&admitter, "home", false).await).await;
    assert!(matches!(refused, Err(JoinRefusal::Signing(_))));
    assert_eq!(tokens(&admitter).len(), 3);
}

#[tokio::test]
async fn a_member_gets_another_certificate_for_its_own_key_only() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    let joined = admitter.handle_join(&join_request(&admitter, "bravo", false).await).await.unwrap();
    let bravo = NodeIdentity::id_from_certificate(&joined.certificate_pem).unwrap();
    let (_, other_key_request) = NodeIdentity::generate_key_and_csr().unwrap();
    assert!(
        admitter
            .renew_certificate(bravo, &other_key_request)
            .unwrap_err()
            .to_string()
            .contains("another key")
    );
    assert!(
        admitter
            .renew_certificate(NodeId([9; 32]), &other_key_request)
            .unwrap_err()
            .to_string()
            .contains("does not belong")
    );
}

/// The node was off for so long that its certificate expired, so no peer accepts its connections.
#[tokio::test]
async fn member_with_expired_certificate_renews_by_key() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    let joining = join_request(&admitter, "bravo", false).await;
    let joined = admitter.handle_join(&joining).await.unwrap();
    let bravo = NodeIdentity::id_from_certificate(&joined.certificate_pem).unwrap();
    let (_, stranger_der) = NodeIdentity::generate_key_and_csr().unwrap();
    let rejoin_request = |request_der| {
        let pin = admitter.require_current_ca("").unwrap().pin();
        JoinRequest {
            token: JoinToken::for_renewal(pin),
            name: "bravo".into(),
            request_der,
            format: StorageFormat::NEWEST,
        }
    };
    let refused = admitter.handle_join(&rejoin_request(stranger_der)).await;
    assert!(matches!(refused, Err(JoinRefusal::Signing(why)) if why.contains("does not belong")));
    // The original certificate request is for the same key.
    let granted = admitter.handle_join(&rejoin_request(joining.request_der)).await.unwrap();
    assert_eq!(NodeIdentity::id_from_certificate(&granted.certificate_pem).unwrap(), bravo);
}

#[tokio::test]
async fn a_revoked_token_is_unknown() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    let request = join_request(&admitter, "bravo", false).await;
    let id = tokens(&admitter)[0].id.clone();
    assert_eq!(admitter.revoke_token("00").await.unwrap_err().code, ExitCode::NotFound);
    admitter.revoke_token(&id).await.unwrap();
    assert_eq!(admitter.handle_join(&request).await, Err(JoinRefusal::Token(TokenError::Unknown)));
}

#[tokio::test]
async fn only_the_ca_node_creates_tokens() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    admitter.ca_keys.delete_all().unwrap();
    let failure = admitter.create_token(Duration::from_secs(1), TokenTerms::default()).await.unwrap_err();
    assert_eq!(failure.code, ExitCode::NotAllowed);
}

#[tokio::test]
async fn only_a_current_server_gets_the_ca_key() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    admitter.handle_join(&join_request(&admitter, "bravo", false).await).await.unwrap();
    let (id, _) = admitter.state().membership.by_name("bravo").unwrap();
    assert_eq!(admitter.ca_key_for(id), None);

    let commit = |command| commit_membership(&admitter.cluster_handle, command, "cannot commit");
    commit(membership::Command::Promote { id }).await.unwrap();
    let SecretPem(key) = admitter.ca_key_for(id).unwrap();
    let ca = admitter.require_current_ca("no CA").unwrap();
    assert_eq!(CertificateAuthority::from_pem(ca.certificate_pem(), &key).unwrap().pin(), ca.pin());
    let other = CertificateAuthority::create("lab", SystemTime::now()).unwrap();
    assert!(CertificateAuthority::from_pem(other.certificate_pem(), &key).is_none());
    assert_eq!(admitter.ca_key_for(NodeId([9; 32])), None);

    commit(membership::Command::Demote { id }).await.unwrap();
    assert_eq!(admitter.ca_key_for(id), None);
}
