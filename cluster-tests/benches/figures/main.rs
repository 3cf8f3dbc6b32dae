//! Benchmarks of homing's overhead on this machine, compared with alternatives measured in the same run.
//!
//! As root, `cargo bench --profile dist -p cluster-tests` measures everything in about an hour, and `-- --quick` a subset in about
//! two minutes. `-- --json` prints the results as one JSON object. Other arguments select sections: `computing`, `calls`,
//! `spawn`, `freezes`, `families`, `bulk`, `criu`, `link`, `contention`, `delay`, `files`, `programs`, `failures`,
//! `recovery`, `jobs`, `tasks`, `ports`, `ways` (direct channels), `dashboard`, `versions`. If a section fails, the others
//! still run, and the exit code is 1.
//!
//! Some groups run only when they or their sections are named. `scale` needs 16 GiB of memory: `scale-memory`,
//! `scale-idle`, `scale-tasks`. `workers` needs Docker and a quarter of an hour: `workers-xargs`, `workers-spread`,
//! `workers-make`, `workers-build`, `workers-forks`, `workers-tasks`. So does `pools`, which needs Docker and seven minutes,
//! and `slurm`, which needs Docker, Debian's packages and seven minutes: `slurm-sbatch`, `slurm-squeue`, `slurm-srun`.
//! `checkpoints` and `suspensions` need 16 GiB of memory and about six minutes each.
#![allow(clippy::cast_precision_loss, reason = "all values are far below 2^52")]

mod bulk;
mod calls;
mod checkpoints;
mod computing;
mod contention;
mod criu;
mod dashboard;
mod delay;
mod failures;
mod families;
mod files;
mod fixture;
mod freezes;
mod helper;
mod jobs;
mod link;
mod long_jobs;
mod lua;
mod peers;
mod ports;
mod programs;
mod records;
mod recovery;
mod sample;
mod scale;
mod slurm;
mod spawn;
mod suspensions;
mod table;
mod tasks;
mod versions;
mod ways;
mod workers;

use std::env;
use std::fs;
use std::panic::{self, AssertUnwindSafe};
use std::process::ExitCode;
use std::time::Instant;

use machine::exit::error_chain;

use fixture::{Bench, Result};
use table::{Report, Section};

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let done = match args.split_first() {
        Some((first, rest)) if first == peers::PEER => peers::run_peer(rest),
        _ => measure(&args),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{}", error_chain(&*error));
            ExitCode::FAILURE
        }
    }
}

fn measure(args: &[String]) -> Result<()> {
    // The nodes' programs would inherit these, and a checkpoint refuses a descriptor that leads outside.
    machine::sys::spawn::close_fds_except(&[0, 1, 2]).map_err(std::io::Error::from)?;
    let has = |flag: &str| args.iter().any(|arg| arg == flag);
    let (is_quick, is_json) = (has("--quick"), has("--json"));
    let named: Vec<&String> = args.iter().filter(|arg| !arg.starts_with("--")).collect();
    if let Some(unknown) = named.iter().find(|word| !SECTIONS.iter().any(|(name, _)| selects(word, name))) {
        return Err(format!("unknown benchmark section {unknown}").into());
    }
    let started = Instant::now();
    let bench = Bench::new(is_quick)?;
    let mut report = Report { about: describe_machine(), ..Report::default() };
    if !is_json {
        println!("{}\n\n{}", report.about.join("\n"), table::header());
    }
    for (name, section) in SECTIONS {
        let is_default = named.is_empty()
            && !["workers", "scale", "pools", "slurm", "checkpoints", "suspensions", "long-jobs"]
                .iter()
                .any(|word| selects(word, name));
        if is_default || named.iter().any(|word| selects(word, name)) {
            let section_started = Instant::now();
            let outcome = panic::catch_unwind(AssertUnwindSafe(|| section(&bench)));
            match outcome.unwrap_or_else(|_| Err("panicked".into())) {
                Ok(section) => {
                    if !is_json {
                        println!("{}  ({name} took {:.0?})", section.text(), section_started.elapsed());
                    }
                    report.sections.push(section);
                }
                Err(error) => {
                    let failure = format!("{name}: {}", error_chain(&*error));
                    eprintln!("\nFAILED {failure}");
                    report.failures.push(failure);
                }
            }
        }
    }
    report.about.push(format!(
        "took {:.0} s; load at the end {}",
        started.elapsed().as_secs_f64(),
        load_averages()
    ));
    if is_json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        println!("\n{}", report.about.last().map_or("", String::as_str));
    }
    match report.failures.len() {
        0 => Ok(()),
        count => Err(format!("{count} of the sections failed").into()),
    }
}

/// Returns whether a command-line argument names a section or its group, which is the part before the hyphen.
fn selects(word: &str, section: &str) -> bool {
    word == section || section.split_once('-').is_some_and(|(group, _)| group == word)
}

/// Describes the machine and its current load.
fn describe_machine() -> Vec<String> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let cpu = read("/proc/cpuinfo");
    let cpu = cpu.lines().find_map(|line| line.strip_prefix("model name")).unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    vec![
        format!("{cores} cores of {}", cpu.trim_start_matches(['\t', ' ', ':'])),
        format!("Linux {}; load at the start {}", read("/proc/sys/kernel/osrelease").trim(), load_averages()),
    ]
}

/// Returns the load averages over 1, 5 and 15 minutes.
fn load_averages() -> String {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace().take(3).collect::<Vec<_>>().join(" ")
}

type Measure = fn(&Bench) -> Result<Section>;

const SECTIONS: [(&str, Measure); 36] = [
    ("computing", computing::section),
    ("calls", calls::section),
    ("spawn", spawn::section),
    ("freezes", freezes::section),
    ("families", families::section),
    ("bulk", bulk::section),
    ("criu", criu::section),
    ("link", link::section),
    ("contention", contention::section),
    ("delay", delay::section),
    ("files", files::section),
    ("programs", programs::section),
    ("failures", failures::section),
    ("recovery", recovery::section),
    ("checkpoints", checkpoints::section),
    ("suspensions", suspensions::section),
    ("long-jobs", long_jobs::section),
    ("jobs", jobs::section),
    ("tasks", tasks::in_memory),
    ("ports", ports::section),
    ("ways", ways::section),
    ("dashboard", dashboard::section),
    ("versions", versions::section),
    ("scale-memory", scale::memory),
    ("scale-idle", scale::idle),
    ("scale-tasks", tasks::scale),
    ("workers-xargs", workers::xargs),
    ("workers-spread", workers::spread),
    ("workers-make", workers::make),
    ("workers-build", workers::build::section),
    ("workers-forks", workers::forks),
    ("workers-tasks", tasks::on_disk),
    ("pools", workers::pools::section),
    ("slurm-sbatch", slurm::sbatch),
    ("slurm-squeue", slurm::squeue),
    ("slurm-srun", slurm::srun),
];
