//! Fuzzes the parsers for a node's own files, `/proc` and command-line arguments.

use fuzzing::{Outcome, choice, choice_input, target, text};

use crate::config::{self, NodeFile, UdpPortRange};
use crate::proc;

#[test]
fn file_and_argument_parsers_survive_fuzzing() {
    let valid = || {
        let node = NodeFile {
            cluster: "lab".into(),
            name: "alpha".into(),
            listen: ([10, 0, 0, 1], 7749).into(),
            announce: None,
            everywhere: false,
            server: false,
        };
        let status =
            "Name:\tx\nUid:\t1000\t1001\t1002\t1000\nGid:\t7\t8\t7\t7\nVmSize:\t9 kB\nVmRSS:\t 12 kB\n";
        let stat = "7 (a) R 9 (\n) S 1 7 7 0 -1 0 1 2 3 4 50 60 0 0 20 0 3 0 12345 1000 10 0";
        vec![
            ("node", choice_input(0, &serde_json::to_vec(&node).unwrap())),
            ("ports", choice_input(1, b"7750-8749")),
            ("name", choice_input(2, b"alpha-2")),
            ("proc", choice_input(3, format!("{stat}\0{status}").as_bytes())),
        ]
    };
    let dictionary: &[&[u8]] =
        &[b"\"", b"[", b"{", b"null", b"1e999", b"\\u0000", b") Z ", b"\nUid:\t", b"VmRSS:"];
    target!("texts").valid_inputs(valid).dictionary(dictionary).run(choice([
        text(
            |text| serde_json::from_str::<NodeFile>(text).map_err(|error| error.classify()),
            |file| serde_json::to_string(file).unwrap(),
        ),
        text(|text| text.parse::<UdpPortRange>().map_err(drop), UdpPortRange::to_string),
        text(|text| config::parse_node_name(text).map_err(drop), String::clone),
        Box::new(|input| {
            let text = String::from_utf8_lossy(input);
            let (stat, status) = text.split_once('\0').unwrap_or((&text, ""));
            Outcome::from_result(&proc::parse(7, stat, status).ok_or("no process"))
        }),
    ]));
}
