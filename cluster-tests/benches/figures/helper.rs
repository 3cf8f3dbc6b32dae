//! Runs a benchmark program outside the nodes for as long as a measurement needs it.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use cluster_tests::programs::BenchProgram;

use crate::fixture::{Bench, Result, host_path, path};

/// A program that prints a line when it is ready, and exits when its standard input is closed.
pub(crate) struct Helper(Child);

impl Helper {
    pub(crate) fn start(bench: &Bench, program: BenchProgram, args: &[&str]) -> Result<Helper> {
        let mut command = Command::new(host_path(bench.lab.node(1), &path(program)));
        let mut helper = Helper(command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let output = helper.0.stdout.take().ok_or("the helper's stdout is not a pipe")?;
        BufReader::new(output).lines().next().ok_or(format!("{} did not start", program.name()))??;
        Ok(helper)
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        // Waiting closes its standard input.
        let _ = self.0.wait();
    }
}
