use std::path::PathBuf;
use std::time::Duration;

use super::*;

/// Saves `text` as a file that is not executable, and applies it to `args`.
fn submit(name: &str, text: &str, args: SubmitArgs) -> Result<(SubmitArgs, String), Failure> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(name), text).unwrap();
    let mut args = SubmitArgs { command: vec![name.into(), "x".into()], ..args };
    let warnings = apply(&mut args, dir.path())?.warnings;
    Ok((args, warnings.join("\n")))
}

fn with_sbatch() -> SubmitArgs {
    SubmitArgs { sbatch: true, ..SubmitArgs::default() }
}

#[test]
fn a_script_gets_its_interpreter_unless_path_has_its_name() {
    for (name, text, command) in [
        ("job", "#! /usr/bin/env -S a b \n", &["/usr/bin/env", "-S a b", "./job", "x"][..]),
        ("job.sh", "echo\n", &["/bin/sh", "./job.sh", "x"]),
        ("data.txt", "rm a\n", &["data.txt", "x"]),
        ("sh", "#!/bin/sh\n#HOMING --no-such-flag\n", &["sh", "x"]),
    ] {
        assert_eq!(submit(name, text, SubmitArgs::default()).unwrap().0.command, command);
    }
}

#[test]
fn the_command_line_overrides_the_header_and_later_lines_earlier_ones() {
    let text = "#!/bin/sh\n#HOMING --cpus 2 --retries 1 --after 1 # why\n\n#HOMING --retries=3 --after 2\n\
                #HOMING --time 1h --env 'A=b c' --workdir /\n##HOMING --name no\necho\n#HOMING --name late\n";
    let flags = SubmitArgs { cpus: Some(4), env: vec!["A=d".into()], ..SubmitArgs::default() };
    let (args, warnings) = submit("job.sh", text, flags).unwrap();
    assert_eq!((args.cpus, args.retries, args.name), (Some(4), Some(3), None));
    assert_eq!((args.after.len(), args.time_limit), (2, Some(Duration::from_secs(3600).into())));
    assert_eq!(args.env, ["A=b c", "A=d"]);
    assert!(Path::new(&args.command[1]).is_absolute(), "the script is not in the new working directory");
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
        ("#SBATCH -d afternotok:1", "afterok"),
        ("#SBATCH --test-only", "not supported"),
    ] {
        let failure = submit("job.sh", &format!("#!/bin/sh\n{line}\n"), with_sbatch()).unwrap_err();
        assert!(failure.why[0].starts_with("line 2: ") && failure.why[0].contains(expected), "{failure}");
    }
}

#[test]
fn gpus_are_requested_without_their_model() {
    let (args, warnings) = submit("job.sh", "#SBATCH --gres=gpu:a100:2,fpga\n", with_sbatch()).unwrap();
    assert_eq!(args.resource, [("gpu".to_owned(), 2), ("fpga".to_owned(), 1)]);
    assert!(warnings.contains("the model in --gres"), "{warnings}");
    let per_task = "#SBATCH --gpus-per-task=2\n#SBATCH -n 3\n";
    assert_eq!(submit("job.sh", per_task, with_sbatch()).unwrap().0.gpus, Some(6));
    assert_eq!(submit("job.sh", "#SBATCH -G 3\n", with_sbatch()).unwrap().0.gpus, Some(3));
}

#[test]
fn sbatch_lines_apply_only_on_request() {
    let text = "#!/bin/sh\n#SBATCH -J fit -n2 -c 3 --mem-per-cpu=100 -t 5\n#SBATCH --array=1,2,5 -p short\n\
                #SBATCH --exclusive --dependency afterok:7:8,afterany:9\n";
    let (args, warnings) = submit("job.sh", text, SubmitArgs::default()).unwrap();
    assert!(args.array.is_none() && warnings.contains("--sbatch"), "{warnings}");

    let (args, warnings) = submit("job.sh", text, with_sbatch()).unwrap();
    assert_eq!(warnings, "job.sh: homing ignores #SBATCH -p, --exclusive");
    assert_eq!((args.name.as_deref(), args.cpus, args.mem), (Some("fit"), Some(6), "600M".parse().ok()));
    assert_eq!((args.after.len(), args.after_any.len(), args.env_all), (2, 1, true));
    let output = Some(PathBuf::from("slurm-%j_%a.out"));
    assert_eq!((&args.stdout, &args.stderr), (&output, &output));
    for variable in ["SLURM_CPUS_PER_TASK=3", "SLURM_MEM_PER_NODE=600", "SLURM_ARRAY_TASK_MAX=5"] {
        assert!(args.env.contains(&OsString::from(variable)), "{variable}");
    }
}

#[test]
fn sbatch_lines_that_homing_lacks_only_give_a_warning() {
    let text =
        "#SBATCH -N 2 --bb x --signal=soon --exclusive user -A\n#SBATCH--hold --job=a --signal B:USR1@5\n";
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("job.sh"), text).unwrap();
    let mut args = SubmitArgs { command: vec!["job.sh".into()], ..with_sbatch() };
    let AppliedScript { warnings, options, .. } = apply(&mut args, dir.path()).unwrap();
    assert_eq!(warnings, ["job.sh: homing ignores #SBATCH -N, --bb, --signal, --exclusive, -A"]);
    assert!(options.starts_held && options.early_signal.is_some() && args.name.as_deref() == Some("a"));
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
        let failure = submit(name, text, SubmitArgs::default()).unwrap_err();
        let why = &failure.why[0];
        assert!(why.starts_with(&format!("line {line}: ")) && why.contains(cause), "{failure}");
    }
}

#[test]
fn crlf_is_accepted_where_it_works() {
    let python = "#!/usr/bin/env python3\r\n#HOMING --cpus 2\r\nprint()\r\n";
    let (args, warnings) = submit("p.py", python, SubmitArgs::default()).unwrap();
    assert_eq!((args.cpus, warnings.as_str()), (Some(2), ""));
    let (_, warnings) = submit("job.sh", "cat <<E\na\r\nE\n", SubmitArgs::default()).unwrap();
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
    let warnings = |line: &str| {
        let command = line.split(' ').map(OsString::from).collect();
        apply(&mut SubmitArgs { command, ..SubmitArgs::default() }, dir.path()).unwrap().warnings.join("\n")
    };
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
        let flags = SubmitArgs { resource: vec![("gpu".to_owned(), 1)], ..with_sbatch() };
        let (args, _) = submit("job.sh", text, flags).unwrap();
        assert_eq!((args.gpus, args.resource), (None, vec![("gpu".to_owned(), 1)]));
    }
}

#[test]
fn the_task_count_is_set_with_sbatch_or_if_it_is_needed() {
    for (text, is_set) in [
        ("mpirun -np $SLURM_NTASKS a\n", true),
        ("mpirun -np ${SLURM_NTASKS:-4} a\n", false),
        ("python3 train.py\n", false),
    ] {
        let (args, _) = submit("job.sh", text, with_sbatch()).unwrap();
        assert!(args.env.contains(&"SLURM_NTASKS=1".into()), "{text}");
        let (args, _) = submit("job.sh", &format!("#SBATCH -t 5\n{text}"), SubmitArgs::default()).unwrap();
        assert_eq!(args.env.contains(&"SLURM_NTASKS=1".into()), is_set, "{text}");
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
        let mut args = SubmitArgs { command: vec!["job.sh".into()], wait, ..SubmitArgs::default() };
        assert_eq!(apply(&mut args, dir.path()).unwrap().stored.unwrap().may_be_temporary, expected);
    }
}
