//! Runs scripts at a home whose job records are on the disk.

use std::time::Duration;

use cluster_tests::lab::{Program, User, programs_dir};
use tempfile::TempDir;

use crate::fixture::{Bench, Result};

/// A node's own files are in memory, but it sees a directory of the disk.
pub(crate) fn on_disk<T>(bench: &Bench, measure: impl FnOnce() -> Result<T>) -> Result<T> {
    let disk = TempDir::new_in(programs_dir()?)?;
    let mount =
        format!("mount --bind {} {RECORDS}; mount -o remount,bind,rw {RECORDS}", disk.path().display());
    run(bench, &format!("mkdir -p {RECORDS}; {mount}"))?;
    let measured = measure()?;
    run(bench, &format!("until umount {RECORDS}; do sleep 0.1; done")).map(|_| measured)
}

/// Runs a script at the first node, in which `$0` is `homing`.
pub(crate) fn run(bench: &Bench, script: &str) -> Result<String> {
    let home = bench.lab.node(1);
    let program = Program::new("sh").user(User::Root);
    let program = program.args(&["-ec", script, &home.homing_path()?.display().to_string()]);
    let finished = home.exec(&program)?.finish(TIMEOUT)?;
    match finished.code {
        0 => Ok(finished.text()),
        _ => Err(format!("{script}: {}", String::from_utf8_lossy(&finished.stderr)).into()),
    }
}

pub(crate) const RECORDS: &str = "/var/lib/homing/jobs";
const TIMEOUT: Duration = Duration::from_secs(900);
