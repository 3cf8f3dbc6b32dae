//! Tests of warden endpoints with allowed, unknown and misbehaving peers.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{LOOPBACK, with_timeout};
use crate::addr::{KeyHash, sha256};
use crate::channel::StreamKind;
use crate::endpoint::admission::VALIDATED_PER_ADDRESS_MAX;
use crate::endpoint::listener::HANDSHAKE_TIMEOUT;
use crate::endpoint::{
    CLOSE_NORMAL, CertificateProblem, Closed, Connection, EndpointError, Executor, Options, Peer,
    RESET_UNKNOWN_CHANNEL, TrafficProfile, WardenEndpoint, config, dial, tls,
};
use crate::frame::{FrameError, FrameReceiver, FrameSender};
use crate::identity::WardenKey;
use crate::version::{Protocol, Versions};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Ping(u64);

const ANY_PORT: RangeInclusive<u16> = 0..=0;

fn warden() -> WardenEndpoint {
    warden_with(Options::default())
}

fn warden_with(options: Options) -> WardenEndpoint {
    WardenEndpoint::bind(&WardenKey::generate().unwrap(), LOOPBACK, ANY_PORT, options).unwrap()
}

/// Connects the first endpoint to the second and returns both ends of the connection.
async fn connect_pair(dialler: &WardenEndpoint, listener: &WardenEndpoint) -> (Connection, Connection) {
    listener.allow_peer(dialler.key_hash());
    let (dialled, accepted) = tokio::join!(
        dialler.connect(listener.local_addr(), listener.key_hash()),
        with_timeout(listener.accept())
    );
    (dialled.unwrap(), accepted.unwrap())
}

#[tokio::test]
async fn wardens_with_allowed_keys_exchange_frames() {
    exchange_pings(warden(), warden()).await;
}

#[tokio::test]
async fn wardens_exchange_frames_on_a_local_set() {
    let local = || warden_with(Options { executor: Executor::Local, ..Options::default() });
    tokio::task::LocalSet::new().run_until(async { exchange_pings(local(), local()).await }).await;
}

#[tokio::test]
async fn a_standby_thread_acknowledges_data_while_the_event_loop_is_blocked() {
    let home =
        warden_with(Options { standby_interval: Some(Duration::from_millis(10)), ..Options::default() });
    let (home_addr, home_key, key) = (home.local_addr(), home.key_hash(), WardenKey::generate().unwrap());
    home.allow_peer(key.hash());
    let (report_blocked, blocked) = tokio::sync::oneshot::channel();
    let (unblock, unblocked) = std::sync::mpsc::channel();
    let guest = async move {
        let guest = WardenEndpoint::bind(&key, LOOPBACK, ANY_PORT, Options::default()).unwrap();
        let connection = guest.connect(home_addr, home_key).await.unwrap();
        let (mut sender, mut receiver) = connection.open(StreamKind::Calls).await.unwrap();
        blocked.await.unwrap();
        for number in 0..3 {
            let sent_at = Instant::now();
            sender.send_bytes(&Ping(number), Bytes::new()).await.unwrap();
            while guest.poll_last_acked_send_time(&connection) < Some(sent_at) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        unblock.send(()).unwrap();
        receiver.recv::<Ping>().await.unwrap().unwrap().0
    };
    let guest = tokio::task::spawn_blocking(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(with_timeout(guest))
    });
    let connection = with_timeout(home.accept()).await.unwrap();
    let (_, mut sender, mut receiver) = with_timeout(connection.accept()).await.unwrap();
    report_blocked.send(()).unwrap();
    unblocked.recv().unwrap();
    for number in 0..3 {
        assert_eq!(with_timeout(receiver.recv::<Ping>()).await.unwrap().unwrap().0, Ping(number));
    }
    sender.send_bytes(&Ping(3), Bytes::new()).await.unwrap();
    assert_eq!(guest.await.unwrap(), Ping(3));
}

