//! Fuzzes the SWIM datagram decoder, and the failure detector with the datagrams that decode.

use std::time::Duration;

use foca::{Header, Member, Message, State};
use fuzzing::{codec_with_growth, target};
use policy::balance::NodeNumber;
use policy::gossip::MESSAGE_BYTES_MAX;

use super::{Action, Datagram, Event, MemberId, Swim};

fn member_id(node: u32) -> MemberId {
    MemberId { node: NodeNumber(node), incarnation: 1000 }
}

fn datagram(message: Message<MemberId>) -> Datagram {
    let updates = match message {
        Message::Announce | Message::TurnUndead => Vec::new(),
        _ => vec![Member::new(member_id(3), 1, State::Suspect), Member::new(member_id(1), 0, State::Alive)],
    };
    Datagram { header: Header { src: member_id(2), src_incarnation: 1, dst: member_id(1), message }, updates }
}

/// Feeds node 1 a valid datagram about nodes 2 and 3, then `hostile`, then only ticks.
fn feed_detector(hostile: Datagram) {
    let members = [1, 2, 3, 4].map(NodeNumber);
    let mut swim = Swim::new(member_id(1), Duration::ZERO, 1);
    let mut actions = swim.step(Event::MemberList(&members));
    for datagram in [datagram(Message::Gossip), hostile] {
        actions.extend(swim.step(Event::Received { now: Duration::ZERO, datagram }));
    }
    for _ in 0..40 {
        actions.extend(swim.step(Event::Tick { now: swim.next_tick_at() }));
    }
    for action in actions {
        match action {
            Action::Send { bytes, .. } => {
                assert!(bytes.len() <= MESSAGE_BYTES_MAX && Datagram::decode(&bytes).is_ok())
            }
            Action::Died(node) => assert!(members.contains(&node)),
        }
    }
    // At most the three other nodes plus this node's previous incarnation, in case it had to rejoin.
    assert!(swim.foca.iter_membership_state().len() <= members.len() && swim.alarms.len() < 40);
}

#[test]
fn fuzz_swim_datagrams() {
    let valid = || {
        let (subject, probe_number) = (member_id(3), 7);
        let messages = [
            ("ping", Message::Ping(probe_number)),
            ("ack", Message::Ack(probe_number)),
            ("ping-req", Message::PingReq { target: subject, probe_number }),
            ("indirect-ping", Message::IndirectPing { origin: subject, probe_number }),
            ("indirect-ack", Message::IndirectAck { target: subject, probe_number }),
            ("forwarded-ack", Message::ForwardedAck { origin: subject, probe_number }),
            ("announce", Message::Announce),
            ("feed", Message::Feed),
            ("gossip", Message::Gossip),
            ("turn-undead", Message::TurnUndead),
        ];
        messages.map(|(name, message)| (name, datagram(message).encode().unwrap())).to_vec()
    };
    let mut read = codec_with_growth(Datagram::decode, Datagram::encode, |_| 0);
    target!("watch").valid_inputs(valid).length_max(2 * MESSAGE_BYTES_MAX).run(|input| {
        if let Ok(datagram) = Datagram::decode(input) {
            feed_detector(datagram);
        }
        read(input)
    });
}
