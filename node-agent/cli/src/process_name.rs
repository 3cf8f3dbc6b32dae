//! The name by which a user refers to a process: `HOME/PID`, or `PID` for a process of this node.

use std::fmt;
use std::str::FromStr;

use protocol::view::ProcessRef;

use super::values;

/// A process as it is named on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessName {
    /// The process's home, or `None` for this node.
    pub home: Option<String>,
    /// The PID at home.
    pub pid: u32,
}

/// The error for a text that names no process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the argument is not a PID, nor HOME/PID such as alpha/4711")]
pub struct InvalidProcessName;

impl ProcessName {
    /// Returns the shortest name that a process has at the node `here`.
    pub(super) fn seen_from(here: &str, process: &ProcessRef) -> ProcessName {
        ProcessName { home: (process.home != here).then(|| process.home.clone()), pid: process.pid }
    }
}

impl FromStr for ProcessName {
    type Err = InvalidProcessName;

    fn from_str(text: &str) -> Result<ProcessName, InvalidProcessName> {
        let (home, pid) = match text.split_once('/') {
            Some((home, pid)) => (Some(values::parse_valid_node(home).map_err(|_| InvalidProcessName)?), pid),
            None => (None, text),
        };
        Ok(ProcessName { home, pid: pid.parse().map_err(|_| InvalidProcessName)? })
    }
}

impl fmt::Display for ProcessName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.home {
            Some(home) => write!(f, "{home}/{}", self.pid),
            None => write!(f, "{}", self.pid),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_a_pid_with_an_optional_home() {
        for (text, shown) in [("71", "71"), ("alpha/71", "alpha/71"), ("Lab_3.example.org/71", "lab-3/71")] {
            assert_eq!(text.parse::<ProcessName>().unwrap().to_string(), shown);
        }
        for bad in
            ["", "/", "/71", "alpha/", "alpha", "alpha/x", "alpha/-1", "a/b/71", "home/71", "4294967296"]
        {
            assert_eq!(bad.parse::<ProcessName>(), Err(InvalidProcessName), "{bad}");
        }
    }
}