#[tokio::test]
async fn either_side_can_exceed_the_initial_stream_limit() {
    let (home, guest) = (warden(), warden());
    let (dialled, accepted) = connect_pair(&home, &guest).await;
    let mut open_streams = Vec::new();
    for (opener, acceptor) in [(&dialled, &accepted), (&accepted, &dialled)] {
        for _ in 0..4 * config::WARDEN_STREAMS_INITIAL {
            let opened = with_timeout(opener.open(StreamKind::Calls)).await.unwrap();
            open_streams.push((opened, with_timeout(acceptor.accept()).await.unwrap()));
        }
    }
}

async fn exchange_pings(home: WardenEndpoint, guest: WardenEndpoint) {
    let (dialled, accepted) = connect_pair(&home, &guest).await;
    assert_eq!(*dialled.peer(), Peer::Warden(guest.key_hash()));
    assert_eq!(*accepted.peer(), Peer::Warden(home.key_hash()));
    assert_eq!((dialled.version(), accepted.version()), (1, 1));

    let (mut sender, mut receiver) = dialled.open(StreamKind::Calls).await.unwrap();
    sender.send(&Ping(7), b"there").await.unwrap();
    sender.finish();
    let (channel, mut peer_sender, mut peer_receiver) = with_timeout(accepted.accept()).await.unwrap();
    assert_eq!(channel, StreamKind::Calls);
    assert_eq!(peer_receiver.recv().await.unwrap().unwrap(), (Ping(7), Bytes::from_static(b"there")));
    assert!(peer_receiver.recv::<Ping>().await.unwrap().is_none());
    peer_sender.send_bytes(&Ping(8), Bytes::from(vec![1; 100_000])).await.unwrap();
    let (pong, tail) = receiver.recv::<Ping>().await.unwrap().unwrap();
    assert_eq!((pong, tail.len()), (Ping(8), 100_000));
    assert!(dialled.bytes_received() > 100_000 && accepted.bytes_sent() > 100_000);

    dialled.close(77, "enough");
    assert_eq!(with_timeout(accepted.closed()).await, Closed::ByPeer { code: 77, reason: "enough".into() });
    assert_eq!(with_timeout(dialled.closed()).await, Closed::Locally);
    assert!(with_timeout(accepted.accept()).await.is_none());
}

/// A stream on which every ping is echoed.
struct EchoStream {
    sender: FrameSender,
    peer_receiver: FrameReceiver,
    peer_sender: FrameSender,
    receiver: FrameReceiver,
    number: u64,
}

impl EchoStream {
    async fn open(dialled: &Connection, accepted: &Connection) -> EchoStream {
        let (mut sender, receiver) = dialled.open(StreamKind::Calls).await.unwrap();
        sender.send(&Ping(0), b"").await.unwrap();
        let (_, peer_sender, mut peer_receiver) = with_timeout(accepted.accept()).await.unwrap();
        assert_eq!(with_timeout(peer_receiver.recv::<Ping>()).await.unwrap().unwrap().0, Ping(0));
        EchoStream { sender, peer_receiver, peer_sender, receiver, number: 0 }
    }

    async fn exchange_pings(&mut self) {
        for _ in 0..10 {
            self.number += 1;
            let ping = Ping(self.number);
            self.sender.send(&ping, b"").await.unwrap();
            assert_eq!(with_timeout(self.peer_receiver.recv::<Ping>()).await.unwrap().unwrap().0, ping);
            self.peer_sender.send(&ping, b"").await.unwrap();
            assert_eq!(with_timeout(self.receiver.recv::<Ping>()).await.unwrap().unwrap().0, ping);
        }
    }
}

