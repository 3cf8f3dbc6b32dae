//! Reads the variables with which users turn features off for a program and its descendants.

use std::iter;

use super::{process, read_bytes};
use crate::pid::LocalPid;

/// The environment with which a process was started.
#[derive(Debug)]
pub struct Environment(Vec<u8>);

impl Environment {
    /// Iterates over the environments of a process and of its user's ancestors. Those count too, because a program can
    /// start another with an empty environment.
    pub fn of_lineage(pid: LocalPid) -> impl Iterator<Item = Environment> {
        let lineage = iter::successors(process(pid), |child| {
            process(child.parent).filter(|parent| parent.uids == child.uids)
        });
        let files = lineage.take(ANCESTORS_MAX).map(|process| format!("/proc/{}/environ", process.pid));
        files.flat_map(read_bytes).map(Environment)
    }

    /// Returns the value of a variable.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        let mut variables = self.0.split(|byte| *byte == 0);
        variables.find_map(|variable| variable.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
    }
}

const ANCESTORS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_name_matches() {
        let environment = Environment(b"A=1\0NAME_X=off\0B=\0C=x=y".to_vec());
        let values = ["A", "NAME", "B", "C"].map(|name| environment.get(name));
        assert_eq!(values, [Some(&b"1"[..]), None, Some(b""), Some(b"x=y")]);
    }
}
