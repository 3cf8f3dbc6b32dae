//! The `/proc` files that a program reads about itself. They are read at home, where they describe the deputy. The
//! deputy has the program's files and credentials but not its memory or CPU time, so those values are filled in from
//! the body.

use machine::pid::HomePid;

pub mod counters;
pub(crate) mod mappings;

/// Returns whether system call `nr` opens a file by path.
pub(crate) fn is_open_call(nr: u32) -> bool {
    matches!(nr.into(), libc::SYS_open | libc::SYS_openat | libc::SYS_openat2)
}

/// Splits `/proc/PID/NAME` or `/proc/PID/task/TID/NAME` into PID and file name. `self` resolves to `own_pid`.
pub(crate) fn parse_path(path: &str, own_pid: HomePid) -> Option<(HomePid, &str)> {
    let parts: Vec<&str> = path.strip_prefix("/proc/")?.split('/').filter(|part| !part.is_empty()).collect();
    match parts[..] {
        ["self" | "thread-self", name] | ["self", "task", _, name] => Some((own_pid, name)),
        [pid, name] | [pid, "task", _, name] => Some((HomePid::new(pid.parse().ok()?), name)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_of_per_process_paths_are_parsed() {
        for path in ["/proc/self/maps", "/proc/thread-self/maps", "/proc/7//maps", "/proc/self/task/8/maps"] {
            assert_eq!(parse_path(path, HomePid::new(7)), Some((HomePid::new(7), "maps")), "{path}");
        }
        for path in ["/proc/stat", "/proc/net/stat", "/tmp/7/maps", "/proc/7/fd/3"] {
            assert_eq!(parse_path(path, HomePid::new(7)), None, "{path}");
        }
    }
}