#[tokio::test]
async fn both_sides_may_change_their_addresses() {
    let [guest, home] = [2, 3].map(|host| {
        let (key, ip) = (WardenKey::generate().unwrap(), Ipv4Addr::new(127, 0, 0, host).into());
        WardenEndpoint::bind(&key, ip, ANY_PORT, Options::default()).unwrap()
    });
    assert!(!guest.handle_address_change().unwrap(), "the address has not changed yet");
    let (dialled, accepted) = connect_pair(&guest, &home).await;
    let mut stream = EchoStream::open(&dialled, &accepted).await;
    stream.exchange_pings().await;
    // QUIC itself handles an address change of the client.
    guest.rebind().unwrap();
    stream.exchange_pings().await;
    assert_eq!(accepted.remote_address(), (LOOPBACK, guest.local_addr().port()).into());
    // An address change of the server needs `allow_peer_roaming`.
    guest.allow_peer_roaming(&dialled);
    home.rebind().unwrap();
    let moved = Instant::now();
    stream.exchange_pings().await;
    assert!(
        guest.poll_last_acked_send_time(&dialled).unwrap() > moved
            && home.poll_last_acked_send_time(&accepted).unwrap() > moved
    );
    stream.exchange_pings().await;
    assert_eq!(dialled.remote_address(), home.local_addr(), "QUIC must still see the original address");
}

#[tokio::test]
async fn a_thousand_ping_pongs() {
    let (home, guest) = (warden(), warden());
    let (dialled, accepted) = connect_pair(&home, &guest).await;
    let echo = tokio::spawn(async move {
        let (_, mut sender, mut receiver) = accepted.accept().await.unwrap();
        while let Some((Ping(n), tail)) = receiver.recv::<Ping>().await.unwrap() {
            sender.send(&Ping(n + 1), &tail).await.unwrap();
        }
        sender.finish();
        accepted.closed().await
    });
    let (mut sender, mut receiver) = dialled.open(StreamKind::Calls).await.unwrap();
    for n in 0..1000 {
        sender.send(&Ping(n), &[3; 64]).await.unwrap();
        let (reply, tail) = with_timeout(receiver.recv::<Ping>()).await.unwrap().unwrap();
        assert_eq!((reply, &tail[..]), (Ping(n + 1), &[3; 64][..]));
    }
    sender.finish();
    assert!(with_timeout(receiver.recv::<Ping>()).await.unwrap().is_none());
    home.close().await;
    assert!(matches!(with_timeout(echo).await.unwrap(), Closed::ByPeer { code: 0, .. }));
}

#[tokio::test]
async fn a_connection_outlives_its_endpoints() {
    let (home, guest) = (warden(), warden());
    let (dialled, accepted) = connect_pair(&home, &guest).await;
    let (home_addr, home_key) = (home.local_addr(), home.key_hash());
    drop((home, guest));
    let (mut sender, _receiver) = dialled.open(StreamKind::Control).await.unwrap();
    sender.send(&Ping(5), b"").await.unwrap();
    let (_, _sender, mut receiver) = with_timeout(accepted.accept()).await.unwrap();
    assert_eq!(with_timeout(receiver.recv::<Ping>()).await.unwrap().unwrap().0, Ping(5));
    assert!(warden().connect(home_addr, home_key).await.is_err());
}

#[tokio::test]
async fn bulk_arrives_bit_exact() {
    const BATCH_BYTES: usize = 1024 * 1024;
    const BATCHES: u8 = 64;
    let (home, guest) =
        (warden_with(Options { profile: TrafficProfile::Bulk, ..Options::default() }), warden());
    let (dialled, accepted) = connect_pair(&home, &guest).await;
    let batch = |n: u8| -> Vec<u8> { (0..251).cycle().take(BATCH_BYTES).map(|byte: u8| n ^ byte).collect() };

    let receiving = tokio::spawn(async move {
        let (_, mut sender, mut receiver) = accepted.accept().await.unwrap();
        let mut bytes = Vec::new();
        while let Some((Ping(_), tail)) = receiver.recv::<Ping>().await.unwrap() {
            bytes.extend_from_slice(&tail);
        }
        sender.send(&Ping(0), &sha256(&bytes)).await.unwrap();
        sender.finish();
        accepted.closed().await;
    });
    let (mut sender, mut receiver) = dialled.open(StreamKind::Pages).await.unwrap();
    let mut sent = Vec::new();
    for n in 0..BATCHES {
        sent.extend_from_slice(&batch(n));
        with_timeout(sender.send_bytes(&Ping(n.into()), Bytes::from(batch(n)))).await.unwrap();
    }
    sender.finish();
    let (_, hash) = with_timeout(receiver.recv::<Ping>()).await.unwrap().unwrap();
    assert_eq!(&hash[..], sha256(&sent));
    dialled.close(CLOSE_NORMAL, "done");
    receiving.await.unwrap();
}

