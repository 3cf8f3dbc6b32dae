//! The `/proc` files that a program reads about itself. They are read at home, where they describe the deputy. The
//! deputy has the program's files and credentials but not its memory or CPU time, so those values are filled in from
//! the body.

pub mod counters;
pub(crate) mod mappings;

/// Returns whether system call `nr` opens a file by path.
pub(crate) fn opens(nr: u32) -> bool {
    matches!(nr.into(), libc::SYS_open | libc::SYS_openat | libc::SYS_openat2)
}

/// Splits `/proc/PID/NAME` or `/proc/PID/task/TID/NAME` into PID and file name. `self` resolves to `own_pid`.
pub(crate) fn parse(path: &str, own: u32) -> Option<(u32, &str)> {
    let parts: Vec<&str> = path.strip_prefix("/proc/")?.split('/').filter(|part| !part.is_empty()).collect();
    match parts[..] {
        ["self" | "thread-self", name] | ["self", "task", _, name] => Some((own, name)),
        [pid, name] | [pid, "task", _, name] => Some((pid.parse().ok()?, name)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_to_a_file_of_a_process_is_known() {
        for path in ["/proc/self/maps", "/proc/thread-self/maps", "/proc/7//maps", "/proc/self/task/8/maps"] {
            assert_eq!(parse(path, 7), Some((7, "maps")), "{path}");
        }
        for path in ["/proc/stat", "/proc/net/stat", "/tmp/7/maps", "/proc/7/fd/3"] {
            assert_eq!(parse(path, 7), None, "{path}");
        }
    }
}
