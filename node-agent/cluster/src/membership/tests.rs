use super::*;

fn id(number: u8) -> NodeId {
    NodeId([number; 32])
}

fn token(number: u8, role: Role) -> Token {
    Token::single_use(TokenRecord { id: [number; 4], tag: [0; 32], expires_s: 1000, used: false }, role)
}

fn server(name: &str) -> Node {
    Node { name: name.into(), addr: None, role: Role::Server }
}

/// Returns a cluster with the server alpha and three tokens: 1 and 2 for nodes, 3 for a server.
fn bootstrapped() -> Membership {
    let mut membership = Membership::default();
    let tokens = vec![token(1, Role::Node), token(2, Role::Node), token(3, Role::Server)];
    membership.apply(Command::Bootstrap { nodes: vec![(id(1), server("alpha"))], tokens }).unwrap();
    membership
}

fn admit(membership: &mut Membership, token_number: u8, number: u8, name: &str) -> Result<(), Refused> {
    membership.apply(Command::Admit { token: [token_number; 4], id: id(number), name: name.into() })
}

#[test]
fn a_cluster_is_bootstrapped_once() {
    let again = Command::Bootstrap { nodes: vec![(id(2), server("bravo"))], tokens: Vec::new() };
    assert_eq!(bootstrapped().apply(again), Err(Refused::AlreadyBootstrapped));
}

#[test]
fn a_token_admits_one_node_in_its_role() {
    let mut membership = bootstrapped();
    admit(&mut membership, 1, 2, "bravo").unwrap();
    assert_eq!(admit(&mut membership, 1, 3, "charlie"), Err(Refused::TokenUsed));
    assert_eq!(admit(&mut membership, 9, 3, "charlie"), Err(Refused::UnknownToken));
    admit(&mut membership, 3, 3, "charlie").unwrap();
    assert_eq!(membership.nodes()[&id(2)].role, Role::Node);
    assert_eq!(membership.servers().map(|(id, _)| id).collect::<Vec<_>>(), [id(1), id(3)]);
}

#[test]
fn a_name_conflict_does_not_consume_the_token() {
    let mut membership = bootstrapped();
    assert_eq!(admit(&mut membership, 1, 2, "alpha"), Err(Refused::NameTaken("alpha".into())));
    admit(&mut membership, 1, 2, "bravo").unwrap();
}

#[test]
fn a_removed_node_can_rejoin_only_with_a_new_key() {
    let mut membership = bootstrapped();
    admit(&mut membership, 1, 2, "bravo").unwrap();
    membership.apply(Command::Remove { id: id(2) }).unwrap();
    assert_eq!(membership.apply(Command::Remove { id: id(2) }), Err(Refused::UnknownNode));
    assert_eq!(admit(&mut membership, 2, 2, "bravo"), Err(Refused::KeyNotUsable));
    admit(&mut membership, 2, 4, "bravo").unwrap();
    assert!(membership.removed().contains(&id(2)));
}

#[test]
fn the_last_server_cannot_be_removed() {
    let mut membership = bootstrapped();
    assert_eq!(membership.apply(Command::Remove { id: id(1) }), Err(Refused::LastServer));
    admit(&mut membership, 3, 3, "charlie").unwrap();
    membership.apply(Command::Remove { id: id(1) }).unwrap();
    assert_eq!(membership.apply(Command::Remove { id: id(3) }), Err(Refused::LastServer));
}

#[test]
fn tokens_are_limited_and_dropped_after_expiry() {
    let mut membership = Membership::default();
    for number in 0..=TOKENS_MAX {
        let mut token = token(0, Role::Node);
        token.record.id = u32::try_from(number).unwrap().to_le_bytes();
        let added = membership.apply(Command::AddToken { now_s: 0, token });
        assert_eq!(added.is_ok(), number < TOKENS_MAX);
    }
    let later = 1000 + EXPIRED_TOKEN_RETENTION_S;
    membership.apply(Command::AddToken { now_s: later, token: token(7, Role::Node) }).unwrap();
    assert_eq!(membership.tokens().len(), 1);
    membership.apply(Command::RevokeToken { id: [7; 4] }).unwrap();
    assert_eq!(membership.apply(Command::RevokeToken { id: [7; 4] }), Err(Refused::UnknownToken));
}

#[test]
fn a_node_has_its_last_reported_address() {
    let mut membership = bootstrapped();
    let addr = ([10, 0, 0, 1], 7749).into();
    membership.apply(Command::SetAddress { id: id(1), addr }).unwrap();
    assert_eq!(membership.nodes()[&id(1)].addr, Some(addr));
    assert_eq!(membership.apply(Command::SetAddress { id: id(5), addr }), Err(Refused::UnknownNode));
}

fn confirm(membership: &mut Membership, node: u8, number: u32, step: RotationStep) {
    membership.apply(Command::ConfirmRotationStep { id: id(node), number, step }).unwrap();
}

#[test]
fn the_old_ca_is_dropped_only_after_all_nodes_confirm() {
    let mut membership = bootstrapped();
    admit(&mut membership, 1, 2, "bravo").unwrap();
    let rotate = |pem: &str| Command::Rotate { authority_pem: pem.into() };
    membership.apply(rotate("second")).unwrap();
    assert_eq!(membership.apply(rotate("third")), Err(Refused::Rotating));
    let step = |membership: &Membership| membership.ca_rotation().unwrap().step;
    confirm(&mut membership, 1, 1, RotationStep::Trust);
    // Duplicate, early or outdated confirmations do not count for another node.
    confirm(&mut membership, 1, 1, RotationStep::Trust);
    confirm(&mut membership, 2, 1, RotationStep::PresentNew);
    confirm(&mut membership, 2, 0, RotationStep::Trust);
    assert_eq!((step(&membership), membership.tokens().len()), (RotationStep::Trust, 3));
    confirm(&mut membership, 2, 1, RotationStep::Trust);
    assert_eq!(step(&membership), RotationStep::PresentNew);
    assert_eq!(
        membership.tokens().keys().collect::<Vec<_>>(),
        [&[1; 4]],
        "unused tokens name the old CA and must be dropped"
    );

    // A node that joins during the rotation must confirm too, and a removed node is not waited for.
    membership.apply(Command::AddToken { now_s: 0, token: token(4, Role::Node) }).unwrap();
    admit(&mut membership, 4, 3, "charlie").unwrap();
    confirm(&mut membership, 1, 1, RotationStep::PresentNew);
    confirm(&mut membership, 3, 1, RotationStep::PresentNew);
    assert_eq!(step(&membership), RotationStep::PresentNew);
    membership.apply(Command::Remove { id: id(2) }).unwrap();
    assert_eq!(step(&membership), RotationStep::DistrustOld);
    membership.apply(rotate("third")).unwrap();
    assert_eq!((membership.ca_rotation().unwrap().number, step(&membership)), (2, RotationStep::Trust));
}

#[test]
fn a_cluster_has_at_most_257_nodes() {
    let mut membership = bootstrapped();
    let mut join = |number: u32| {
        let (mut token, mut id) = (token(0, Role::Node), id(0));
        token.record.id = number.to_le_bytes();
        id.0[..4].copy_from_slice(&token.record.id);
        let admit = Command::Admit { token: token.record.id, id, name: format!("n{number}") };
        membership.apply(Command::AddToken { now_s: 0, token }).unwrap();
        membership.apply(admit)
    };
    (2..=257).for_each(|number| join(number).unwrap());
    assert_eq!(join(258), Err(Refused::TooManyNodes));
}