#[tokio::test]
async fn a_key_that_was_not_announced_is_refused_by_either_side() {
    let (home, guest, stranger) = (warden(), warden(), warden());
    guest.allow_peer(home.key_hash());

    let refused = stranger.connect(guest.local_addr(), guest.key_hash()).await;
    assert!(
        matches!(refused, Err(EndpointError::Refused { problem: CertificateProblem::WrongKey, .. })),
        "{refused:?}"
    );
    let wrong_peer = home.connect(guest.local_addr(), stranger.key_hash()).await;
    assert!(
        matches!(wrong_peer, Err(EndpointError::WrongPeer { problem: CertificateProblem::WrongKey, .. })),
        "{wrong_peer:?}"
    );

    // Neither connection reached the guest, and the allowed peer can still connect.
    let (_, accepted) = connect_pair(&home, &guest).await;
    assert_eq!(*accepted.peer(), Peer::Warden(home.key_hash()));
    guest.disallow_peer(home.key_hash());
    let late = home.connect(guest.local_addr(), guest.key_hash()).await;
    assert!(matches!(late, Err(EndpointError::Refused { .. })), "{late:?}");
}

#[tokio::test]
async fn a_version_mismatch_error_lists_both_sides_versions() {
    let newer = warden_with(Options { versions: Versions::simulating_newest(3), ..Options::default() });
    let guest = warden();
    guest.allow_peer(newer.key_hash());
    let error = newer.connect(guest.local_addr(), guest.key_hash()).await.unwrap_err();
    let text = error.to_string();
    assert!(text.contains("supports version 1 and this side 3, 2"), "{text}");
}

#[tokio::test]
async fn the_newest_common_version_is_negotiated() {
    let newer = warden_with(Options { versions: Versions::simulating_newest(2), ..Options::default() });
    let (dialled, accepted) = connect_pair(&newer, &warden()).await;
    assert_eq!((dialled.version(), accepted.version()), (1, 1));
}

#[tokio::test]
async fn connecting_to_a_closed_udp_port_reports_the_address() {
    let silent = UdpSocket::bind((LOOPBACK, 0)).unwrap().local_addr().unwrap();
    let error = warden().connect(silent, KeyHash([0; 32])).await.unwrap_err();
    assert!(matches!(error, EndpointError::NoReply { addr } if addr == silent), "{error:?}");
}

#[tokio::test]
async fn an_exhausted_udp_port_range_is_reported() {
    let taken = UdpSocket::bind((LOOPBACK, 0)).unwrap();
    let port = taken.local_addr().unwrap().port();
    let key = WardenKey::generate().unwrap();
    let error = WardenEndpoint::bind(&key, LOOPBACK, port..=port, Options::default()).unwrap_err();
    assert!(matches!(error, EndpointError::NoFreePort { first, last, .. } if (first, last) == (port, port)));
}

#[tokio::test]
async fn garbage_datagrams_do_not_disturb_connections() {
    let (home, guest) = (warden(), warden());
    let garbage_sender = UdpSocket::bind((LOOPBACK, 0)).unwrap();
    let (dialled, accepted) = connect_pair(&home, &guest).await;
    for (n, first) in (0..2000).zip((0..=u8::MAX).cycle()) {
        // Cover every first byte, and so both long and short QUIC headers, with a plausible version.
        let mut datagram = vec![first; 8 + n % 1400];
        datagram[1..5].copy_from_slice(&[0, 0, 0, 1]);
        garbage_sender.send_to(&datagram, guest.local_addr()).unwrap();
    }
    let (mut sender, _) = dialled.open(StreamKind::Control).await.unwrap();
    sender.send(&Ping(1), b"").await.unwrap();
    assert!(with_timeout(accepted.accept()).await.is_some());
    connect_pair(&warden(), &guest).await;
}

