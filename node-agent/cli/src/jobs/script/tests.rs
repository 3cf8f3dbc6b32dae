use std::time::Duration;

use cluster::queue::ProgramSpec;
use protocol::api::jobs::NewJob;

use super::*;
use crate::jobs::option_tests::{read_submission, variable};

/// Saves `text` as a file that is not executable, and submits it with `flags`. Returns the job and the warnings.
fn submit(name: &str, text: &str, flags: &str) -> Result<(NewJob, String), Failure> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(name), text).unwrap();
    let submission = read_submission(dir.path(), &format!("{flags} {name} x"))?;
    let warnings = submission.warnings.join("\n");
    Ok((submission.into_job(dir.path())?.0, warnings))
}

fn command(job: &NewJob) -> Vec<&str> {
    let ProgramSpec::Command(words) = &job.spec.program else { panic!("{job:?}") };
    words.iter().map(|word| str::from_utf8(word).unwrap()).collect()
}

#[test]
fn a_script_gets_its_interpreter_unless_path_has_its_name() {
    for (name, text, expected) in [
        ("job", "#! /usr/bin/env -S a b \n", &["/usr/bin/env", "-S a b", "./job", "x"][..]),
        ("job.sh", "echo\n", &["/bin/sh", "./job.sh", "x"]),
        ("data.txt", "rm a\n", &["data.txt", "x"]),
        ("sh", "#!/bin/sh\n#HOMING --no-such-flag\n", &["sh", "x"]),
    ] {
        assert_eq!(command(&submit(name, text, "").unwrap().0), expected);
    }
}

#[test]
fn the_command_line_overrides_the_header_and_later_lines_earlier_ones() {
    let text = "#!/bin/sh\n#HOMING --cpus 2 --retries 1 --after 1 # why\n\n#HOMING --retries=3 --after 2\n\
                #HOMING --time 1h --env 'A=b c' --workdir /\n##HOMING --name no\necho\n#HOMING --name late\n";
    let (job, warnings) = submit("job.sh", text, "--cpus 4 --env A=d").unwrap();
    assert_eq!((job.spec.cpus, job.spec.retries, &job.spec.name), (4, 3, &None));
    assert_eq!((job.after.len(), job.spec.time_limit_ms), (2, Some(3_600_000)));
    assert_eq!(variable(&job, "A"), Some("d"));
    assert_eq!(variable(&submit("job.sh", text, "--env B=d").unwrap().0, "A"), Some("b c"));
    assert!(Path::new(command(&job)[1]).is_absolute(), "the script is not in the new working directory");
    assert!(warnings.contains("line 8 is ignored"), "{warnings}");
}

#[test]
fn an_invalid_line_is_named() {
    for (line, expected) in [
        ("#HOMING --cpus two", "--cpus"),
        ("#HOMING --cpu 2", "--cpu"),
        ("#HOMING cpus 2", "not a flag"),
        ("#HOMING --name 'a", "quote"),
        ("#HOMING --wait", "command line"),
        ("#SBATCH --time=soon", "--time"),
        ("#SBATCH -c 0", "above 0"),
        ("#SBATCH --output", "missing"),
        ("#SBATCH -d after:1+5", "afterok"),
        ("#SBATCH -c 1 \u{2014}mem=1G", "mem=1G"),
        ("#SBATCH --test-only", "not supported"),
    ] {
        let failure = submit("job.sh", &format!("#!/bin/sh\n{line}\n"), "--sbatch").unwrap_err();
        assert!(failure.why[0].starts_with("line 2: ") && failure.why[0].contains(expected), "{failure}");
    }
}

#[test]
fn gpus_are_requested_without_their_model() {
    let (job, warnings) = submit("job.sh", "#SBATCH --gres=gpu:a100:2,fpga\n", "--sbatch").unwrap();
    assert_eq!(job.spec.resources, [("gpu".to_owned(), 2), ("fpga".to_owned(), 1)].into());
    assert!(warnings.contains("the model in --gres"), "{warnings}");
    for (text, count) in [("#SBATCH --gpus-per-task=2\n#SBATCH -n 3\n", 6), ("#SBATCH -G 3\n", 3)] {
        assert_eq!(submit("job.sh", text, "--sbatch").unwrap().0.spec.resources["gpu"], count);
    }
}

