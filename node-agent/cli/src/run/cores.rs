//! `homing nproc`, and the environment variables of `homing run --cores`.

use std::path::{Path, PathBuf};
use std::{env, fs};

use machine::exit::Failure;
use protocol::api::client::unexpected_reply;
use protocol::api::runs::UsableCores;
use protocol::api::{Request, Response};

use crate::args::{CommonArgs, CoreCount};
use crate::output::print_report;
use crate::request_agent;

pub(crate) async fn print_usable_cores(common: &CommonArgs, json: bool) -> Result<(), Failure> {
    let usable = fetch_usable_cores(common).await?;
    print_report(json, &usable, format!("{}\n", usable.cores))
}

/// Returns the variables to add to the program's environment.
pub(super) async fn variables(
    common: &CommonArgs,
    count: Option<CoreCount>,
) -> Result<Vec<(&'static str, String)>, Failure> {
    let count = match count {
        None => return Ok(Vec::new()),
        Some(CoreCount::Exactly(count)) => count.to_string(),
        Some(CoreCount::All) => fetch_usable_cores(common).await?.cores.to_string(),
    };
    // Open MPI avoids the loopback interface, and fails if no other has IPv4.
    let lacks_ipv4 = fs::read_to_string("/proc/net/route").is_ok_and(|table| table.lines().count() <= 1);
    let all = VARIABLES.iter().chain(lacks_ipv4.then_some(&("OMPI_MCA_btl_tcp_if_include", "lo")));
    let unset = all.filter(|(name, _)| env::var_os(name).is_none() && !is_configured(name));
    Ok(unset.map(|(name, value)| (*name, value.replace("{}", &count))).collect())
}

async fn fetch_usable_cores(common: &CommonArgs) -> Result<UsableCores, Failure> {
    match request_agent(common, &Request::UsableCores).await? {
        Response::UsableCores(usable) => Ok(usable),
        other => Err(unexpected_reply(&other)),
    }
}

/// Returns whether the user has a setting elsewhere that this variable would override.
fn is_configured(variable: &str) -> bool {
    let path = |name| env::var_os(name).map(PathBuf::from);
    let home = path("HOME").unwrap_or_default();
    let has_make_jobs = |name| env::var(name).is_ok_and(|flags| flags.contains('j'));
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

/// Returns whether a file has a line of the form `KEY = VALUE`.
fn sets_key(file: &Path, key: &str) -> bool {
    // Another user can create a FIFO in a parent directory such as /tmp.
    let is_plain = fs::metadata(file).is_ok_and(|file| file.is_file() && file.len() <= CONFIG_BYTES_MAX);
    let has_key = |text: String| {
        text.lines().filter_map(|line| line.split_once('=')).any(|(name, _)| name.trim() == key)
    };
    is_plain && fs::read_to_string(file).is_ok_and(has_key)
}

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
