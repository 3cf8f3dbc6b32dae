//! Runs commands as a user at `n1` and inspects the results.

use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Backend, Lab, LabNode, Program, ProgramOutput, RunningProgram, User, homing};
use cluster_tests::support::{WAIT_TIMEOUT, wait_for};

/// A cluster and the user who runs commands at its first node.
pub(crate) struct UserSession {
    pub(crate) lab: Arc<Lab>,
    pub(crate) user: User,
}

/// A job of the second user, which must be unaffected by what a test does to the first user's jobs.
pub(crate) struct Bystander(String);

impl UserSession {
    pub(crate) fn new(backend: Backend, nodes: u8) -> UserSession {
        let lab = Lab::new(backend, nodes).unwrap();
        lab.start_cluster().unwrap();
        UserSession::in_lab(lab)
    }

    /// Starts a cluster in which every node is a Raft voter.
    pub(crate) fn with_raft_servers(backend: Backend, nodes: u8) -> UserSession {
        let lab = Lab::new(backend, nodes).unwrap();
        lab.start_cluster_with_servers(usize::from(nodes)).unwrap();
        let session = UserSession::in_lab(lab);
        session.wait_for_voters();
        session
    }

    pub(crate) fn in_lab(lab: Lab) -> UserSession {
        UserSession { lab: Arc::new(lab), user: User::Worker }
    }

    /// Returns a session of another user in the same cluster.
    pub(crate) fn for_user(&self, user: User) -> UserSession {
        UserSession { lab: Arc::clone(&self.lab), user }
    }

    /// Runs a scenario for both ordinary users at the same time.
    pub(crate) fn for_both_users(&self, scenario: impl Fn(&UserSession) + Sync) {
        thread::scope(|scope| {
            for user in User::UNPRIVILEGED {
                let (session, scenario) = (self.for_user(user), &scenario);
                let thread = thread::Builder::new().name(user.name().into());
                thread.spawn_scoped(scope, move || scenario(&session)).unwrap();
            }
        });
    }

    /// Starts a job of the second user that reserves no core and runs until it is [finished](Bystander::finish).
    pub(crate) fn start_bystander(&self) -> Bystander {
        let session = self.for_user(User::Colleague);
        session.node().run(&["mkfifo", "-m", "666", BYSTANDER_FIFO]).unwrap();
        let job = session.submit(&format!("--cpus 0 -- sh -c 'id -un; cat {BYSTANDER_FIFO}; exit 3'"));
        wait_for("the bystander job to start", || {
            session.homing(&format!("logs {job}")).text() == session.user.name()
        });
        session.wait_for_state(&job, "running");
        Bystander(job)
    }

    /// Waits until every node is a Raft voter.
    #[track_caller]
    pub(crate) fn wait_for_voters(&self) {
        self.wait_for_voter_count(self.lab.nodes().len());
    }

    #[track_caller]
    pub(crate) fn wait_for_voter_count(&self, count: usize) {
        wait_for(&format!("{count} nodes to become voters"), || {
            let status: serde_json::Value =
                serde_json::from_str(&self.homing_ok("raft status --json")).unwrap();
            let voters = status["raft"]["status"]["conf"]["voters"].as_array();
            voters.is_some_and(|voters| voters.len() == count)
        });
    }

    pub(crate) fn node(&self) -> &LabNode {
        self.lab.node(1)
    }

    /// Starts a command as `user`, in that user's home directory.
    pub(crate) fn start_as(&self, user: User, line: &str) -> RunningProgram {
        start_at(self.node(), user, line)
    }

    pub(crate) fn run_as(&self, user: User, line: &str) -> ProgramOutput {
        self.start_as(user, line).finish(WAIT_TIMEOUT).unwrap()
    }

    /// Runs `homing` as this session's user.
    pub(crate) fn homing(&self, line: &str) -> ProgramOutput {
        self.run_as(self.user, &format!("{} {line}", homing().unwrap().display()))
    }

    pub(crate) fn start_homing(&self, line: &str) -> RunningProgram {
        self.start_as(self.user, &format!("{} {line}", homing().unwrap().display()))
    }