#[test]
fn sbatch_lines_apply_only_on_request() {
    let text = "#!/bin/sh\n#SBATCH -J fit -n2 -c 3 --mem-per-cpu=100 -t 5\n#SBATCH --array=1,2,5 -p short\n\
                #SBATCH --exclusive --dependency afterok:7:8,afterany:9\n";
    let (job, warnings) = submit("job.sh", text, "").unwrap();
    assert!(job.spec.array.is_none() && warnings.contains("--sbatch"), "{warnings}");

    let (job, warnings) = submit("job.sh", text, "--sbatch").unwrap();
    let spec = &job.spec;
    assert_eq!((warnings.as_str(), spec.options.partition.as_deref()), ("", Some("short")));
    assert_eq!((spec.name.as_deref(), spec.cpus, spec.memory_bytes), (Some("fit"), 6, 600 << 20));
    assert_eq!((job.after.len(), job.after_any.len()), (2, 1));
    assert!(variable(&job, "CARGO_PKG_NAME").is_some(), "the job should inherit all variables");
    let output = Some(b"slurm-%j_%a.out".to_vec());
    assert_eq!((&spec.setting.stdout, &spec.setting.stderr), (&output, &output));
    let variables = ["SLURM_CPUS_PER_TASK", "SLURM_MEM_PER_NODE", "SLURM_ARRAY_TASK_MAX"];
    assert_eq!(variables.map(|name| variable(&job, name)), ["3", "600", "5"].map(Some));
}

#[test]
fn sbatch_lines_have_the_refusals_of_sbatch() {
    let lines =
        ["-N 2", "--bb x", "--signal=soon", "--exclusive user", "-A", "-c 1 \u{2014}mem=1G", "--wrap a"];
    for line in lines.into_iter().chain(["--mem=1G --mem-per-cpu=1G"]) {
        let text = format!("#SBATCH {line}\n");
        let failure = submit("job.sh", &text, "--sbatch").unwrap_err();
        assert_eq!(failure.why, [Request::read(text.as_bytes(), &[]).unwrap_err().what]);
    }
}

#[test]
fn sbatch_lines_have_the_warnings_of_sbatch() {
    let text = "#SBATCH--hold --job=a --signal B:USR1@5 -G a:1 --nice\n  #SBATCH -c 2\n#sbatch -c 3\n:\n#SBATCH -c 4\n";
    let (NewJob { spec, .. }, warnings) = submit("job.sh", text, "--sbatch").unwrap();
    let expected = Request::read(text.as_bytes(), &[]).unwrap().warnings();
    assert_eq!((expected.len(), warnings), (4, format!("job.sh: {}", expected.join("\njob.sh: "))));
    assert!(spec.options.starts_held && spec.options.early_signal.is_some());
    assert_eq!((spec.name.as_deref(), spec.cpus), (Some("a"), 1));
}

#[test]
fn lines_that_are_not_applied_set_variables_despite_their_errors() {
    let (job, _) = submit("job.sh", "#SBATCH --bb x -t soon -n 3 -J 'a b'\n", "").unwrap();
    assert_eq!(["SLURM_NTASKS", "SLURM_JOB_NAME"].map(|name| variable(&job, name)), ["3", "a b"].map(Some));
    let (job, _) = submit("job.sh", "#SBATCH --ntasks-per-gpu=1 -G 0\n", "").unwrap();
    assert_eq!(variable(&job, "SLURM_CPUS_PER_TASK"), Some("1"));
}

