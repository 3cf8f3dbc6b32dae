//! A test program whose every output line depends on all its earlier work, and that exits when a stop file appears.

use std::time::Duration;

use cluster_tests::check::Difference;
use cluster_tests::lab::{LabNode, Program, RunningProgram, User};
use cluster_tests::support::{WAIT_TIMEOUT, is_full};

/// A script in which three threads take turns modifying a 4 MiB heap and print hashes of its contents.
const SCRIPT: &str = r#"
import hashlib, os, queue, sys, threading, time
stop, count, pause = sys.argv[1], int(sys.argv[2]), float(sys.argv[3])
heap = [bytearray([number]) * 65536 for number in range(64)]
asks, answers = [queue.SimpleQueue() for _ in range(3)], queue.SimpleQueue()
def work(ask):
    while True:
        number = ask.get()
        page = heap[number % len(heap)]
        digest = hashlib.sha256(page).digest()
        page[number * 7919 % 65536] = digest[0]
        answers.put(digest.hex()[:16])
for ask in asks:
    threading.Thread(target=work, args=(ask,), daemon=True).start()
number = 0
while number < count if count else not os.path.exists(stop):
    asks[number % 3].put(number)
    print(number, answers.get(), flush=True)
    number += 1
    time.sleep(pause)
"#;

pub(crate) struct Worker<'a> {
    home: &'a LabNode,
    stop_file: String,
    user: User,
    pub(crate) running: RunningProgram,
}

impl Worker<'_> {
    pub(crate) fn start<'a>(home: &'a LabNode, name: &str, user: User) -> Worker<'a> {
        let stop_file = format!("/tmp/stop-{name}");
        // The pause between two lines leaves CPU time for other tests.
        let pause_s = if is_full() { "0.002" } else { "0.01" };
        let program = Program::new("python3").args(&["-c", SCRIPT, &stop_file, "0", pause_s]).user(user);
        let worker = Worker { home, stop_file, user, running: home.exec(&program).unwrap() };
        worker.wait_for_progress();
        worker
    }

    pub(crate) fn pid(&self) -> u32 {
        self.running.pid()
    }

    /// Waits until the worker has written a few more lines.
    #[track_caller]
    pub(crate) fn wait_for_progress(&self) {
        let before = self.lines();
        let progress =
            self.running.wait_for_output(WAIT_TIMEOUT, |output| lines(output) >= before + MORE_LINES);
        progress.unwrap_or_else(|error| panic!("the worker made no progress after {before} lines: {error}"));
    }

    /// Returns the number of lines written so far.
    pub(crate) fn lines(&self) -> usize {
        lines(&self.running.output_so_far())
    }

    /// Stops the worker, asserts that its output matches a native run, and returns the number of lines.
    pub(crate) fn finish(self) -> usize {
        self.home.write_file(&self.stop_file, b"").unwrap();
        let moved = self.running.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(moved.code, 0, "{}", String::from_utf8_lossy(&moved.stderr));
        let count = lines(&moved.output);
        let program = Program::new("python3").args(&["-c", SCRIPT, &self.stop_file, &count.to_string(), "0"]);
        let native = self.home.exec(&program.user(self.user)).unwrap().finish(NATIVE_TIMEOUT).unwrap();
        if let Some(difference) = Difference::between(&native.output, &moved.output) {
            panic!("the output differs from the native run: {difference}");
        }
        count
    }
}

fn lines(output: &[u8]) -> usize {
    output.iter().filter(|&&byte| byte == b'\n').count()
}

/// Enough lines to show that every thread makes progress.
const MORE_LINES: usize = 12;

const NATIVE_TIMEOUT: Duration = Duration::from_secs(300);