/// Connects as an allowed warden and returns the raw QUIC connection, so that a test can violate the protocol.
async fn connect_raw(guest: &WardenEndpoint) -> (quinn::Connection, Connection) {
    let key = WardenKey::generate().unwrap();
    guest.allow_peer(key.hash());
    let versions = Versions::default();
    let offers = versions.alpn_ids(&[Protocol::Warden]);
    let verifier = Arc::new(tls::PinnedKeys::new([guest.key_hash()]));
    let transport = config::warden_transport(&Options::default(), &Default::default());
    let client = tls::client_config(Some(key.tls_credentials()), verifier, offers, transport).unwrap();
    let endpoint = quinn::Endpoint::client(SocketAddr::new(LOOPBACK, 0)).unwrap();
    let (dialled, accepted) =
        tokio::join!(dial::dial(&endpoint, client, guest.local_addr(), &versions), guest.accept());
    (dialled.unwrap().0, accepted.unwrap())
}

#[tokio::test]
async fn an_unknown_channel_resets_only_its_stream() {
    let guest = warden();
    let (raw, accepted) = connect_raw(&guest).await;
    let next = (1..=u8::MAX).find(|byte| StreamKind::from_repr(*byte).is_none()).unwrap();
    for byte in [0, next, 255] {
        let (mut sender, mut receiver) = raw.open_bi().await.unwrap();
        sender.write_all(&[byte]).await.unwrap();
        let skipping = tokio::spawn({
            let accepted = accepted.clone();
            async move { accepted.accept().await.map(|(channel, ..)| channel) }
        });
        let reset = with_timeout(receiver.read_chunk(1, true)).await.unwrap_err();
        assert_eq!(reset, quinn::ReadError::Reset(RESET_UNKNOWN_CHANNEL.into()));
        let (mut sender, _receiver) = raw.open_bi().await.unwrap();
        sender.write_all(&[StreamKind::Pages as u8]).await.unwrap();
        assert_eq!(with_timeout(skipping).await.unwrap(), Some(StreamKind::Pages));
    }
}

#[tokio::test]
async fn a_silent_stream_does_not_block_others_and_is_accepted_later() {
    let guest = warden();
    let (raw, accepted) = connect_raw(&guest).await;
    let (mut silent, _receiver) = raw.open_bi().await.unwrap();
    // The peer sees a stream only once data is sent on it or on a later stream, so the second stream reveals the first.
    let (mut second, _receiver) = raw.open_bi().await.unwrap();
    second.write_all(&[StreamKind::Calls as u8]).await.unwrap();
    // Flow control may block the first stream until the second one is read.
    assert_eq!(with_timeout(accepted.accept()).await.unwrap().0, StreamKind::Calls);
    assert!(timeout(Duration::from_millis(50), accepted.accept()).await.is_err());
    silent.write_all(&[StreamKind::Control as u8]).await.unwrap();
    assert_eq!(with_timeout(accepted.accept()).await.unwrap().0, StreamKind::Control);
}

#[tokio::test]
async fn a_frame_beyond_the_limit_ends_the_stream_and_not_the_connection() {
    let guest = warden();
    let (raw, accepted) = connect_raw(&guest).await;
    let (mut sender, _receiver) = raw.open_bi().await.unwrap();
    sender.write_all(&[StreamKind::Calls as u8, 255, 255, 255, 255, 0, 0, 0, 0]).await.unwrap();
    let (_, _sender, mut receiver) = with_timeout(accepted.accept()).await.unwrap();
    assert!(matches!(with_timeout(receiver.recv::<Ping>()).await, Err(FrameError::HeaderTooLong(_))));
    drop(receiver);
    assert_eq!(with_timeout(sender.stopped()).await.unwrap(), Some(quinn::VarInt::from_u32(0)));
    assert!(raw.close_reason().is_none());
}

