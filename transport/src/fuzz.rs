//! Fuzz tests for all decoders of this crate: frames, join messages, tokens, certificates and IDs.

use std::fmt::Debug;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use fuzzing::{Decoder, Outcome, choice, choice_input, codec, target, text};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, ReadBuf};

use crate::addr::{InvalidNodeId, from_hex};
use crate::channel::StreamKind;
use crate::frame::{FrameError, HEADER_BYTES_MAX, Reader, TAIL_BYTES_MAX, Writer};
use crate::identity::{CaPin, CertificateAuthority, JoinToken, NodeCertificate, NodeIdentity, TokenError};
use crate::join::{JoinGrant, JoinRefusal, JoinReply, JoinRequest};
use crate::version::{Protocol, Versions};
use crate::wire::{self, MESSAGE_BYTES_MAX, WireError};
use crate::{KeyHash, NodeId};

fn encoded<T: Serialize>(message: &T) -> Result<Vec<u8>, WireError> {
    let mut bytes = Vec::new();
    wire::encode(message, &mut bytes).map(|()| bytes)
}

fn message_decoder<T: Serialize + DeserializeOwned + Debug + 'static>() -> Decoder {
    codec(wire::decode::<T>, encoded)
}

fn token() -> JoinToken {
    let pin = CaPin([7; 16]);
    JoinToken::create(pin, Duration::from_secs(60), SystemTime::now()).unwrap().0
}

fn authority() -> CertificateAuthority {
    CertificateAuthority::create("lab", SystemTime::now()).unwrap()
}

/// A reader that returns at most `chunk_bytes` bytes per read.
struct ChunkedReader<'a> {
    rest: &'a [u8],
    chunk_bytes: usize,
}

impl AsyncRead for ChunkedReader<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (piece, rest) = self.rest.split_at(self.rest.len().min(self.chunk_bytes).min(to.remaining()));
        to.put_slice(piece);
        self.rest = rest;
        Poll::Ready(Ok(()))
    }
}

type ReceivedFrames = (Vec<(JoinRefusal, Bytes)>, Result<(), String>);

/// Reads all frames until the end of the stream or the first error.
fn read_frames(stream: &[u8], chunk_bytes: usize) -> ReceivedFrames {
    let reading = async {
        let mut reader = Reader::new(ChunkedReader { rest: stream, chunk_bytes });
        let mut received = Vec::new();
        loop {
            match reader.recv::<JoinRefusal>().await {
                Ok(Some((message, tail))) => {
                    assert!(tail.len() <= TAIL_BYTES_MAX);
                    received.push((message, tail));
                }
                Ok(None) => return (received, Ok(())),
                Err(FrameError::Truncated(read)) => {
                    assert!(read <= 8 + HEADER_BYTES_MAX + TAIL_BYTES_MAX);
                    return (received, Err("truncated".into()));
                }
                Err(error) => return (received, Err(format!("{error:?}"))),
            }
        }
    };
    match pin!(reading).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(received) => received,
        Poll::Pending => panic!("the in-memory stream must never return Pending"),
    }
}

#[test]
fn frames_decode_the_same_in_any_chunk_size() {
    let valid = || {
        let refusals = [
            JoinRefusal::NameTaken("bravo".into()),
            JoinRefusal::Token(TokenError::Used),
            JoinRefusal::Signing(String::new()),
        ];
        let mut stream = Vec::new();
        let mut writer = Writer::new(&mut stream);
        let written = async {
            for (refusal, tail) in refusals.iter().zip([&b"tail"[..], b"", &[9; 300]]) {
                writer.send(refusal, tail).await.unwrap();
            }
        };
        assert!(pin!(written).poll(&mut Context::from_waker(Waker::noop())).is_ready());
        vec![("three", choice_input(200, &stream)), ("byte-by-byte", choice_input(0, &stream))]
    };
    let target = target!("frames").valid_inputs(valid).length_max(64 * 1024);
    target.run(|input| {
        let (piece, stream) = input.split_first().unwrap_or((&0, &[]));
        let received = read_frames(stream, usize::from(*piece) + 1);
        assert_eq!(received, read_frames(stream, usize::MAX));
        let (messages, end) = &received;
        match end {
            Ok(()) => Outcome::accepted(&messages),
            Err(error) => Outcome::refused(&(messages.len().min(3), error)),
        }
    });
}

