//! Fuzzes the parsers for a node's own files, `/proc` and command-line arguments.

use std::fs;

use fuzzing::{Decoder, Outcome, choice, choice_input, target, text};

use crate::config::{self, NodeFile, UdpPortRange};
use crate::procfs;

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
            Outcome::from_result(&procfs::parse_process(7, stat, status).ok_or("no process"))
        }),
    ]));
}

#[test]
fn proc_files() {
    let valid = || {
        let head = |file: &str| {
            let mut text = fs::read(format!("/proc/self/{file}")).unwrap();
            text.truncate(2048);
            text.truncate(text.iter().rposition(|byte| *byte == b'\n').unwrap() + 1);
            text
        };
        vec![
            ("maps", choice_input(0, &head("maps"))),
            ("smaps", choice_input(1, &head("smaps"))),
            ("stat", choice_input(2, &head("stat"))),
            ("status", choice_input(3, &head("status"))),
        ]
    };
    let words: &[&[u8]] = &[
        b"\n",
        b"[vdso]",
        b"VmFlags:",
        b"SigBlk:",
        b")",
        b" (deleted)",
        b"7f00-8000 rwxp 00000000 fe:00 7 ",
    ];
    let text = |input: &[u8]| String::from_utf8_lossy(input).into_owned();
    let maps: Decoder = Box::new(move |input| {
        let maps = procfs::parse_maps(&text(input)).map_err(|error| error.to_string());
        Outcome::from_result(
            &maps.map(|maps| maps.iter().map(procfs::MapLine::is_vdso_related).collect::<Vec<_>>()),
        )
    });
    let flags: Decoder = Box::new(move |input| {
        Outcome::accepted(&procfs::parse_smaps(&text(input)).map(|maps| maps.len().min(4)).ok())
    });
    let stat: Decoder =
        Box::new(move |input| Outcome::from_result(&procfs::parse_stat(&text(input)).ok_or("no name")));
    let status: Decoder = Box::new(move |input| {
        Outcome::from_result(&procfs::parse_status(&text(input), "SigBlk").ok_or("no such line"))
    });
    target!("proc").valid_inputs(valid).dictionary(words).run(choice([maps, flags, stat, status]));
}
