//! Tests of certificates, key files and join tokens.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime};

use proptest::prelude::*;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

fn authority() -> CertificateAuthority {
    CertificateAuthority::create("lab", SystemTime::now()).unwrap()
}

fn token_with_record() -> (JoinToken, TokenRecord, SystemTime) {
    let now = SystemTime::now();
    let (token, record) = JoinToken::create(authority().pin(), HOUR, now).unwrap();
    (token, record, now)
}

#[test]
fn a_joining_node_gets_the_name_in_its_certificate() {
    let authority = authority();
    let (key, request) = NodeIdentity::generate_key_and_csr().unwrap();
    let certificate = authority.sign(&request, "n2", SystemTime::now()).unwrap();
    let node = key.into_identity(certificate, authority.certificate_pem()).unwrap();
    assert_eq!((node.name(), node.trusted_cas()[0].0), ("n2", authority.pin()));
    assert_ne!(node.id(), authority.issue("n2", SystemTime::now()).unwrap().id());
}

#[test]
fn a_certificate_for_another_key_is_refused() {
    let authority = authority();
    let (_, request) = NodeIdentity::generate_key_and_csr().unwrap();
    let (other, _) = NodeIdentity::generate_key_and_csr().unwrap();
    let certificate = authority.sign(&request, "n2", SystemTime::now()).unwrap();
    let mixed = other.into_identity(certificate, authority.certificate_pem());
    assert!(matches!(mixed, Err(IdentityError::KeyMismatch)));
}

#[test]
fn a_damaged_request_is_refused() {
    let (_, mut request) = NodeIdentity::generate_key_and_csr().unwrap();
    // The last byte belongs to the signature, which proves that the joiner owns the key.
    *request.last_mut().unwrap() ^= 1;
    assert!(matches!(
        authority().sign(&request, "n2", SystemTime::now()),
        Err(IdentityError::BadSigningRequest(_))
    ));
    assert!(matches!(
        authority().sign(b"", "n2", SystemTime::now()),
        Err(IdentityError::BadSigningRequest(_))
    ));
}

#[test]
fn a_bad_name_is_refused() {
    let (_, request) = NodeIdentity::generate_key_and_csr().unwrap();
    for name in ["", "-n", ".", "a b", "n\u{1b}[2J", "ü", &"n".repeat(64)] {
        let refused = authority().sign(&request, name, SystemTime::now());
        assert!(matches!(refused, Err(IdentityError::InvalidName(_))), "{name:?}");
    }
    for name in ["n1", "Node_7", "a.b-c", &"n".repeat(63)] {
        authority().sign(&request, name, SystemTime::now()).unwrap();
    }
}

#[test]
fn identities_are_read_back_and_keys_are_private() {
    let dir = tempfile::tempdir().unwrap();
    let authority = authority();
    let node = authority.issue("n1", SystemTime::now()).unwrap();
    authority.save(dir.path()).unwrap();
    node.save(dir.path()).unwrap();
    node.save(dir.path()).unwrap();

    assert_eq!(CertificateAuthority::load(dir.path()).unwrap().pin(), authority.pin());
    let read = NodeIdentity::load(dir.path()).unwrap();
    assert_eq!((read.id(), read.name(), read.trusted_cas()[0].0), (node.id(), "n1", authority.pin()));

    let mut names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["ca.crt", "ca.key", "node.crt", "node.key"]);
    for key in ["ca.key", "node.key"] {
        assert_eq!(fs::metadata(dir.path().join(key)).unwrap().permissions().mode() & 0o777, 0o600);
    }
    fs::set_permissions(dir.path().join("node.key"), fs::Permissions::from_mode(0o640)).unwrap();
    assert!(matches!(
        NodeIdentity::load(dir.path()),
        Err(IdentityError::InsecureKeyFile { mode: 0o640, .. })
    ));
}

#[test]
fn a_missing_or_damaged_file_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let error = CertificateAuthority::load(dir.path()).unwrap_err();
    assert!(error.to_string().contains("ca.crt"), "{error}");
    authority().save(dir.path()).unwrap();
    fs::write(dir.path().join("ca.key"), "nonsense").unwrap();
    assert!(matches!(CertificateAuthority::load(dir.path()), Err(IdentityError::NoKey { .. })));
}

#[test]
fn a_token_round_trips_through_its_string_form() {
    let (token, ..) = token_with_record();
    let text = token.to_string();
    assert!(text.starts_with("HM1-") && text.len() == 78, "{text}");
    assert_eq!(text.parse(), Ok(token.clone()));
    assert_eq!(format!(" {text}\n").parse(), Ok(token.clone()));
    let secret = text.rsplit('-').next().unwrap();
    assert!(!format!("{token:?}").contains(secret));
}

#[test]
fn a_token_can_be_used_only_once() {
    let (token, record, now) = token_with_record();
    assert_eq!(token.check(Some(&record), now), Ok(()));
    let used = TokenRecord { used: true, ..record };
    assert_eq!(token.check(Some(&used), now), Err(TokenError::Used));
    let reloaded: TokenRecord = crate::wire::decode(&crate::wire::to_vec(&used).unwrap()).unwrap();
    assert_eq!(token.check(Some(&reloaded), now), Err(TokenError::Used));
}

#[test]
fn a_token_expires() {
    let (token, record, now) = token_with_record();
    assert_eq!(token.check(Some(&record), now + HOUR - Duration::from_secs(1)), Ok(()));
    assert_eq!(token.check(Some(&record), now + HOUR), Err(TokenError::Expired));
}

#[test]
fn a_token_with_another_secret_is_unknown_even_after_use() {
    let (token, record, now) = token_with_record();
    let text = token.to_string();
    let (rest, secret) = text.rsplit_once('-').unwrap();
    let forged: JoinToken = format!("{rest}-{}", secret.chars().rev().collect::<String>()).parse().unwrap();
    assert_eq!(forged.check(Some(&record), now), Err(TokenError::Unknown));
    token.check(Some(&record), now).unwrap();
    assert_eq!(forged.check(Some(&TokenRecord { used: true, ..record }), now), Err(TokenError::Unknown));
    assert_eq!(token.check(None, now), Err(TokenError::Unknown));
}

#[test]
fn stored_token_records_do_not_contain_the_secret() {
    let (token, record, _) = token_with_record();
    let stored = format!("{record:?}");
    assert!(!stored.contains(&format!("{:?}", token_secret(&token))), "{stored}");
}

fn token_secret(token: &JoinToken) -> [u8; 16] {
    crate::addr::from_hex(token.to_string().rsplit('-').next().unwrap()).unwrap()
}

proptest! {
    #[test]
    fn any_text_is_a_token_or_malformed(text in "(HM1)?-?[0-9a-fA-F-]{0,90}|\\PC*") {
        if let Ok(token) = text.parse::<JoinToken>() {
            prop_assert_eq!(token.to_string().parse(), Ok(token));
        }
    }

    #[test]
    fn any_bytes_are_a_request_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(authority().sign(&bytes, "n", SystemTime::now()).is_err());
    }
}