#[test]
fn join_messages() {
    let valid = || {
        let request = JoinRequest {
            token: token(),
            name: "bravo".into(),
            request_der: vec![0x30; 40],
            format: Default::default(),
        };
        let grant = JoinGrant {
            certificate_pem: "-----BEGIN".into(),
            authorities_pem: "-----BEGIN".into(),
            peers: vec!["10.0.0.1:7749".into(), "[fd00::1]:7749".into()],
        };
        let refused = JoinReply::Refused(JoinRefusal::Token(TokenError::Expired));
        vec![
            ("request", choice_input(0, &encoded(&request).unwrap())),
            ("granted", choice_input(1, &encoded(&JoinReply::Granted(grant)).unwrap())),
            ("refused", choice_input(1, &encoded(&refused).unwrap())),
        ]
    };
    let target = target!("join").valid_inputs(valid).length_max(MESSAGE_BYTES_MAX);
    target.run(choice([message_decoder::<JoinRequest>(), message_decoder::<JoinReply>()]));
}

#[test]
fn token_and_id_strings() {
    let valid = || {
        let id = NodeId([0x5a; 32]).to_hex().into_bytes();
        vec![
            ("token", choice_input(0, token().to_string().as_bytes())),
            ("node", choice_input(1, &id)),
            ("key", choice_input(2, &id)),
            ("offer", choice_input(3, b"homing-join/1")),
            ("channel", choice_input(4, &[4])),
        ]
    };
    let offer: Decoder = Box::new(|input| {
        let negotiated = Versions::simulating_newest(2).parse_alpn(input);
        if let Some((protocol, _)) = negotiated {
            assert!(Versions::simulating_newest(2).alpn_ids(&[protocol]).iter().any(|offer| offer == input));
        }
        Outcome::from_result(&negotiated.ok_or("not offered"))
    });
    let channel: Decoder = Box::new(|input| {
        Outcome::from_result(&StreamKind::from_repr(*input.first().unwrap_or(&0)).ok_or("unknown channel"))
    });
    target!("texts").valid_inputs(valid).dictionary(&[b"HM1-", b"-", b"homing/2", b"homing-warden/1"]).run(
        choice([
            text(str::parse::<JoinToken>, JoinToken::to_string),
            text(str::parse::<NodeId>, |id| id.to_hex()),
            text(|hex| from_hex(hex).map(KeyHash).ok_or(InvalidNodeId), KeyHash::to_string),
            offer,
            channel,
        ]),
    );
    assert_eq!(Versions::simulating_newest(2).parse_alpn(b"homing/2"), Some((Protocol::Agent, 2)));
}

#[test]
fn untrusted_certificates() {
    let valid = || {
        let dir = tempfile::tempdir().unwrap();
        authority().issue("bravo", SystemTime::now()).unwrap().save(dir.path()).unwrap();
        let pem = std::fs::read(dir.path().join("node.crt")).unwrap();
        let der = CertificateDer::from_pem_slice(&pem).unwrap().to_vec();
        vec![("der", choice_input(0, &der)), ("pem", choice_input(1, &pem))]
    };
    let der: Decoder = Box::new(|input| Outcome::from_result(&NodeCertificate::parse(&input.into())));
    let pem: Decoder = Box::new(|input| {
        let read = CertificateDer::from_pem_slice(input).map_err(|error| format!("{error:?}"));
        Outcome::from_result(
            &read.and_then(|der| NodeCertificate::parse(&der).map_err(|error| error.to_string())),
        )
    });
    target!("certificates").valid_inputs(valid).run(choice([der, pem]));
}

#[test]
fn untrusted_signing_requests() {
    let valid = || vec![("request", NodeIdentity::generate_key_and_csr().unwrap().1)];
    let authority = authority();
    let now = SystemTime::now();
    target!("signing-requests").valid_inputs(valid).run(|request| {
        let signed = authority.sign(request, "bravo", now).map(|pem| {
            let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
            let node = NodeCertificate::parse(&certificate).unwrap();
            assert_eq!(node.name, "bravo", "the name must not depend on the signing request");
        });
        Outcome::from_result(&signed)
    });
}
