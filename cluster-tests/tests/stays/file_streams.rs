//! A guest reads files ahead and writes them behind, and programs cannot tell.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User};
use cluster_tests::support::{
    Rng, WAIT_TIMEOUT, by_tier, call_counts, cluster, migrate, repetitions, wait_for,
};

use crate::stays::file_cache::{finish, start_script};

const SCRIPT: &str = include_str!("../../programs/file_streams.py");

/// Waits until the guest has answered many calls of a process. Before Linux 6.8, home makes no snapshots or grants.
pub(crate) fn wait_for_answers(lab: &Lab, pid: u32, count: u64) {
    wait_for("answers at the guest", || {
        let (answered, forwarded) = call_counts(lab, pid);
        (if has_snapshots_and_grants() { answered } else { forwarded }) > count
    });
}

pub(crate) fn has_snapshots_and_grants() -> bool {
    let has_them = machine::sys::stat::cached_stat(File::open("/").unwrap().as_fd(), c"").is_ok();
    // The product probes in the same way, so a broken probe would turn off the feature and its tests.
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let version: Vec<u32> = release.split(['.', '-']).take(2).flat_map(|part| part.trim().parse()).collect();
    assert!(has_them || version < vec![6, 8], "Linux {release} should support them");
    has_them
}

fn proceed(running: &mut RunningProgram) -> impl Write + use<> {
    let mut stdin = running.stdin().unwrap();
    writeln!(stdin).unwrap();
    stdin
}

/// The source is open before each migration, and changes now and then.
pub(crate) fn a_copy_is_exact_through_migrations_and_stops(backend: Backend) {
    let (lab, seed) = (cluster(backend, 3), Rng::new().below(1 << 30).to_string());
    // nsenter stops when its child does, and is not continued with it, so a shell stands between them.
    let mut running = start_script(&lab, &["sh", "-c", r#""$@"; exit"#, "sh"], SCRIPT, &["copy", &seed]);
    let pid = running.child("python3", WAIT_TIMEOUT).unwrap().pid;
    let signal = |name| lab.node(1).run(&["kill", name, &pid.to_string()]).unwrap();
    let stdin = proceed(&mut running);
    for (index, to) in ["n2", "n3", "home"].into_iter().cycle().take(by_tier(6, 12, 600)).enumerate() {
        // A process that is stopped at home cannot leave.
        let is_stopped = index % 2 == 1 && to != "n2";
        is_stopped.then(|| signal("-STOP"));
        migrate(&lab, pid, to);
        is_stopped.then(|| signal("-CONT"));
        let printed = running.output_so_far().len();
        let progress = running.wait_for_output(WAIT_TIMEOUT, |output| output.len() > printed);
        assert!(progress.is_ok(), "{}{}", running.stderr_so_far(), lab.node(2).logs());
        if index == 0 {
            wait_for_answers(&lab, pid, 1000);
        }
    }
    drop(stdin);
    finish(&lab, running);
}

pub(crate) fn a_file_from_before_the_migration_is_read_ahead(backend: Backend) {
    let lab = cluster(backend, 2);
    let mut running = start_script(&lab, &[], SCRIPT, &["scan"]);
    migrate(&lab, running.pid(), "n2");
    let stdin = proceed(&mut running);
    wait_for_answers(&lab, running.pid(), 3000);
    drop(stdin);
    finish(&lab, running);
}

pub(crate) fn a_shared_offset_stays_at_home(backend: Backend) {
    let lab = cluster(backend, 2);
    let mut running = start_script(&lab, &[], SCRIPT, &["share"]);
    migrate(&lab, running.pid(), "n2");
    proceed(&mut running);
    finish(&lab, running);
}

pub(crate) fn a_private_mapping_shows_earlier_writes(backend: Backend) {
    let lab = cluster(backend, 2);
    let mut running = start_script(&lab, &[], SCRIPT, &["mapped"]);
    migrate(&lab, running.pid(), "n2");
    let stdin = proceed(&mut running);
    let checked = running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"checked\n"));
    assert!(checked.is_ok(), "{}", running.stderr_so_far());
    wait_for_answers(&lab, running.pid(), 100);
    drop(stdin);
    finish(&lab, running);
}

