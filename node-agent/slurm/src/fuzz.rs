//! Fuzzes the arguments of Slurm's commands and the header of a script, with all that they expand to.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;

use fuzzing::{Outcome, target};
use job_options::Draft;
use jobs::file_pattern::{self, PatternValues};
use machine::exit::Failure;
use protocol::api::details::{ClusterCapacity, DetailedState, NodeDetails, RequestDetails, TaskDetails};

use crate::batch::{self, Directives, Request};
use crate::{accounts, refusal, sacct, scancel, scontrol, sinfo, squeue, srun};

#[test]
fn command_lines_survive_fuzzing() {
    let valid = [
        "sacct -aXP --delimiter=; -j 7,8_1,9_[2-4,6].batch -S now-1day -E 2030-01-01T12:00 -o JobID%20,JobName%-9",
        "sacct -s all,CD -N n[01-03],a -r main -A x --name a,b --noconvert -o ReqTRES,Comment,CPUTime,Timelimit",
        "squeue -hr -t PD,R -u 0 -w n[1-2]x -S -t,i,P -o %.18i|%9P|%j|%k|%E|%L|%e|%m",
        "squeue -l -j 7_[0-90:10%2] -O JobID:.8,Name:|,STDOUT:40,tres-alloc",
        "sinfo -N -t idle,mix -p main -n n[1-2] -o %10P|%.6D|%N|%C|%G",
        "scancel -b -s USR1 -t PENDING --me 7 8_[1-3]",
        "scontrol hold 7 8_[1,5-9]",
        "scontrol -o show job 7,8_[1-2]",
        "scontrol -o show part main",
        "scontrol update JobId=7 TimeLimit=1-2:03 StartTime=noon NumCPUs=2 MinMemoryNode=1.5G",
        "scontrol show hostnames a,n[09-10,7]x",
        "sbatch -a 1,2,5-9%2 -d afterok:1:2,singleton -w n[1-2] --gres=gpu:a100:2 --mem=1G -o %x.%3a --signal=B:USR1@9",
        "srun -lO -n 2 -c 1 --export=ALL,A='b,c' --open-mode=append true",
        "sacctmgr list user",
        "sshare -nP",
    ];
    let valid =
        || valid.iter().enumerate().map(|(at, line)| (at.to_string(), line.as_bytes().to_vec())).collect();
    let extreme = [
        format!("scontrol show hostnames n[{}1-9999]", "0".repeat(70_000)),
        format!("scontrol show hostnames {}[1-9999]", "n".repeat(100_000)),
        format!("squeue -j {}", "1_[0-99999],".repeat(9000)),
        format!("scancel {}", "1_[0-99999] ".repeat(9000)),
        format!("squeue -{}", "h".repeat(128_000)),
        format!("squeue -o {}", "%4096j".repeat(21_000)),
        format!("sacct -P --delimiter={} -o {}", "|".repeat(60_000), "UID,".repeat(15_000)),
        format!("sbatch {}", "-a0-99998,99999 ".repeat(999)),
    ];
    let target = target!("command-lines").for_user_input().valid_inputs(valid).extreme_inputs(extreme);
    target.dictionary(WORDS).run(|input| {
        let mut words = input.split(|byte| *byte == b' ').map(|word| OsString::from_vec(word.to_vec()));
        let command = words.next().unwrap_or_default();
        Outcome::from_result(
            &interpret(&command.to_string_lossy(), words.collect()).map_err(|failure| failure.code),
        )
    });
}

#[test]
fn script_headers_survive_fuzzing() {
    let script = "#!/bin/sh -e\n#SBATCH -J 'a b' --array=0-9:3 -t 1:30:00 # c\n#SBATCH -x n[1-3] -C a&b -o %A_%2a\n\
                  #SBATCH -n2 --mem-per-cpu 1G -G a:1 -b now+1hour --export=A=b,HOME\nsrun a\n";
    let extreme = ["-a0-99998,99999", "-HHHHHHHHHHHHHHHHHHHHHHHHHHHHHHHHHHHHHHHH", "-wn[1-9999]"]
        .map(|options| format!("#SBATCH {options}\n").repeat(2500));
    let target = target!("headers").for_user_input().valid_inputs(|| vec![("script", script.into())]);
    target.extreme_inputs(extreme).dictionary(WORDS).run(|input| {
        let directives = Directives::find(input, "#SBATCH");
        let skimmed = expand_job(&batch::skim(&directives.lines));
        let applied = Request::read(input, &[]).map(|request| expand_job(&request.job));
        let others = (skimmed, batch::script::interpreter(input).len(), directives.warnings().count());
        Outcome::from_result(&applied.map(|size| (size, others)).map_err(|failure| failure.code))
    });
}