/// A sender that exceeds the connection window blocks, however many streams it uses.
#[tokio::test]
async fn unread_data_is_bounded_per_connection() {
    let guest = warden();
    let (raw, accepted) = connect_raw(&guest).await;
    let mut streams = Vec::new();
    for _ in 0..4 {
        let (mut sender, receiver) = raw.open_bi().await.unwrap();
        while matches!(timeout(BLOCKED_AFTER, sender.write(&[0; 64 * 1024])).await, Ok(Ok(_))) {}
        streams.push((sender, receiver));
    }
    let (buffered, limit) =
        (accepted.bytes_received(), u64::from(config::FlowControlLimits::WARDEN.connection_bytes));
    assert!(
        (limit * 9 / 10..limit * 11 / 10).contains(&buffered),
        "received {buffered} bytes, but the limit is {limit}"
    );
}

/// An attacker can replay another peer's initial packets or spoof its address.
#[tokio::test]
async fn abandoned_initial_packets_do_not_lock_out_peers() {
    let (guest, home) = (warden(), warden());
    guest.allow_peer(home.key_hash());
    for _ in 0..2 * VALIDATED_PER_ADDRESS_MAX {
        abandon_handshake(guest.local_addr(), Forwarded::InitialOnly).await;
    }
    // A listener without a free slot would refuse this connection, not delay it.
    home.connect(guest.local_addr(), guest.key_hash()).await.unwrap();
}

/// Stalled handshakes hold the slots of their address until they time out.
#[tokio::test]
#[ignore = "needs the whole machine"]
async fn stalled_handshakes_release_their_slots() {
    let (guest, home) = (warden(), warden());
    guest.allow_peer(home.key_hash());
    let mut validated = 0;
    while validated < VALIDATED_PER_ADDRESS_MAX {
        validated += usize::from(abandon_handshake(guest.local_addr(), Forwarded::AddressValidation).await);
    }
    let started_at = Instant::now();
    while home.connect(guest.local_addr(), guest.key_hash()).await.is_err() {
        assert!(
            started_at.elapsed() < 3 * HANDSHAKE_TIMEOUT,
            "no handshake slot is free after {:?}",
            started_at.elapsed()
        );
    }
    assert!(started_at.elapsed() > HANDSHAKE_TIMEOUT / 2, "the handshake slots were never exhausted");
}

/// How much of a client's handshake is forwarded to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Forwarded {
    /// Only the initial packet.
    InitialOnly,
    /// Also the packet that validates the client's address, if the server sends a Retry.
    AddressValidation,
}

/// Starts a handshake from a new address and abandons it. Returns true if the address was validated.
async fn abandon_handshake(to: SocketAddr, forwarded: Forwarded) -> bool {
    let proxy = tokio::net::UdpSocket::bind((LOOPBACK, 0)).await.unwrap();
    let address = proxy.local_addr().unwrap();
    let mut dialling = JoinSet::new();
    dialling.spawn(async move { drop(warden().connect(address, KeyHash([0; 32])).await) });
    let mut datagram = [0; 8192];
    let (length, dialler) = with_timeout(proxy.recv_from(&mut datagram)).await.unwrap();
    proxy.send_to(&datagram[..length], to).await.unwrap();
    if forwarded == Forwarded::InitialOnly {
        return false;
    }
    let reply = loop {
        let (length, from) = with_timeout(proxy.recv_from(&mut datagram)).await.unwrap();
        if from == to {
            break &datagram[..length];
        }
    };
    // Check the packet type in the long header (RFC 9000, 17.2).
    if reply[0] & 0xf0 != RETRY {
        return false;
    }
    proxy.send_to(reply, dialler).await.unwrap();
    let token = reply[reply.len() - RETRY_TAG_BYTES - 8..reply.len() - RETRY_TAG_BYTES].to_vec();
    loop {
        let (length, from) = with_timeout(proxy.recv_from(&mut datagram)).await.unwrap();
        if from == dialler && datagram[..length].windows(token.len()).any(|part| part == token) {
            proxy.send_to(&datagram[..length], to).await.unwrap();
            return true;
        }
    }
}

const RETRY: u8 = 0xf0;

/// Length of the integrity tag that follows the token in a Retry packet.
const RETRY_TAG_BYTES: usize = 16;

/// A write that takes longer than this is considered blocked by flow control.
const BLOCKED_AFTER: Duration = Duration::from_millis(500);