/// The reader is at home first, and then on another guest, so that its pipes and socket become direct channels.
pub(crate) fn an_announced_write_is_never_missed(backend: Backend) {
    let lab = cluster(backend, 3);
    for reader_node in [None, Some("n3")] {
        let rounds = by_tier(20, 40, 10_000);
        let mut running = start_script(&lab, &[], SCRIPT, &["announce", &rounds.to_string()]);
        let writer = String::from_utf8(running.output_so_far()).unwrap().trim().parse().unwrap();
        migrate(&lab, writer, "n2");
        reader_node.inspect(|node| migrate(&lab, running.pid(), node));
        let stdin = proceed(&mut running);
        let limit = WAIT_TIMEOUT * u32::try_from(repetitions(1, 25)).unwrap();
        let checked = running.wait_for_output(limit, |output| output.ends_with(b"no missing line\n"));
        assert!(checked.is_ok(), "{}{}", running.stderr_so_far(), lab.node(2).logs());
        if reader_node.is_none() {
            wait_for_answers(&lab, writer, 20 * rounds as u64);
        }
        drop(stdin);
        finish(&lab, running);
    }
}

/// Starts a writer of [`LOG`] on a guest.
fn start_writer(lab: &Lab, how: &str) -> RunningProgram {
    let mut running = start_script(lab, &["sh", "-c", r#""$@"; echo $?"#, "sh"], SCRIPT, &["end", how, LOG]);
    migrate(lab, writer_pid(&running), "n2");
    proceed(&mut running);
    running
}

fn writer_pid(running: &RunningProgram) -> u32 {
    running.child("python3", WAIT_TIMEOUT).unwrap().pid
}

fn log_bytes(lab: &Lab) -> u64 {
    lab.node(1).run(&["stat", "-c%s", LOG]).unwrap().text().parse().unwrap()
}

pub(crate) fn a_writer_that_ends_loses_no_line(backend: Backend) {
    let lab = cluster(backend, 2);
    for (how, status) in [("exit", 4), ("exec", 1), ("fault", 139), ("unblock", 140)] {
        assert_eq!(finish(&lab, start_writer(&lab, how)), format!("ready\n{status}"));
        assert_eq!(log_bytes(&lab), 2000 * LINE_BYTES, "{how}");
    }
    for (signal, status) in [("-USR1", 3), ("-TERM", 143), ("-KILL", 137)] {
        let running = start_writer(&lab, "never");
        let pid = writer_pid(&running);
        wait_for_answers(&lab, pid, 2000);
        lab.node(1).run(&["kill", signal, &pid.to_string()]).unwrap();
        assert_eq!(finish(&lab, running), format!("ready\n{status}"));
    }
}

/// A write that is forwarded at that moment fails in the program, which then exits with 1, so this is repeated.
pub(crate) fn a_write_that_fails_late_ends_the_program(backend: Backend) {
    let lab = cluster(backend, 2);
    // With a limit that is known beforehand, the program itself gets the error.
    let launcher = ["sh", "-c", r#"prlimit --fsize=33000 "$@"; echo $?"#, "sh"];
    let mut running = start_script(&lab, &launcher, SCRIPT, &["end", "never", LOG]);
    migrate(&lab, writer_pid(&running), "n2");
    proceed(&mut running);
    assert_eq!((finish(&lab, running).as_str(), log_bytes(&lab)), ("ready\n1", 33_000));
    if !has_snapshots_and_grants() {
        return;
    }

    wait_for("a late failure", || {
        let running = start_writer(&lab, "never");
        let pid = writer_pid(&running);
        wait_for_answers(&lab, pid, 2000);
        let limit =
            Program::new("prlimit").args(&["--fsize=1", "--pid", &pid.to_string()]).user(User::Worker);
        finish(&lab, lab.node(1).exec(&limit).unwrap());
        let output = finish(&lab, running);
        assert!(["ready\n1", "ready\n75"].contains(&output.as_str()), "{output}");
        output.ends_with("75")
    });
    let events = || lab.node(1).homing(&["events"]).unwrap().text();
    wait_for("the event", || events().contains("failed after the call had returned: File too large"));
}

const LOG: &str = "/tmp/log";
const LINE_BYTES: u64 = 11;
