//! `homing nproc`, and the environment variables of `homing run --cores`.

use std::env::VarError;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::{env, fs};

use machine::exit::Failure;
use machine::user_files::open_input;
use protocol::api::Request;
use protocol::api::runs::UsableCores;
use rustix::fs::OFlags;

use crate::args::{CommonArgs, CoreCount};
use crate::output::{print_report, print_status};
use crate::request_agent;

pub(crate) async fn print_usable_cores(common: &CommonArgs, json: bool) -> Result<(), Failure> {
    let usable = fetch_usable_cores(common).await?;
    print_report(json, &usable, format!("{}\n", usable.cores))
}

/// Returns the variables to add to the program's environment.
pub(crate) async fn variables(
    common: &CommonArgs,
    count: Option<CoreCount>,
    leaves_makeflags: bool,
) -> Result<Vec<(&'static str, String)>, Failure> {
    let count = match count {
        None => return Ok(Vec::new()),
        Some(CoreCount::Exactly(count)) => count.to_string(),
        Some(CoreCount::All) => fetch_usable_cores(common).await?.cores.to_string(),
    };
    // Open MPI avoids the loopback interface, and fails if no other has IPv4.
    let lacks_ipv4 = fs::read_to_string("/proc/net/route").is_ok_and(|table| table.lines().count() <= 1);
    let all = VARIABLES.iter().chain(lacks_ipv4.then_some(&("OMPI_MCA_btl_tcp_if_include", "lo")));
    let (mut added, mut kept) = (Vec::new(), Vec::new());
    for (name, template) in all.filter(|(name, _)| !(leaves_makeflags && *name == "MAKEFLAGS")) {
        let value = template.replace("{}", &count);
        match env::var(name) {
            Err(VarError::NotPresent) => added.extend((!is_configured(name)).then_some((*name, value))),
            Ok(flags) if *name == "MAKEFLAGS" && !is_configured(name) => {
                added.push((name, with_make_option(&flags, &value)))
            }
            own => kept.extend((own != Ok(value)).then_some(*name)),
        }
    }
    if !kept.is_empty() {
        print_status(
            common,
            &format!("homing: --cores keeps the variables that are already set: {}", kept.join(", ")),
        );
    }
    Ok(added)
}

/// Splits `MAKEFLAGS` into the options, of which the first may lack its dash, and the variables after `--`.
fn split_make_flags(flags: &str) -> (&str, &str) {
    flags.split_at(flags.find("-- ").unwrap_or(flags.len()))
}

pub(crate) fn with_make_option(flags: &str, option: &str) -> String {
    let (options, variables) = split_make_flags(flags);
    format!("{options} {option} {variables}")
}

pub(crate) fn has_jobs_option(flags: &str) -> bool {
    split_make_flags(flags).0.split_whitespace().enumerate().any(|(index, word)| {
        let letters = word.strip_prefix('-').or((index == 0 && !word.contains('=')).then_some(word));
        let first_with_value =
            letters.and_then(|letters| letters.chars().find(|letter| !MAKE_SWITCHES.contains(*letter)));
        first_with_value == Some('j') || word.starts_with("--jobs")
    })
}

async fn fetch_usable_cores(common: &CommonArgs) -> Result<UsableCores, Failure> {
    request_agent(common, &Request::UsableCores).await?.content()
}

/// Returns whether the user has a setting elsewhere that this variable would override.
fn is_configured(variable: &str) -> bool {
    let path = |name| env::var_os(name).map(PathBuf::from);
    let home = path("HOME").unwrap_or_default();
    let has_make_jobs = |name| env::var(name).is_ok_and(|flags| has_jobs_option(&flags));
    if let Some((project, parameter)) = variable.split_once("_MCA_") {
        let directory =
            if project == "OMPI" { ".openmpi".to_owned() } else { format!(".{}", project.to_lowercase()) };
        return sets_key(&home.join(directory).join("mca-params.conf"), parameter);
    }
    match variable {
        "MAKEFLAGS" | "CMAKE_BUILD_PARALLEL_LEVEL" => {
            ["MAKEFLAGS", "GNUMAKEFLAGS"].into_iter().any(has_make_jobs)
        }
        "GOFLAGS" => {
            let default = path("XDG_CONFIG_HOME").unwrap_or(home.join(".config")).join("go/env");
            sets_key(&path("GOENV").unwrap_or(default), variable)
        }
        "CARGO_BUILD_JOBS" => {
            let current = env::current_dir().unwrap_or_default();
            let local = current.ancestors().map(|directory| directory.join(".cargo"));
            let directories = local.chain([path("CARGO_HOME").unwrap_or(home.join(".cargo"))]);
            let mut files =
                directories.flat_map(|directory| ["config.toml", "config"].map(|name| directory.join(name)));
            files.any(|file| sets_key(&file, "jobs") || sets_key(&file, "build.jobs"))
        }
        _ => false,
    }
}

