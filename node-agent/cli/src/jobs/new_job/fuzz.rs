//! Fuzzes the files that `homing submit` reads, up to the job that it would send.

use std::fs;

use clap::Parser;
use fuzzing::{Outcome, target};

use super::Submission;
use crate::args::{CliArgs, Verb};

/// Returns a decoder that saves its input as `name`, and builds the job of `homing submit FLAGS name`.
fn submit(flags: &[&str], name: &str) -> impl FnMut(&[u8]) -> Outcome + use<> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(name);
    let words = ["homing", "--quiet", "submit"].into_iter().chain(flags.iter().copied()).chain(path.to_str());
    let CliArgs { verb: Verb::Submit(args), .. } = CliArgs::parse_from(words) else { unreachable!() };
    move |input| {
        fs::write(&path, input).unwrap();
        let read = Submission::read(&mut args.clone(), dir.path());
        let checked = read.and_then(|new| new.into_job(dir.path())).and_then(|(job, slurm)| {
            job.check_limits()?;
            Ok((
                job.spec.check().is_ok(),
                slurm.named_variables.warnings(&job.spec, true, true).len(),
                job.spec.array,
            ))
        });
        Outcome::from_result(&checked.map_err(|failure| failure.code))
    }
}

fn numbered(count: u32, item: fn(u32) -> String) -> String {
    (0..count).map(item).collect()
}

#[test]
fn job_files_survive_fuzzing() {
    let whole = "command = [\"sim\"]\narray = \"0-9%2\"\nafter = [7, \"x\"]\n[env]\nMODE = \"fast\"\n";
    let files = "command = 'a'\narray = [1, 5]\nstdout = '~/o%j.%a'\nstderr = 'e%a'\nnode = 'n1, n2'\nmem = '1G'\n\
                 time_limit = 01:30:00\nsignal = 'USR1@2m'\nbegin = '2h'\nresource = 'a=1'\nlabel = ['b']\n";
    let valid =
        || vec![("whole", whole.into()), ("line", b"command = 'a | b'".to_vec()), ("files", files.into())];
    let extreme = [
        format!("command = 'a'\nnode = '{}b'\nnot-node = '{}c'", "b,".repeat(15_000), "c,".repeat(15_000)),
        format!("command = 'a'\narray = '0-99999'\nstdout = 'o%a{0}'\nstderr = 'e%a{0}'", "%j".repeat(2000)),
        format!("command = 'a'\n[env]\n{}", numbered(10_000, |at| format!("A{at}=1\n"))),
        numbered(10_000, |at| format!("a{at}=1\n")),
    ];
    let target = target!("job-files").for_user_input().valid_inputs(valid).extreme_inputs(extreme);
    target.dictionary(WORDS).run(submit(&[], "job.toml"));
}

#[test]
fn scripts_survive_fuzzing() {
    let script = "#!/bin/sh\n#HOMING --cpus 2 --after 1,a --env 'A=b c' --stdout o%a --array 1,3-5\n\
                  #SBATCH -J a -e %x.%u.%3a -w n[1-2] --mem=1G --export=ALL,B=c\nX=${SLURM_NTASKS} $SLURM_A\n";
    let extreme = [
        format!("#SBATCH -J {} -o {}", "a".repeat(60_000), "%x".repeat(30_000)),
        "#HOMING --array 0-99998,99999\n".repeat(4000),
        "#HOMING --hold\n".repeat(8000),
        format!("{}{}", " ".repeat(60_000), "SLURM_A ".repeat(8000)),
    ];
    let target = target!("scripts").for_user_input().valid_inputs(|| vec![("script", script.into())]);
    target.extreme_inputs(extreme).dictionary(WORDS).run(submit(&["--sbatch"], "job.sh"));
}

#[test]
fn batch_files_survive_fuzzing() {
    let text = "# a\necho 'b\\\nc' \"d\" \\\r\n  e\n\nf # g\n";
    let utf16 = "\u{feff}a\r\nb".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let target = target!("batch-files")
        .for_user_input()
        .valid_inputs(|| vec![("lines", text.into()), ("utf-16", utf16)]);
    target.dictionary(WORDS).run(submit(&["--batch"], "lines"));
}

const WORDS: &[&[u8]] = &[
    b"\n",
    b"\r",
    b"\\",
    b"'",
    b"\"",
    b",",
    b"[",
    b"%a",
    b"%x",
    b"%j",
    b"0-99999",
    b"\xef\xbb\xbf",
    b"\xc3\xa4",
    b"\n#HOMING --",
    b"\n#SBATCH -",
    b"SLURM_",
];
