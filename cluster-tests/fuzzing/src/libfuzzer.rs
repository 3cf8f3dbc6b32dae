//! Lets libFuzzer search for a failing input.
//!
//! libFuzzer takes its options from the environment and never returns, so a test runs itself again in a child process.

use std::path::Path;
use std::process::Command;
use std::{env, fs, io, thread};

use crate::pool::Entry;
use crate::{FailureKind, Finding};

/// The settings of one search.
pub(crate) struct Search<'a> {
    pub(crate) corpus: &'a [Entry],
    pub(crate) dictionary: &'a [&'a [u8]],
    pub(crate) length_max: usize,
    pub(crate) seconds: u64,
    pub(crate) seed: u64,
}

impl Search<'_> {
    /// Searches with `dir` as its working directory. Returns libFuzzer's last statistics or its finding.
    pub(crate) fn run(
        &self,
        dir: &Path,
        check: impl FnMut(&[u8]) -> Result<(), Finding>,
    ) -> io::Result<Result<String, Finding>> {
        match env::var_os(DIR_VARIABLE) {
            None => return self.run_child(dir),
            Some(chosen) if chosen == dir => drive(check),
            // The child is meant for a later target of the same test.
            Some(_) => {}
        }
        Ok(Ok(String::new()))
    }

    fn run_child(&self, dir: &Path) -> io::Result<Result<String, Finding>> {
        self.prepare(dir)?;
        let Search { length_max, seconds, seed, .. } = self;
        let dictionary = if self.dictionary.is_empty() { "" } else { " -dict=dictionary" };
        let options = format!(
            "corpus -exact_artifact_path=finding -max_len={length_max} -max_total_time={seconds} -seed={seed} \
             -timeout={HANG_TIMEOUT_S} -use_value_profile=1{dictionary}"
        );
        let output = Command::new(env::current_exe()?)
            .args(["--exact", thread::current().name().unwrap_or_default(), "--nocapture"])
            .env(DIR_VARIABLE, dir)
            .env("BOLERO_LIBFUZZER_ARGS", options)
            .env("RUST_BACKTRACE", "0")
            .current_dir(dir)
            .output()?;
        let log = String::from_utf8_lossy(&output.stderr);
        // The last line of statistics precedes any report.
        let end =
            log.rfind("exec/s").and_then(|at| log[..at].rfind('\n')).map_or(&*log, |start| &log[start + 1..]);
        if output.status.success() && end.contains("DONE") {
            return Ok(Ok(end.lines().next().unwrap_or_default().to_owned()));
        }
        let input = fs::read(dir.join("finding")).unwrap_or_default();
        let count =
            end.trim_start_matches('#').split_whitespace().next().and_then(|count| count.parse().ok());
        Ok(Err(Finding { kind: FailureKind::Crashed(end.to_owned()), input, inputs: count.unwrap_or(0) }))
    }

    fn prepare(&self, dir: &Path) -> io::Result<()> {
        if dir.exists() {
            fs::remove_dir_all(dir)?;
        }
        fs::create_dir_all(dir.join("corpus"))?;
        for (number, entry) in self.corpus.iter().enumerate() {
            fs::write(dir.join(format!("corpus/{number}")), &entry.input)?;
        }
        let line = |word: &&[u8]| {
            format!("\"{}\"\n", word.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>())
        };
        fs::write(dir.join("dictionary"), self.dictionary.iter().map(line).collect::<String>())
    }
}

/// Hands this process to libFuzzer, which saves the input when the process aborts.
#[cfg(fuzzing_libfuzzer)]
fn drive(mut check: impl FnMut(&[u8]) -> Result<(), Finding>) {
    let check = std::sync::Mutex::new(&mut check);
    bolero::check!().for_each(|input: &[u8]| {
        if let Ok(Err(finding)) = check.lock().map(|mut check| check(input)) {
            eprintln!("{}", finding.kind);
            std::process::abort();
        }
    });
}

#[cfg(not(fuzzing_libfuzzer))]
fn drive(_: impl FnMut(&[u8]) -> Result<(), Finding>) {
    panic!("this build has no libFuzzer; use `cluster-tests/run --endurance libfuzzer`");
}

/// In the child, the working directory of the target to search. A test can have several targets.
const DIR_VARIABLE: &str = "HOMING_FUZZ_DIR";

/// An input that runs this long is treated as a hang.
const HANG_TIMEOUT_S: u32 = 20;
