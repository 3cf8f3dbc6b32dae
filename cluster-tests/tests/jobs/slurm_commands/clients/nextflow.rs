//! The command lines and parsing rules of Nextflow's `SlurmExecutor`. Nextflow itself is not packaged for Debian.

use std::collections::BTreeMap;

use cluster_tests::lab::Backend;
use cluster_tests::support::wait_for;

use super::{SlurmUser, start_cluster};

pub(super) fn commands_follow_its_rules(backend: Backend) {
    let nextflow = Nextflow(start_cluster(backend, &[]));
    assert_eq!(nextflow.statuses("-u worker"), BTreeMap::new());
    check_results(&nextflow);
    check_array(&nextflow);
    check_interruptions(&nextflow);
}

fn check_results(nextflow: &Nextflow) {
    let options = ["-c 2", "-t 48:00:00", "--mem 100M", "-p long", "-A lab"];
    let script = "sh ~/migrate.sh n2; echo $SLURM_JOB_NAME $SLURM_CPUS_PER_TASK >&2";
    let good = nextflow.submit("align_(sample_1)", &options, script);
    let failing = nextflow.submit("fail", &["--mem-per-cpu 50M"], "sh ~/migrate.sh n3; exit 3");
    // With Fusion, the script comes on standard input. Names are cut to 256 characters.
    let name = format!("nf-{}", "x".repeat(253));
    let header = format!("#!/bin/bash\n#SBATCH -J {name}\n#SBATCH -o /dev/null\n{FIXED_DIRECTIVES}");
    let piped = nextflow.sbatch(&format!("sbatch 2>&1 <<'END'\n{header}echo $SLURM_JOB_NAME >piped\nEND"));

    nextflow.wait_for(&[(&good, Status::Done), (&failing, Status::Error), (&piped, Status::Done)]);
    assert_eq!(nextflow.read("align_(sample_1)", ".command.log"), "n2\nnf-align_(sample_1) 2\n");
    assert_eq!(nextflow.read("align_(sample_1)", ".exitcode"), "0");
    assert_eq!(nextflow.read("fail", ".command.log"), "n3\n");
    assert_eq!(nextflow.read("fail", ".exitcode"), "3");
    assert_eq!(nextflow.0.0.read_file("piped"), name + "\n");
    assert_eq!(nextflow.statuses("-p long -u worker").get(&good), Some(&Status::Done));
    assert_eq!(nextflow.statuses("--only-job-state"), nextflow.statuses("-u worker"));
}

/// Nextflow derives the ID of each task from that of the array.
fn check_array(nextflow: &Nextflow) {
    let header = format!(
        "#!/bin/bash\n#SBATCH --array 0-2\n#SBATCH -J nf-map\n#SBATCH -o /dev/null\n{FIXED_DIRECTIVES}"
    );
    let script = "((SLURM_ARRAY_TASK_ID < 2)) || exec sleep 300\nexit $SLURM_ARRAY_TASK_ID\n";
    nextflow.0.0.write(".command.run", &(header + script));
    let array = nextflow.sbatch("sbatch .command.run 2>&1");
    let [good, failing, slow] = [0, 1, 2].map(|index| format!("{array}_{index}"));
    nextflow.wait_for(&[(&good, Status::Done), (&failing, Status::Error), (&slow, Status::Running)]);
    nextflow.0.ok(&format!("scancel {slow}"));
    nextflow.wait_for(&[(&good, Status::Done), (&slow, Status::Error)]);
}