    /// Runs `homing`, asserts that it succeeds, and returns its standard output.
    #[track_caller]
    pub(crate) fn homing_ok(&self, line: &str) -> String {
        let finished = self.homing(line);
        let errors = String::from_utf8_lossy(&finished.stderr).into_owned();
        assert_eq!(finished.code, 0, "homing {line}: {errors}{}", self.logs());
        finished.text()
    }

    /// Runs `homing`, asserts that it exits with `code`, and returns its standard error.
    #[track_caller]
    pub(crate) fn homing_fails(&self, code: i32, line: &str) -> String {
        let finished = self.homing(line);
        let errors = String::from_utf8_lossy(&finished.stderr).into_owned();
        assert_eq!(finished.code, code, "homing {line}: {errors}");
        assert!(
            finished.output.is_empty(),
            "homing {line}: a refused command should print nothing to standard output"
        );
        errors
    }

    #[track_caller]
    pub(crate) fn submit(&self, line: &str) -> String {
        let job = self.homing_ok(&format!("submit {line}"));
        assert!(job.parse::<u64>().is_ok(), "submit should print only the job ID: {job}");
        job
    }

    /// Waits for a job and returns its exit status.
    #[track_caller]
    pub(crate) fn wait(&self, job: &str) -> i32 {
        let finished = self.homing(&format!("wait {job}"));
        println!("wait {job}: {} {}", finished.code, String::from_utf8_lossy(&finished.stderr));
        finished.code
    }

    pub(crate) fn job_json(&self, job: &str) -> serde_json::Value {
        let listed = self.homing_ok(&format!("jobs {job} --json"));
        let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
        assert_eq!(listed["v"], 1);
        listed["jobs"][0].clone()
    }

    #[track_caller]
    pub(crate) fn wait_for_state(&self, job: &str, state: &str) {
        wait_for(&format!("job {job} to reach state {state}"), || self.job_json(job)["state"] == state);
    }

    /// Reads a file. A relative path starts at the user's home directory, as in commands.
    pub(crate) fn read_file(&self, path: &str) -> String {
        String::from_utf8(self.node().read_file(&self.absolute(path)).unwrap_or_default()).unwrap()
    }

    /// Writes a file that the user may change.
    pub(crate) fn write(&self, path: &str, text: &str) {
        self.node().write_file(&self.absolute(path), text.as_bytes()).unwrap();
    }

    fn absolute(&self, path: &str) -> String {
        Path::new(self.user.home()).join(path).display().to_string()
    }

    pub(crate) fn logs(&self) -> String {
        self.lab.nodes().iter().map(LabNode::logs).collect()
    }

    /// Returns the number of processes at `n1` whose command line contains `pattern`.
    pub(crate) fn count_processes(&self, pattern: &str) -> usize {
        let (first, rest) = pattern.split_at(1);
        let line = format!(
            "cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' ' ' | grep -o '[{first}]{rest}' | wc -l"
        );
        self.run_as(User::Root, &format!("sh -c \"{}\"", line.replace('\\', "\\\\")))
            .text()
            .parse()
            .unwrap_or(0)
    }
}

impl Bystander {
    /// Lets the job exit, and checks its status and output.
    #[track_caller]
    pub(crate) fn finish(self, session: &UserSession) {
        let (session, Bystander(job)) = (session.for_user(User::Colleague), self);
        assert_eq!(session.job_json(&job)["state"], "running", "{}", session.job_json(&job));
        session.run_as(session.user, &format!("echo undisturbed >{BYSTANDER_FIFO}"));
        assert_eq!(session.wait(&job), 3);
        assert_eq!(session.homing_ok(&format!("logs {job}")), "colleague\nundisturbed");
    }
}

const BYSTANDER_FIFO: &str = "/run/lab/bystander";

pub(crate) fn start_at(node: &LabNode, user: User, line: &str) -> RunningProgram {
    let script = format!("cd {} && exec {line}", user.home());
    node.exec(&Program::new("sh").args(&["-c", &script]).user(user)).unwrap()
}

/// Sleep time for jobs that must outlast the test; not a timeout.
pub(crate) const LONG_SLEEP: Duration = Duration::from_secs(300);
