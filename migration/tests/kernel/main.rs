//! Tests of tracing, write tracking and restoring, on real processes.

mod confined;
mod round_trip;
mod tracking;
mod waiter;

use libtest_mimic::{Arguments, Trial};

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    if let [verb, pid] = words.as_slice()
        && verb == round_trip::CAPTURE_LOOP_FLAG
    {
        return round_trip::capture_in_a_loop(pid.parse().expect("the argument should be a PID"));
    }
    let mut trials = Vec::new();
    // The last test of `tracking` changes the whole process.
    for (tests, needs_root) in
        [(&waiter::TESTS[..], false), (&round_trip::TESTS, true), (&tracking::TESTS, true)]
    {
        trials.extend(tests.iter().map(|&(name, test)| {
            let run = move || {
                test();
                Ok(())
            };
            Trial::test(name, run).with_ignored_flag(needs_root)
        }));
    }
    // Tracing and creating namespaces require a process with one thread, which the built-in harness does not provide.
    libtest_mimic::run(&Arguments { test_threads: Some(1), ..Arguments::from_args() }, trials).exit()
}