fn sets_key(file: &Path, key: &str) -> bool {
    read_config(file).is_some_and(|text| has_key(&text, key))
}

/// Returns whether a text has a line of the form `KEY = VALUE`.
pub(crate) fn has_key(text: &str, key: &str) -> bool {
    text.lines().filter_map(|line| line.split_once('=')).any(|(name, _)| name.trim() == key)
}

/// Reads a regular file. Another user can put a FIFO, or a link to a device, in a parent directory such as /tmp.
fn read_config(path: &Path) -> Option<String> {
    let file = open_input(path, OFlags::RDONLY | OFlags::NONBLOCK).ok()?;
    file.metadata().ok().filter(fs::Metadata::is_file)?;
    io::read_to_string(file.take(CONFIG_BYTES_MAX)).ok()
}

/// The short options of GNU make that take no value.
const MAKE_SWITCHES: &str = "bBdehikLmnpqrRsStvw";

const CONFIG_BYTES_MAX: u64 = 1 << 20;

/// The variables with their values, in which `{}` stands for the number of cores.
///
/// Thread counts such as `OMP_NUM_THREADS` do not belong here, because threads stay on one node. Nor does GNU
/// parallel's `PARALLEL`, with which `sem` would no longer be a mutex.
const VARIABLES: &[(&str, &str)] = &[
    ("HOMING_CORES", "{}"),
    ("MAKEFLAGS", "-j{}"),
    ("CMAKE_BUILD_PARALLEL_LEVEL", "{}"),
    ("CARGO_BUILD_JOBS", "{}"),
    ("GOFLAGS", "-p={}"),
    ("PYTHON_CPU_COUNT", "{}"),
    ("PYTEST_XDIST_AUTO_NUM_WORKERS", "{}"),
    ("MC_CORES", "{}"),
    // Open MPI 4 and 5 start this many ranks, which home's cores cannot be divided among.
    ("OMPI_MCA_orte_set_default_slots", "{}"),
    ("PRTE_MCA_prte_set_default_slots", "{}"),
    ("OMPI_MCA_hwloc_base_binding_policy", "none"),
    // Ranks can migrate separately if they share no memory.
    ("PMIX_MCA_gds", "hash"),
    ("OMPI_MCA_btl", "tcp,self"),
    ("OMPI_MCA_pml", "ob1"),
    ("OMPI_MCA_shmem", "mmap"),
    ("OMPI_MCA_rtc", "^hwloc"),
    // One-sided communication over TCP needs the component `pt2pt`, which Debian's configuration excludes.
    ("OMPI_MCA_osc", "^ucx"),
];

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_the_jobs_option_counts_in_make_flags() {
        for flags in ["-j", "kj4", "s -kj 4", "--jobs=2", " --jobserver-auth=3,4 -- A=b"] {
            assert!(has_jobs_option(flags), "{flags}");
        }
        for flags in ["", " -- O=obj", "-I/home/joe", "-I jobs", "jar=1", "--just-print"] {
            assert!(!has_jobs_option(flags), "{flags}");
        }
    }

    #[test]
    fn a_fifo_or_device_is_no_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("config");
        assert!(Command::new("mkfifo").arg(&fifo).status().unwrap().success());
        assert_eq!([&fifo, Path::new("/dev/zero")].map(read_config), [None, None]);
    }
}