#[test]
fn a_script_that_its_encoding_breaks_is_refused() {
    for (name, text, line, cause) in [
        ("job", "\u{feff}#!/bin/bash\n#HOMING --cpus 2\n", 1, "byte-order mark"),
        ("job", "#\0!\0/\0x\0\n\0", 1, "UTF-16"),
        ("job.sh", "#HOMING --cpus 2\recho\r", 1, "with CR,"),
        ("job", "#!/usr/bin/env bash\r\n#HOMING --cpus 2\r\nmkdir out\r\n", 3, "CRLF"),
        ("job.sh", "# a\nmkdir out\r\n", 2, "CRLF"),
    ] {
        let failure = submit(name, text, "").unwrap_err();
        let why = &failure.why[0];
        assert!(why.starts_with(&format!("line {line}: ")) && why.contains(cause), "{failure}");
    }
}

#[test]
fn crlf_is_accepted_where_it_works() {
    let python = "#!/usr/bin/env python3\r\n#HOMING --cpus 2\r\nprint()\r\n";
    let (job, warnings) = submit("p.py", python, "").unwrap();
    assert_eq!((job.spec.cpus, warnings.as_str()), (2, ""));
    let (_, warnings) = submit("job.sh", "cat <<E\na\r\nE\n", "").unwrap();
    assert!(warnings.contains("line 2"), "{warnings}");

    let check_executable =
        |text: &str| encoding::check(text.as_bytes(), &Header::parse(text.as_bytes()).interpreter, true);
    assert_eq!(check_executable(python).unwrap_err().line, 1);
    assert!(check_executable("#!/usr/bin/perl -w\r\nprint;\r\n").unwrap().is_some());
}

#[test]
fn directives_and_flags_without_effect_give_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("y.sh"), "#HOMING --cpus 2\n").unwrap();
    let warnings = |line: &str| read_submission(dir.path(), line).unwrap().warnings.join("\n");
    for line in ["bash y.sh", "python3.12 -u y.sh"] {
        assert!(warnings(line).contains("#HOMING lines are ignored"), "{line}");
    }
    for line in ["y.sh --wait", "bash y.sh --wait"] {
        assert!(warnings(line).contains("--wait is passed to y.sh"), "{line}");
    }
    assert_eq!(["cat y.sh", "y.sh --waiting"].map(warnings), ["", ""]);
}

#[test]
fn a_gpu_resource_on_the_command_line_overrides_gpus_in_the_header() {
    for text in ["#HOMING --gpus 2\n", "#SBATCH -G 2\n"] {
        let (job, _) = submit("job.sh", text, "--sbatch --resource gpu=1").unwrap();
        assert_eq!(job.spec.resources, [("gpu".to_owned(), 1)].into());
    }
}

#[test]
fn the_task_count_is_set_with_sbatch_or_if_it_is_needed() {
    for (text, is_set) in [
        ("mpirun -np $SLURM_NTASKS a\n", true),
        ("mpirun -np ${SLURM_NTASKS:-4} a\n", false),
        ("python3 train.py\n", false),
    ] {
        let (job, _) = submit("job.sh", text, "--sbatch").unwrap();
        assert_eq!(variable(&job, "SLURM_NTASKS"), Some("1"), "{text}");
        let (job, _) = submit("job.sh", &format!("#SBATCH -t 5\n{text}"), "").unwrap();
        assert_eq!(variable(&job, "SLURM_NTASKS"), is_set.then_some("1"), "{text}");
    }
}

#[test]
fn a_new_script_may_be_temporary_unless_its_submitter_waits() {
    let dir = tempfile::tempdir().unwrap();
    let file = std::fs::File::create(dir.path().join("job.sh")).unwrap();
    let (now, hour) = (std::time::SystemTime::now(), Duration::from_secs(3600));
    for (modified, wait, expected) in
        [(now + hour, false, true), (now + hour, true, false), (now - hour, false, false)]
    {
        file.set_modified(modified).unwrap();
        let submission = read_submission(dir.path(), if wait { "--wait job.sh" } else { "job.sh" }).unwrap();
        assert_eq!(submission.job.spec.options.script.unwrap().may_be_temporary, expected);
    }
}
