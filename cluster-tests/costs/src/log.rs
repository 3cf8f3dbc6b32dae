//! The log of a run, with a line of tab-separated fields for each test that has ended.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use itertools::Itertools;

#[derive(Debug)]
pub(crate) struct Cost {
    /// nextest's ID of the test binary.
    pub(crate) binary: String,
    pub(crate) test: String,
    pub(crate) has_passed: bool,
    pub(crate) wall_s: f64,
    /// `None` if the kernel refuses the counter.
    pub(crate) cpu_s: Option<f64>,
}

/// Returns the last line of each test. A missing log is empty.
pub(crate) fn read(path: &Path) -> io::Result<Vec<Cost>> {
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        text => text?,
    };
    let newest_first = text.lines().rev().filter_map(Cost::parse);
    Ok(newest_first.unique_by(|cost| (cost.binary.clone(), cost.test.clone())).collect())
}

impl Cost {
    pub(crate) fn append_to(&self, path: &Path) -> io::Result<()> {
        let Cost { binary, test, wall_s, .. } = self;
        let result = if self.has_passed { PASSED } else { "failed" };
        let cpu_s = self.cpu_s.map_or("-".into(), |seconds| format!("{seconds:.3}"));
        // Other tests append at the same time, so the line must be one write.
        let line = format!("{binary}\t{test}\t{result}\t{wall_s:.3}\t{cpu_s}\n");
        File::options().create(true).append(true).open(path)?.write_all(line.as_bytes())
    }

    fn parse(line: &str) -> Option<Cost> {
        let (binary, test, result, wall_s, cpu_s) = line.split('\t').collect_tuple()?;
        Some(Cost {
            binary: binary.into(),
            test: test.into(),
            has_passed: result == PASSED,
            wall_s: wall_s.parse().ok()?,
            cpu_s: cpu_s.parse().ok(),
        })
    }
}

const PASSED: &str = "passed";