/// Does what a command does with its arguments, for a cluster with a few tasks. Returns the size of the result.
fn interpret(command: &str, args: Vec<OsString>) -> Result<usize, Failure> {
    Ok(match command {
        "sacct" => {
            let listing = sacct::Listing::parse(args)?;
            listing.header().into_iter().chain(tasks().iter().flat_map(|task| listing.lines(task))).count()
        }
        "squeue" => {
            let mut listing = squeue::Listing::parse(args)?;
            tasks().into_iter().try_for_each(|task| listing.add(task))?;
            listing.write_to(&mut io::sink()).map(|()| 0).unwrap()
        }
        "sinfo" => sinfo::Listing::parse(args)?.lines(&capacity())?.count(),
        "scancel" => {
            let cancellation = scancel::Cancellation::parse(args)?;
            tasks().iter().filter_map(|task| cancellation.request(task)).count()
        }
        "scontrol" => format!("{:?}", scontrol::Command::parse(args)?).len(),
        "sbatch" => {
            let mut request = Request::default();
            request.apply(&Request::arguments(args).split()?.0)?;
            expand_job(&request.job)
        }
        "srun" => srun::options::Step::parse(args, 4).map(|_| 0)?,
        "sacctmgr" => accounts::run_sacctmgr(&args).map(|()| 0)?,
        "sshare" => accounts::run_sshare(args).map(|()| 0)?,
        _ => return Err(refusal("no such command")),
    })
}

/// Computes a job's sizes, variables and file names.
fn expand_job(job: &Draft) -> usize {
    let values = PatternValues { name: job.spec.any_name().unwrap_or_default(), ..Default::default() };
    let patterns = [&job.spec.setting.stdin, &job.spec.setting.stdout, &job.spec.setting.stderr];
    let size = |name: &Vec<u8>| values.expand(name).len() + usize::from(file_pattern::differs_by_task(name));
    let variables = job.defined_variables().map_or(0, |variables| variables.len());
    let has_size = job.memory_bytes().is_some() && !job.resources().is_empty();
    patterns.into_iter().flatten().map(size).sum::<usize>() + variables + usize::from(has_size)
}

fn tasks() -> [TaskDetails; 2] {
    let request =
        RequestDetails { comment: Some("a|b ä".repeat(100)), after: vec![1], ..Default::default() };
    let waiting = TaskDetails {
        job: 7,
        indices: Some("1-9".into()),
        name: "a".into(),
        state: DetailedState::Dependent,
        request: Some(Box::new(request)),
        ..TaskDetails::default()
    };
    let running = TaskDetails {
        index: Some(0),
        indices: None,
        state: DetailedState::Running,
        home: Some("n1".into()),
        started_unix_ms: Some(1),
        time_limit_ms: Some(u64::MAX),
        memory_bytes: u64::MAX,
        cpus: u32::MAX,
        ..waiting.clone()
    };
    [waiting, running]
}

fn capacity() -> ClusterCapacity {
    let node = |free_cores| NodeDetails {
        name: format!("n{free_cores}"),
        is_reachable: true,
        is_drained: false,
        cores: 2,
        free_cores,
        memory_bytes: 1 << 30,
        devices: [("gpu".to_owned(), 1)].into(),
        devices_held: [("gpu".to_owned(), 1)].into(),
    };
    ClusterCapacity { name: "lab".into(), nodes: vec![node(1), node(2)], rules: Default::default() }
}

const WORDS: &[&[u8]] = &[
    b" ",
    b",",
    b"-",
    b"[",
    b"]",
    b"_[0-99999]",
    b"[1-9999]",
    b"%",
    b"%4096",
    b"%x",
    b":",
    b"=",
    b" --",
    b"\n#SBATCH ",
    b"'",
    b"\xc3\xa4",
    b"0000000000",
    b"4294967295",
    b"9999-12-31",
    b"now+",
];
