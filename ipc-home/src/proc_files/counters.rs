//! The `/proc` files that report memory use and CPU time. Programs keep them open and reread them, so every read is
//! corrected.

use serde::{Deserialize, Serialize};

/// A `/proc/PID` file with usage counters; see proc_pid_stat(5) and the related pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Counters {
    /// `/proc/PID/stat`.
    Stat,
    /// `/proc/PID/statm`.
    Statm,
    /// `/proc/PID/status`.
    Status,
}

impl Counters {
    /// Guesses the file from the start of its content. This saves checking the descriptor's path on unrelated reads.
    pub(crate) fn like(text: &[u8]) -> Option<Counters> {
        let digits = text.iter().take(20).take_while(|byte| byte.is_ascii_digit()).count();
        match text[digits..] {
            _ if text.starts_with(b"Name:\t") => Some(Counters::Status),
            _ if digits == 0 || !text.ends_with(b"\n") => None,
            [b' ', b'(', ..] => Some(Counters::Stat),
            [b' ', b'0'..=b'9', ..] => Some(Counters::Statm),
            _ => None,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Counters::Stat => "stat",
            Counters::Statm => "statm",
            Counters::Status => "status",
        }
    }

    /// Returns the deputy's file content with the memory counters replaced by the body's, and `ticks` added to the four
    /// CPU times.
    pub(crate) fn merged(self, of_deputy: &str, of_body: &str, ticks: [u64; 4]) -> Option<String> {
        match self {
            Counters::Statm => {
                (of_deputy.split(' ').count() == of_body.split(' ').count()).then(|| of_body.to_owned())
            }
            Counters::Status => Some(
                of_deputy
                    .split_inclusive('\n')
                    .map(|line| status_line(line, of_body).unwrap_or(line))
                    .collect(),
            ),
            Counters::Stat => {
                let (head, fields) = of_deputy.rsplit_once(") ")?;
                let mut fields: Vec<String> = fields.split(' ').map(str::to_owned).collect();
                let own: Vec<&str> = of_body.rsplit_once(") ")?.1.split(' ').collect();
                for (field, more) in fields.iter_mut().skip(UTIME).zip(ticks) {
                    *field = field.parse::<u64>().ok()?.saturating_add(more).to_string();
                }
                for at in [VSIZE, RSS] {
                    (*own.get(at)?).clone_into(fields.get_mut(at)?);
                }
                Some(format!("{head}) {}", fields.join(" ")))
            }
        }
    }
}

/// Returns the body's version of `line` if `line` is a complete memory line of `status`.
fn status_line<'a>(line: &str, of_body: &'a str) -> Option<&'a str> {
    let key = line.split_inclusive(':').next()?;
    let is_of_memory = line.ends_with('\n') && (key.starts_with("Vm") || key.starts_with("Rss"));
    of_body.split_inclusive('\n').find(|own| is_of_memory && own.starts_with(key))
}

/// Indexes of `stat` fields, counted from the first field after the command name.
const UTIME: usize = 11;
const VSIZE: usize = 20;
const RSS: usize = 21;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_is_known_by_its_beginning() {
        for file in [Counters::Stat, Counters::Statm, Counters::Status] {
            assert_eq!(
                Counters::like(&std::fs::read(format!("/proc/self/{}", file.name())).unwrap()),
                Some(file)
            );
        }
        assert_eq!([&b""[..], b"17\n", b"text\n"].map(Counters::like), [None; 3]);
    }

    #[test]
    fn memory_is_the_bodys_and_all_else_the_deputys() {
        let status = Counters::Status.merged(
            "Pid:\t7\nVmRSS:\t1 kB\nVmData:\t1",
            "Pid:\t9\nVmRSS:\t5 kB\nVmData:\t5 kB\n",
            [0; 4],
        );
        assert_eq!(status.unwrap(), "Pid:\t7\nVmRSS:\t5 kB\nVmData:\t1");
        let line = |pid, field: &str| format!("{pid} (a) b) {}\n", [field; 23].join(" "));
        let stat = Counters::Stat.merged(&line(7, "1"), &line(9, "8"), [1, 2, 3, 4]);
        assert_eq!(stat.unwrap(), "7 (a) b) 1 1 1 1 1 1 1 1 1 1 1 2 3 4 5 1 1 1 1 1 8 8 1\n");
    }
}
