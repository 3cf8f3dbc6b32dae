//! Fuzz test of the stored list of members.

use fuzzing::{Outcome, target};
use protocol::peer::Member;
use transport::NodeId;

use super::members::Members;

#[test]
fn lists_of_members() {
    let valid = || {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("members.json");
        let mut members = Members::default();
        members.upsert(Member {
            id: NodeId([3; 32]),
            name: "alpha".into(),
            addr: ([10, 0, 0, 1], 7749).into(),
        });
        members.save(&path).unwrap();
        vec![("members", std::fs::read(&path).unwrap())]
    };
    let words: &[&[u8]] = &[b"\"", b"[", b"{", b"null", b"1e999", b"\\u0000"];
    target!("members").valid_inputs(valid).dictionary(words).run(|input| {
        // Classify the error, because its text quotes the input.
        let rows = serde_json::from_slice(input).map_err(|error| error.classify());
        Outcome::from_result(&rows.map(|rows| Members::from_stored(rows).iter().count().min(3)))
    });
}
