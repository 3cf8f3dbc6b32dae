//! Fuzzes the relay's decoders: messages from other relays, listings from other agents, and users' control requests.

use fuzzing::messages::{all, messages};
use fuzzing::{choice, target};
use transport::NodeId;

use super::protocol::{Frame, Opening, Right, Route};
use crate::control::Question;
use crate::end::Object;
use crate::names::{Kind, Listing, Name, Port};
use crate::users::{Party, User};

#[test]
fn messages_about_ports() {
    let valid = || {
        let (name, kind) = (Name::try_from("ana/cache".to_owned()).unwrap(), Kind::Stream);
        let client = Party { node: "bravo".into(), pid: 7, program: "curl".into(), user: User::NOBODY };
        let right = Right { object: Object::Accepted(client.clone()), leads: true, hops: 1 };
        let offer = Route::Offer { node: NodeId([1; 32]), token: [2; 16], sent: 3 };
        let port = Port {
            name: name.clone(),
            kind: Some(kind),
            inode: 9,
            uid: 1000,
            gid: 1000,
            mode: 0o600,
            is_busy: false,
        };
        [
            all(0, "opening", &[Opening::Connect { name, kind, client, has_address: false }]),
            all(
                1,
                "frame",
                &[Frame::Message(vec![(1, right)]), Frame::Route(offer), Frame::Close { received: 5 }],
            ),
            all(2, "listing", &[Listing { ports: vec![port], ..Listing::default() }]),
            all(
                3,
                "question",
                &[Question::Attach(NodeId([1; 32]), vec!["bravo:people".parse().unwrap()]), Question::Who(4)],
            ),
        ]
        .concat()
    };
    let decoders =
        [messages::<Opening>(), messages::<Frame>(), messages::<Listing>(), messages::<Question>()];
    target!("messages").valid(valid).run(choice(decoders));
}
