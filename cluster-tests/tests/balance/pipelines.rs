//! Pipelines whose processes the balancer migrates while they are blocked on each other.

use cluster_tests::lab::{Backend, Lab, Program, homing};
use cluster_tests::support::{WAIT_TIMEOUT, repetitions};

use super::events;

/// GNU parallel feeds each worker from a process that ignores the count of its `write`.
pub(crate) fn parallel_pipe_gives_native_output(backend: Backend) {
    let lab = Lab::new(backend, 4).unwrap();
    lab.start_balancing(&["--part", "--cpus", "1", "--speed", "1"]).unwrap();
    let run = |prefix: &[&str]| {
        let program = Program::new("env").args(&[prefix, &["sh", "-c", SCRIPT]].concat());
        let finished = lab.node(1).exec(&program).unwrap().finish(3 * WAIT_TIMEOUT).unwrap();
        assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
        finished.text()
    };
    let (native, homing, rounds) = (run(&["SECONDS_PER_PART=0"]), homing().unwrap(), repetitions(1, 50));
    let slow_run = ["SECONDS_PER_PART=0.02", homing.to_str().unwrap(), "run", "--"];
    for round in 1..=rounds {
        assert_eq!(run(&slow_run), native, "round {round}:\n{}", events(&lab));
    }
    let moves = events(&lab).matches(": moved n").count();
    println!("{rounds} runs gave the native output; the event log has {moves} migrations");
    assert!(moves > 0, "{}", events(&lab));
}

/// Each worker reads about 50 parts, computes after each, and prints the digest of its input.
const SCRIPT: &str = r#"seq 1100000 | parallel -j8 --pipe --keep-order --quote perl -MDigest::MD5 -e '
    my $digest = Digest::MD5->new;
    while (read STDIN, my $part, 20000) {
        $digest->add($part);
        $parts++;
        while ((times)[0] < $parts * $ENV{SECONDS_PER_PART}) { $sum += $_ for 1 .. 200000 }
    }
    print $digest->hexdigest, "\n"'"#;
