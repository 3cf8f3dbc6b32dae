//! A program that has come home is indistinguishable from one that never left.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Backend, Program};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, wait_for};

use super::migrate_and_verify;

/// Uses an idle server that was not started through homing.
pub(crate) fn a_server_is_unchanged_after_coming_home(backend: Backend) {
    let lab = cluster(backend, 3);
    let home = lab.node(1);
    home.write_file("/tmp/page", b"served by n1\n").unwrap();
    let serve = ["-m", "http.server", "8000", "--directory", "/tmp"];
    let server = home.exec(&Program::new("python3").args(&serve)).unwrap();
    wait_for("the server to reply", || fetch_page(home.address()).is_some());
    let part = server.main_process();
    let mut before = proc_snapshot(part.outer_pid);
    wait_for("the server to become idle", || {
        thread::sleep(IDLE_INTERVAL);
        let previous = std::mem::replace(&mut before, proc_snapshot(part.outer_pid));
        previous == before && before["status Threads"] == "1"
    });
    assert!(before.len() > SNAPSHOT_ENTRIES_MIN && before["status TracerPid"] == "0", "{before:?}");
    for route in [&[2, 1][..], &[3, 2, 1], &[2, 3, 2, 1]] {
        route.iter().for_each(|&to| migrate_and_verify(&lab, part, to));
        let after = proc_snapshot(part.outer_pid);
        for (key, value) in &before {
            assert_eq!(
                differing_lines(after.get(key), value),
                [""; 0],
                "{key} changed after the route {route:?}"
            );
        }
        assert_eq!(after.len(), before.len());
        assert_eq!(fetch_page(home.address()).as_deref(), Some("served by n1\n"));
    }
}

/// Returns the lines that occur in only one of the two texts.
fn differing_lines<'a>(one: Option<&'a String>, other: &'a str) -> Vec<&'a str> {
    let (one, other): (Vec<_>, Vec<_>) =
        (one.map_or("", |text| text).lines().collect(), other.lines().collect());
    let only = |these: &[&'a str], those: &[&'a str]| {
        these.iter().filter(|line| !those.contains(line)).copied().collect::<Vec<_>>()
    };
    [only(&one, &other), only(&other, &one)].concat()
}

/// Fetches the test page and returns its body.
fn fetch_page(server: Ipv4Addr) -> Option<String> {
    let mut connection = TcpStream::connect_timeout(&(server, 8000).into(), WAIT_TIMEOUT).ok()?;
    connection.set_read_timeout(Some(WAIT_TIMEOUT)).ok()?;
    connection.write_all(b"GET /page HTTP/1.0\r\n\r\n").ok()?;
    let mut response = String::new();
    connection.read_to_string(&mut response).ok()?;
    Some(response.split_once("\r\n\r\n")?.1.to_owned())
}

/// Returns what `/proc` shows of an idle process.
fn proc_snapshot(pid: u32) -> BTreeMap<String, String> {
    let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap();
    let link = |name: &str| fs::read_link(format!("/proc/{pid}/{name}")).unwrap().display().to_string();
    let mut snapshot = BTreeMap::new();
    for name in ["maps", "limits", "cmdline", "environ", "comm", "cgroup", "oom_score_adj", "mountinfo"] {
        snapshot.insert(name.to_owned(), read(name));
    }
    for name in ["exe", "cwd", "root", "ns/mnt", "ns/net", "ns/pid", "ns/time", "ns/user", "ns/uts"] {
        snapshot.insert(name.to_owned(), link(name));
    }
    let status = read("status");
    for line in status.lines().filter_map(|line| line.split_once(":\t")) {
        if STATUS_FIELDS.contains(&line.0) {
            snapshot.insert(format!("status {}", line.0), line.1.trim().to_owned());
        }
    }
    for entry in fs::read_dir(format!("/proc/{pid}/fd")).unwrap() {
        let name = format!("fd/{}", entry.unwrap().file_name().to_str().unwrap());
        snapshot.insert(name.clone(), link(&name));
    }
    snapshot.insert("modified code pages".into(), dirty_text(&read("smaps")).join(", "));
    snapshot
}

/// Returns the executable file mappings that have privately modified pages.
fn dirty_text(smaps: &str) -> Vec<String> {
    let mut dirty = Vec::new();
    let mut mapping = "";
    for line in smaps.lines() {
        let mut words = line.split_whitespace();
        match (words.next().unwrap_or_default(), words.next().unwrap_or_default()) {
            ("Private_Dirty:", amount)
                if amount != "0" && mapping.contains(" r-xp ") && mapping.contains('/') =>
            {
                dirty.push(format!("{mapping}: {amount} KiB"));
            }
            (range, protection) if !range.ends_with(':') && protection.len() == 4 => mapping = line,
            _ => {}
        }
    }
    dirty
}

const STATUS_FIELDS: [&str; 22] = [
    "Name",
    "Umask",
    "Tgid",
    "Pid",
    "PPid",
    "TracerPid",
    "Uid",
    "Gid",
    "FDSize",
    "Groups",
    "NSpid",
    "Threads",
    "SigPnd",
    "ShdPnd",
    "SigBlk",
    "SigIgn",
    "SigCgt",
    "CapPrm",
    "CapEff",
    "NoNewPrivs",
    "Seccomp",
    "Seccomp_filters",
];
const SNAPSHOT_ENTRIES_MIN: usize = 40;

/// A process whose state is unchanged over this interval is considered idle.
const IDLE_INTERVAL: Duration = Duration::from_millis(300);
