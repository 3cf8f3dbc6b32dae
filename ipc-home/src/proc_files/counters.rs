//! The `/proc` files that report memory use and CPU time. Programs keep them open and reread them, so every read is
//! corrected.

use serde::{Deserialize, Serialize};

/// A `/proc/PID` file with usage counters; see proc_pid_stat(5) and the related pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProcUsageFile {
    /// `/proc/PID/stat`.
    Stat,
    /// `/proc/PID/statm`.
    Statm,
    /// `/proc/PID/status`.
    Status,
}

impl ProcUsageFile {
    /// Guesses the file from the start of its content. This saves checking the descriptor's path on unrelated reads.
    pub(crate) fn detect(text: &[u8]) -> Option<ProcUsageFile> {
        let digits = text.iter().take(20).take_while(|byte| byte.is_ascii_digit()).count();
        match text[digits..] {
            _ if text.starts_with(b"Name:\t") => Some(ProcUsageFile::Status),
            _ if digits == 0 || !text.ends_with(b"\n") => None,
            [b' ', b'(', ..] => Some(ProcUsageFile::Stat),
            [b' ', b'0'..=b'9', ..] => Some(ProcUsageFile::Statm),
            _ => None,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            ProcUsageFile::Stat => "stat",
            ProcUsageFile::Statm => "statm",
            ProcUsageFile::Status => "status",
        }
    }

    /// Returns the deputy's file content with the memory counters replaced by the body's, and `ticks` added to the four
    /// CPU times.
    pub(crate) fn merge(self, deputy_text: &str, body_text: &str, ticks: [u64; 4]) -> Option<String> {
        match self {
            ProcUsageFile::Statm => {
                (deputy_text.split(' ').count() == body_text.split(' ').count()).then(|| body_text.to_owned())
            }
            ProcUsageFile::Status => {
                let lines = deputy_text.split_inclusive('\n');
                Some(lines.map(|line| body_status_line(line, body_text).unwrap_or(line)).collect())
            }
            ProcUsageFile::Stat => {
                let (head, fields) = deputy_text.rsplit_once(") ")?;
                let mut fields: Vec<String> = fields.split(' ').map(str::to_owned).collect();
                let body_fields: Vec<&str> = body_text.rsplit_once(") ")?.1.split(' ').collect();
                for (field, extra_ticks) in fields.iter_mut().skip(STAT_UTIME_INDEX).zip(ticks) {
                    *field = field.parse::<u64>().ok()?.saturating_add(extra_ticks).to_string();
                }
                for at in [STAT_VSIZE_INDEX, STAT_RSS_INDEX] {
                    (*body_fields.get(at)?).clone_into(fields.get_mut(at)?);
                }
                Some(format!("{head}) {}", fields.join(" ")))
            }
        }
    }
}

/// Returns the body's version of `line` if `line` is a complete line of `status` about memory or signal handlers, which
/// the deputy does not have.
fn body_status_line<'a>(line: &str, body_text: &'a str) -> Option<&'a str> {
    let key = line.split_inclusive(':').next()?;
    let is_from_body =
        line.ends_with('\n') && (key.starts_with("Vm") || key.starts_with("Rss") || key == "SigCgt:");
    body_text.split_inclusive('\n').find(|body_line| is_from_body && body_line.starts_with(key))
}

/// Indexes of `stat` fields, counted from the first field after the command name.
const STAT_UTIME_INDEX: usize = 11;
const STAT_VSIZE_INDEX: usize = 20;
const STAT_RSS_INDEX: usize = 21;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_detected_from_its_content() {
        for file in [ProcUsageFile::Stat, ProcUsageFile::Statm, ProcUsageFile::Status] {
            assert_eq!(
                ProcUsageFile::detect(&std::fs::read(format!("/proc/self/{}", file.name())).unwrap()),
                Some(file)
            );
        }
        assert_eq!([&b""[..], b"17\n", b"text\n"].map(ProcUsageFile::detect), [None; 3]);
    }

    #[test]
    fn merge_takes_memory_from_body_and_the_rest_from_deputy() {
        let status = ProcUsageFile::Status.merge(
            "Pid:\t7\nSigCgt:\t0\nVmRSS:\t1 kB\nVmData:\t1",
            "Pid:\t9\nSigCgt:\t2\nVmRSS:\t5 kB\nVmData:\t5 kB\n",
            [0; 4],
        );
        assert_eq!(status.unwrap(), "Pid:\t7\nSigCgt:\t2\nVmRSS:\t5 kB\nVmData:\t1");
        let line = |pid, field: &str| format!("{pid} (a) b) {}\n", [field; 23].join(" "));
        let stat = ProcUsageFile::Stat.merge(&line(7, "1"), &line(9, "8"), [1, 2, 3, 4]);
        assert_eq!(stat.unwrap(), "7 (a) b) 1 1 1 1 1 1 1 1 1 1 1 2 3 4 5 1 1 1 1 1 8 8 1\n");
    }
}