fn check_interruptions(nextflow: &Nextflow) {
    let script = "echo started; exec sleep 300";
    let late = nextflow.submit("late", &["-t 01:00:00"], script);
    let running = nextflow.submit("running", &[], script);
    let pending = nextflow.submit("pending", &["--hold"], script);
    nextflow.wait_for(&[(&late, Status::Running), (&running, Status::Running), (&pending, Status::Pending)]);
    for task in ["late", "running"] {
        wait_for("the task to start", || nextflow.read(task, ".command.log") == "started\n");
    }

    // This makes the warning due now; `scontrol` would round the limit up to a minute.
    nextflow.0.ok(&format!("homing update {late} --time-limit 31s"));
    nextflow.0.ok(&format!("scancel {running} {pending}"));
    nextflow.wait_for(&[(&late, Status::Error), (&running, Status::Error), (&pending, Status::Error)]);
    // Pipelines retry a task with more time if its status is 140.
    let codes = ["late", "running", "pending"].map(|task| nextflow.read(task, ".exitcode"));
    assert_eq!(codes, ["140", "143", ""]);
}

/// Calls Slurm's commands as Nextflow does, which always merges their standard error into their output.
struct Nextflow(SlurmUser);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Pending,
    Running,
    Hold,
    Error,
    Done,
}

impl Nextflow {
    /// Submits a task from its own directory, and returns its ID.
    fn submit(&self, task: &str, options: &[&str], script: &str) -> String {
        let (session, directory) = (&self.0.0, task_directory(task));
        // Nextflow both escapes and quotes a path that has special characters.
        let log = format!("{}/{directory}/.command.log", session.user.home()).replace(' ', "\\ ");
        let options = options.iter().map(|option| format!("#SBATCH {option}\n")).collect::<Vec<_>>().concat();
        let header =
            format!("#!/bin/bash\n#SBATCH -J nf-{task}\n#SBATCH -o \"{log}\"\n{FIXED_DIRECTIVES}{options}");
        self.0.ok(&format!("mkdir -p '{directory}'"));
        session.write(&format!("{directory}/.command.run"), &(header + WRAPPER));
        session.write(&format!("{directory}/.command.sh"), script);
        self.sbatch(&format!("cd '{directory}'; sbatch .command.run 2>&1"))
    }

    /// Runs a line that calls `sbatch`, and finds the job's ID in its output.
    fn sbatch(&self, line: &str) -> String {
        let output = self.0.ok(line);
        let (_, rest) = output.split_once("Submitted batch job ").expect(&output);
        rest.chars().take_while(char::is_ascii_digit).collect()
    }

    /// Returns the status of each listed job. Nextflow would ignore a line that does not have exactly two fields.
    fn statuses(&self, selection: &str) -> BTreeMap<String, Status> {
        let listed = self.0.run(&format!("squeue --noheader -o '%i %t' -t all {selection} 2>&1"));
        assert_eq!(listed.code, 0, "{listed:?}");
        let parse = |line: &str| {
            let (id, state) = line.split_once(' ').expect(line);
            let status = match state.trim() {
                "PD" | "CF" => Status::Pending,
                "R" | "CG" => Status::Running,
                "S" | "ST" => Status::Hold,
                "CA" | "F" | "TO" | "NF" | "PR" | "BF" => Status::Error,
                "CD" => Status::Done,
                _ => panic!("Nextflow cannot parse {line:?}"),
            };
            (id.to_owned(), status)
        };
        String::from_utf8_lossy(&listed.output).lines().map(parse).collect()
    }

    #[track_caller]
    fn wait_for(&self, expected: &[(&String, Status)]) {
        wait_for(&format!("{expected:?}"), || {
            let statuses = self.statuses("-u worker");
            expected.iter().all(|(id, status)| statuses.get(*id) == Some(status))
        });
    }

    fn read(&self, task: &str, file: &str) -> String {
        self.0.0.read_file(&format!("{}/{file}", task_directory(task)))
    }
}

fn task_directory(task: &str) -> String {
    format!("my work/{task}")
}

const FIXED_DIRECTIVES: &str = "#SBATCH --no-requeue\n#SBATCH --signal B:USR2@30\n";

/// Handles signals and records the exit status in the same way as Nextflow's wrapper.
const WRAPPER: &str = "trap 'printf $? >.exitcode' EXIT\n\
                       trap 'kill $!' TERM INT USR2\n\
                       bash -ue .command.sh &\n\
                       wait $!\n";
