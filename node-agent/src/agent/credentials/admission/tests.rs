use super::*;
use cluster::alone::alone;
use cluster::membership::Node;
use transport::identity::JoinToken;

fn admitter(dir: &std::path::Path) -> Admitter {
    let dirs = Dirs { state: dir.to_owned(), run: dir.to_owned() };
    Authority::create("lab", SystemTime::now()).unwrap().save(&dirs.authority()).unwrap();
    let me = Member { id: NodeId([1; 32]), name: "alpha".into(), addr: ([127, 0, 0, 1], 1).into() };
    let node = Node { name: me.name.clone(), addr: Some(me.addr), role: Role::Server };
    let state = State::founded(vec![(me.id, node)], Vec::new());
    Admitter::load(&dirs, "lab", me, alone(state)).unwrap()
}

async fn request(admitter: &Admitter, name: &str, server: bool) -> JoinRequest {
    let made = admitter.create_token(Duration::from_secs(60), server).await.unwrap();
    let Response::Token { token, .. } = made else { panic!("expected a token response") };
    let (_, request_der) = NodeIdentity::for_joiner().unwrap();
    JoinRequest { token: token.parse().unwrap(), name: name.into(), request_der }
}

fn tokens(admitter: &Admitter) -> Vec<TokenInfo> {
    let Response::Tokens(tokens) = admitter.list_tokens().unwrap() else { panic!("expected a token list response") };
    tokens
}

#[tokio::test]
async fn a_joiner_hears_whom_to_dial_and_what_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    let grant = admitter.decide(&request(&admitter, "bravo", false).await).await.unwrap();
    let welcome = Welcome::parse(&grant.peers);
    assert_eq!((welcome.cluster.as_str(), welcome.server), ("lab", false));
    assert_eq!(welcome.members.len(), 1);
    assert_eq!(welcome.members[0].name, "alpha");
    let grant = admitter.decide(&request(&admitter, "charlie", true).await).await.unwrap();
    assert!(Welcome::parse(&grant.peers).server);
    assert_eq!(admitter.state().membership.servers().count(), 2);
}

#[tokio::test]
async fn a_token_holds_once() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    let request = request(&admitter, "bravo", false).await;
    admitter.decide(&request).await.unwrap();
    let again = JoinRequest { name: "charlie".into(), ..request };
    assert_eq!(admitter.decide(&again).await, Err(JoinRefusal::Token(TokenError::Used)));
    assert!(tokens(&admitter).is_empty());
}

#[tokio::test]
async fn names_are_given_once_and_a_bad_one_costs_no_token() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    admitter.decide(&request(&admitter, "bravo", false).await).await.unwrap();
    for name in ["alpha", "bravo"] {
        let refused = admitter.decide(&request(&admitter, name, false).await).await;
        assert_eq!(refused, Err(JoinRefusal::NameTaken(name.into())));
    }
    let refused = admitter.decide(&request(&admitter, "home", false).await).await;
    assert!(matches!(refused, Err(JoinRefusal::Signing(_))));
    assert_eq!(tokens(&admitter).len(), 3);
}

#[tokio::test]
async fn a_member_gets_another_certificate_for_its_own_key_only() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    let joined = admitter.decide(&request(&admitter, "bravo", false).await).await.unwrap();
    let bravo = NodeIdentity::certified(&joined.certificate_pem).unwrap();
    let (_, of_another_key) = NodeIdentity::for_joiner().unwrap();
    assert!(admitter.renew(bravo, &of_another_key).unwrap_err().contains("another key"));
    assert!(admitter.renew(NodeId([9; 32]), &of_another_key).unwrap_err().contains("does not belong"));
}

/// The node was off for so long that its certificate expired, so no peer accepts its connections.
#[tokio::test]
async fn a_member_whose_certificate_has_ended_shows_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    let joining = request(&admitter, "bravo", false).await;
    let joined = admitter.decide(&joining).await.unwrap();
    let bravo = NodeIdentity::certified(&joined.certificate_pem).unwrap();
    let (_, stranger_der) = NodeIdentity::for_joiner().unwrap();
    let again = |request_der| {
        let pin = admitter.authority("").unwrap().pin();
        JoinRequest { token: JoinToken::of_member(pin), name: "bravo".into(), request_der }
    };
    let refused = admitter.decide(&again(stranger_der)).await;
    assert!(matches!(refused, Err(JoinRefusal::Signing(why)) if why.contains("does not belong")));
    // The original certificate request is for the same key.
    let granted = admitter.decide(&again(joining.request_der)).await.unwrap();
    assert_eq!(NodeIdentity::certified(&granted.certificate_pem).unwrap(), bravo);
}

#[tokio::test]
async fn a_revoked_token_is_unknown() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = admitter(dir.path());
    let request = request(&admitter, "bravo", false).await;
    let id = tokens(&admitter)[0].id.clone();
    assert_eq!(admitter.revoke_token("00").await.unwrap_err().code, ExitCode::NotFound);
    admitter.revoke_token(&id).await.unwrap();
    assert_eq!(admitter.decide(&request).await, Err(JoinRefusal::Token(TokenError::Unknown)));
}

#[tokio::test]
async fn only_the_authority_makes_tokens() {
    let dir = tempfile::tempdir().unwrap();
    let admitter = Admitter { signer: None, ..admitter(dir.path()) };
    let failure = admitter.create_token(Duration::from_secs(1), false).await.unwrap_err();
    assert_eq!(failure.code, ExitCode::NotAllowed);
}
