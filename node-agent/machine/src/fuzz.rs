//! Fuzzes the parsers for a node's own files, `/proc` and command-line arguments.

use fuzzing::{Outcome, choice, chosen, target, text};

use crate::config::{self, NodeFile, Ports};
use crate::proc;

#[test]
fn texts_of_files_and_command_lines() {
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
            ("node", chosen(0, &serde_json::to_vec(&node).unwrap())),
            ("ports", chosen(1, b"7750-8749")),
            ("name", chosen(2, b"alpha-2")),
            ("proc", chosen(3, format!("{stat}\0{status}").as_bytes())),
        ]
    };
    let words: &[&[u8]] =
        &[b"\"", b"[", b"{", b"null", b"1e999", b"\\u0000", b") Z ", b"\nUid:\t", b"VmRSS:"];
    target!("texts").valid(valid).words(words).run(choice([
        text(
            |text| serde_json::from_str::<NodeFile>(text).map_err(|error| error.classify()),
            |file| serde_json::to_string(file).unwrap(),
        ),
        text(|text| text.parse::<Ports>().map_err(drop), Ports::to_string),
        text(|text| config::node_name(text).map_err(drop), String::clone),
        Box::new(|input| {
            let text = String::from_utf8_lossy(input);
            let (stat, status) = text.split_once('\0').unwrap_or((&text, ""));
            Outcome::of(&proc::parse(7, stat, status).ok_or("no process"))
        }),
    ]));
}
