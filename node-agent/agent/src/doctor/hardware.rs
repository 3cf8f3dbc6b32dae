//! Checks the machine's CPU, memory, clock, cgroups and directories.

use std::path::Path;

use machine::config::NodeDirs;
use machine::procfs;
use migration::arrive::cgroups::{Delegation, controllers};
use rustix::fs::{Access, access};

use super::cgroups::check_cgroups;
use super::{Check, read_trimmed};

pub(super) fn checks(dirs: &NodeDirs) -> Vec<Check> {
    vec![
        check_cpu_features(),
        check_memory(procfs::available_memory_bytes().unwrap_or(0)),
        check_clock_source(&read_trimmed("/sys/devices/system/clocksource/clocksource0/current_clocksource")),
        check_cgroups(&Delegation::current(), &controllers()),
        check_dir_writable("run directory", &dirs.run_dir),
        check_dir_writable("state directory", &dirs.state_dir),
        check_dir_writable("/dev/shm", Path::new("/dev/shm")),
    ]
}

fn check_cpu_features() -> Check {
    let cpu = migration::cpu::CpuFeatures::detect();
    let detail =
        format!("{} CPU features for programs, XSAVE area of {} bytes", cpu.flags.len(), cpu.xsave_bytes);
    Check::ok("processor", detail)
}

fn check_memory(free_bytes: u64) -> Check {
    let detail = format!("{} MiB free", free_bytes >> 20);
    if free_bytes >= MEMORY_MIN_BYTES {
        return Check::ok("memory", detail);
    }
    Check::note("memory", detail, "this node will refuse most guest processes; free some memory")
}

fn check_clock_source(source: &str) -> Check {
    let fix = "check why the kernel rejected tsc: dmesg | grep -i tsc";
    match source {
        "" => Check::ok("clock", "unknown source"),
        "tsc" | "kvm-clock" => Check::ok("clock", source),
        slow => Check::note("clock", format!("{slow}: reading the time costs a system call here"), fix),
    }
}

/// Checks that the directory is writable or, if it does not exist, its nearest existing ancestor.
fn check_dir_writable(name: &'static str, path: &Path) -> Check {
    let existing = path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(Path::new("/"));
    let fix = "run as root, or choose other directories with --run-dir and --state-dir";
    match access(existing, Access::WRITE_OK | Access::EXEC_OK) {
        Ok(()) => Check::ok(name, format!("{} is writable", path.display())),
        Err(error) => Check::fail(name, format!("{} is not writable: {error}", existing.display()), fix),
    }
}

const MEMORY_MIN_BYTES: u64 = 256 << 20;

#[cfg(test)]
mod tests {
    use super::super::CheckStatus;
    use super::*;

    #[test]
    fn hardware_shortcomings_are_reported() {
        assert_eq!(check_memory(MEMORY_MIN_BYTES).state, CheckStatus::Ok);
        assert_eq!(check_memory(0).state, CheckStatus::Note);
        assert_eq!(check_clock_source("hpet").state, CheckStatus::Note);
        assert_eq!(check_clock_source("tsc").state, CheckStatus::Ok);
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(check_dir_writable("run directory", &dir.path().join("a/b")).state, CheckStatus::Ok);
        assert_eq!(check_dir_writable("run directory", Path::new("/dev/null/x")).state, CheckStatus::Fail);
    }
}
