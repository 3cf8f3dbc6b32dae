//! Fuzzes the relay's decoders: messages from other relays, port lists from other agents, and users' control requests.

use fuzzing::messages::{messages, valid_inputs};
use fuzzing::{choice, target};
use transport::NodeId;

use super::protocol::{Frame, PassedFd, RerouteMessage, StreamHeader};
use crate::control::ControlRequest;
use crate::local_fd::FdType;
use crate::names::{Port, PortList, PortName, SocketKind};
use crate::users::{PeerProcess, User};

#[test]
fn port_message_decoders_survive_fuzzing() {
    let valid = || {
        let (name, kind) = (PortName::try_from("ana/cache".to_owned()).unwrap(), SocketKind::Stream);
        let client = PeerProcess { node: "bravo".into(), pid: 7, program: "curl".into(), user: User::NOBODY };
        let passed_fd = PassedFd { fd_type: FdType::Accepted(client.clone()), offers_reroute: true, hops: 1 };
        let offer = RerouteMessage::Offer { node: NodeId([1; 32]), token: [2; 16], sent: 3 };
        let port = Port {
            name: name.clone(),
            kind: Some(kind),
            inode: 9,
            uid: 1000,
            gid: 1000,
            mode: 0o600,
            has_backlog: false,
        };
        [
            valid_inputs(0, "opening", &[StreamHeader::Connect { name, kind, client, has_address: false }]),
            valid_inputs(
                1,
                "frame",
                &[Frame::Message(vec![(1, passed_fd)]), Frame::Route(offer), Frame::Close { received: 5 }],
            ),
            valid_inputs(2, "listing", &[PortList { ports: vec![port], ..PortList::default() }]),
            valid_inputs(
                3,
                "question",
                &[
                    ControlRequest::Attach(NodeId([1; 32]), vec!["bravo:people".parse().unwrap()]),
                    ControlRequest::IdentifyClient(4),
                ],
            ),
        ]
        .concat()
    };
    let decoders = [
        messages::<StreamHeader>(),
        messages::<Frame>(),
        messages::<PortList>(),
        messages::<ControlRequest>(),
    ];
    target!("messages").valid_inputs(valid).run(choice(decoders));
}
