//! Runs a test binary for nextest.

use std::collections::HashSet;
use std::env;
use std::io::{self, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitCode, ExitStatus, Stdio};
use std::time::Instant;

use perf_event::Builder;
use perf_event::events::Software;

use crate::log::{self, Cost};

pub(crate) fn run(log: &Path, program: &str, args: &[String]) -> io::Result<ExitCode> {
    let mut command = Command::new(program);
    command.args(args);
    let binary = env::var("NEXTEST_BINARY_ID").map_err(io::Error::other)?;
    let status = match env::var("NEXTEST_TEST_NAME") {
        Ok(test) => measure(command, binary, test, log)?,
        Err(_) => list_unpassed(command, &binary, log)?,
    };
    if let Some(signal) = status.signal() {
        eprintln!("the test has died of signal {signal}");
    }
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

fn measure(mut command: Command, binary: String, test: String, log: &Path) -> io::Result<ExitStatus> {
    // Agents move processes between cgroups, and the end of a PID namespace discards their resource usage. Every descendant
    // inherits this counter instead.
    let counter = Builder::new(Software::TASK_CLOCK).inherit(true).enabled(true).build();
    let started_at = Instant::now();
    let status = command.status()?;
    let cpu_s = counter.and_then(|mut counter| counter.read()).ok().map(|ns| ns as f64 / 1e9);
    let wall_s = started_at.elapsed().as_secs_f64();
    Cost { binary, test, has_passed: status.success(), wall_s, cpu_s }.append_to(log)?;
    Ok(status)
}

/// Prints libtest's terse list, without the tests that have passed.
fn list_unpassed(mut command: Command, binary: &str, log: &Path) -> io::Result<ExitStatus> {
    let passed = log::read(log)?.into_iter().filter(|cost| cost.has_passed && cost.binary == binary);
    let passed: HashSet<String> = passed.map(|cost| format!("{}: test", cost.test)).collect();
    let (output, mut stdout) = (command.stderr(Stdio::inherit()).output()?, io::stdout().lock());
    for line in String::from_utf8_lossy(&output.stdout).lines().filter(|line| !passed.contains(*line)) {
        writeln!(stdout, "{line}")?;
    }
    Ok(output.status)
}
