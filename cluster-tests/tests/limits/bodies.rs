//! Tests of the UID of a body, the count of its effects, and its mappings when it is confined.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, homing};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate, wait_for};
use serde_json::Value;

use crate::limits::subject::LimitsProgram;

/// A body must not share its UID with a user of the guest, who could then signal it.
pub(crate) fn uid(ground: Backend) {
    let lab = cluster(ground, 2);
    let mut subject = LimitsProgram::start(&lab, "heap 1");
    subject.migrate_and_check(&lab, "n2");
    let uid = fs::metadata(format!("/proc/{}", lab.node(2).bodies().unwrap()[0])).unwrap().uid();
    assert!(uid > SSSD_UID_MAX, "the body has UID {uid}");
}

pub(crate) fn effects(ground: Backend) {
    let lab = cluster(ground, 2);
    let running = run_away(&lab, &[], READER);
    let row = || {
        let listed = lab.node(1).homing(&["ps", "--json"]).unwrap().output;
        let listed: Value = serde_json::from_slice(&listed).unwrap();
        listed["processes"].as_array().unwrap().iter().find(|row| row["pid"] == running.pid()).cloned()
    };
    let effects = || row().and_then(|row| row["effects"].as_u64()).unwrap_or(0);
    wait_for("the count of its 1000 reads", || effects() >= 1000);
}

pub(crate) fn confined_page(ground: Backend) {
    let lab = cluster(ground, 2);
    let running = run_away(&lab, &["--confine", "compute"], MAPPER);
    assert_eq!(
        running.finish(WAIT_TIMEOUT).unwrap().text(),
        "ready\n4096 ENODEV\n4096 mapped\n4097 ENODEV\ndone"
    );
}

/// Starts a Python script with these flags of `run`, and runs it to completion on `n2`.
fn run_away(lab: &Lab, flags: &[&str], script: &str) -> RunningProgram {
    let run = Program::new(homing().unwrap()).args(&["run"]).args(flags);
    let mut running = lab.node(1).exec(&run.args(&["--", "python3", "-u", "-c", script])).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    migrate(lab, running.pid(), "n2");
    writeln!(running.stdin().unwrap()).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"done\n")).unwrap();
    running
}

/// The default of `ldap_idmap_range_max`.
const SSSD_UID_MAX: u32 = 2_000_200_000;

/// Python calls `preadv2`; an offset of -1 stands for the file position.
const READER: &str = r#"
import os, signal
source = os.open("/usr/bin/bash", os.O_RDONLY)
input("ready\n")
for _ in range(1000):
    os.preadv(source, [bytearray(1)], -1, os.RWF_HIPRI)
assert os.lseek(source, 0, os.SEEK_CUR) == 1000
print("done")
signal.pause()
"#;

const MAPPER: &str = r#"
import errno, mmap, os
os.mkdir("/tmp/dconf")
data, flag = (os.open(path, os.O_RDWR | os.O_CREAT, 0o600) for path in ("/tmp/data", "/tmp/dconf/user"))
for file in data, flag:
    os.ftruncate(file, 8192)
input("ready\n")
for file, length in (data, 4096), (flag, 4096), (flag, 4097):
    try:
        mmap.mmap(file, length, prot=mmap.PROT_READ)
        print(length, "mapped")
    except OSError as error:
        print(length, errno.errorcode[error.errno])
print("done")
"#;
