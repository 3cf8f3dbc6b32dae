//! Tests of large packets on a path that loses datagrams.

use std::net::SocketAddr;

use bytes::Bytes;
use tokio::net::UdpSocket;

use super::{LOOPBACK, with_timeout};
use crate::channel::StreamKind;
use crate::endpoint::fragments::{DATAGRAM_BYTES, is_fragment};
use crate::endpoint::{Options, PacketSize, WardenEndpoint};
use crate::identity::WardenKey;

/// Forwards datagrams between `server` and one client forever. It drops every `drop_every`th, and counts the fragments.
async fn forward(path: &UdpSocket, server: SocketAddr, drop_every: usize, fragments: &mut usize) {
    let (mut buffer, mut client) = (vec![0; 1 << 16], None);
    for number in 1_usize.. {
        let (length, from) = path.recv_from(&mut buffer).await.unwrap();
        assert!(length <= DATAGRAM_BYTES, "a datagram of {length} bytes would not pass every path");
        *fragments += usize::from(is_fragment(&buffer[..length]));
        let to = if from == server { client.unwrap() } else { server };
        client.get_or_insert(from);
        if !number.is_multiple_of(drop_every) {
            path.send_to(&buffer[..length], to).await.unwrap();
        }
    }
}

/// Sends data over a lossy path, checks that it arrives, and returns the number of fragments on the path.
async fn transfer(drop_every: usize, mebibytes: u32) -> usize {
    let [sender, receiver] = [(); 2].map(|()| {
        let options = Options { packet_size: PacketSize::Large, ..Options::default() };
        WardenEndpoint::bind(&WardenKey::generate().unwrap(), LOOPBACK, 0..=0, options).unwrap()
    });
    receiver.allow_peer(sender.key_hash());
    let path = UdpSocket::bind((LOOPBACK, 0)).await.unwrap();
    let data: Bytes = (0..mebibytes << 18).flat_map(u32::to_le_bytes).collect();
    let send = async {
        let connection = sender.connect(path.local_addr().unwrap(), receiver.key_hash()).await.unwrap();
        let (mut frames, _replies) = connection.open(StreamKind::Calls).await.unwrap();
        for chunk in data.chunks(1 << 16) {
            frames.send(&0_u8, chunk).await.unwrap();
        }
        frames.finish();
        connection.closed().await;
    };
    let receive = async {
        let connection = receiver.accept().await.unwrap();
        let (_, _replies, mut frames) = connection.accept().await.unwrap();
        let mut received = Vec::new();
        while let Some((_, tail)) = frames.recv::<u8>().await.unwrap() {
            received.extend_from_slice(&tail);
        }
        received
    };
    let mut fragments = 0;
    tokio::select! {
        received = with_timeout(receive) => assert!(received == data, "the data changed"),
        () = send => panic!("the connection ended"),
        () = forward(&path, receiver.local_addr(), drop_every, &mut fragments) => unreachable!(),
    }
    fragments
}

#[tokio::test]
async fn data_arrives_in_fragments_although_some_are_lost() {
    assert!(transfer(200, 1).await > 500);
}

/// In large packets the data takes 3,500 fragments, and a quarter of the packets would be sent again.
#[tokio::test]
async fn packets_shrink_when_loss_persists() {
    let fragments = transfer(50, 4).await;
    assert!(fragments < 2500, "{fragments} fragments were sent");
}

#[tokio::test]
async fn data_arrives_although_every_large_packet_is_lost() {
    assert!(transfer(10, 1).await > 0);
}
