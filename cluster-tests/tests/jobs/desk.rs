//! Runs commands as a user at `n1` and inspects the results.

use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Finished, Ground, Lab, LabNode, Program, Running, User, homing};
use cluster_tests::support::{PATIENCE, wait_for};

/// A cluster and the user who runs commands at its first node.
pub(crate) struct Desk {
    pub(crate) lab: Arc<Lab>,
    pub(crate) user: User,
}

/// A job of the second user, which must be unaffected by what a test does to the first user's jobs.
pub(crate) struct Bystander(String);

impl Desk {
    pub(crate) fn new(ground: Ground, nodes: u8) -> Desk {
        let lab = Lab::new(ground, nodes).unwrap();
        lab.start_cluster().unwrap();
        Desk { lab: Arc::new(lab), user: User::Worker }
    }

    /// Starts a cluster in which every node is a Raft voter.
    pub(crate) fn of_servers(ground: Ground, nodes: u8) -> Desk {
        let lab = Lab::new(ground, nodes).unwrap();
        lab.start_cluster_with(usize::from(nodes)).unwrap();
        let desk = Desk { lab: Arc::new(lab), user: User::Worker };
        desk.wait_for_votes();
        desk
    }

    /// Returns a session of another user in the same cluster.
    pub(crate) fn of(&self, user: User) -> Desk {
        Desk { lab: Arc::clone(&self.lab), user }
    }

    /// Runs a scenario for both ordinary users at the same time.
    pub(crate) fn for_both(&self, scenario: impl Fn(&Desk) + Sync) {
        thread::scope(|scope| {
            for user in User::ORDINARY {
                let (desk, scenario) = (self.of(user), &scenario);
                let thread = thread::Builder::new().name(user.name().into());
                thread.spawn_scoped(scope, move || scenario(&desk)).unwrap();
            }
        });
    }

    /// Starts a job of the second user that reserves no core and runs until it is [finished](Bystander::finish).
    pub(crate) fn start_bystander(&self) -> Bystander {
        let desk = self.of(User::Colleague);
        desk.node().run(&["mkfifo", "-m", "666", BYSTANDER_FIFO]).unwrap();
        let job = desk.submit(&format!("--cpus 0 -- sh -c 'id -un; cat {BYSTANDER_FIFO}; exit 3'"));
        wait_for("the bystander job to start", || desk.homing(&format!("logs {job}")).text() == desk.user.name());
        Bystander(job)
    }

    /// Waits until every node is a Raft voter.
    #[track_caller]
    pub(crate) fn wait_for_votes(&self) {
        wait_for("all nodes to become voters", || {
            let status: serde_json::Value = serde_json::from_str(&self.done("raft status --json")).unwrap();
            let voters = status["raft"]["status"]["conf"]["voters"].as_array();
            voters.is_some_and(|voters| voters.len() == self.lab.nodes().len())
        });
    }

    pub(crate) fn node(&self) -> &LabNode {
        self.lab.node(1)
    }

    /// Starts a command as `user`, in that user's home directory.
    pub(crate) fn start_as(&self, user: User, line: &str) -> Running {
        start_at(self.node(), user, line)
    }

    pub(crate) fn run_as(&self, user: User, line: &str) -> Finished {
        self.start_as(user, line).finish(PATIENCE).unwrap()
    }

    /// Runs `homing` as this session's user.
    pub(crate) fn homing(&self, line: &str) -> Finished {
        self.run_as(self.user, &format!("{} {line}", homing().unwrap().display()))
    }

    pub(crate) fn start_homing(&self, line: &str) -> Running {
        self.start_as(self.user, &format!("{} {line}", homing().unwrap().display()))
    }

    /// Runs `homing`, asserts that it succeeds, and returns its standard output.
    #[track_caller]
    pub(crate) fn done(&self, line: &str) -> String {
        let finished = self.homing(line);
        let errors = String::from_utf8_lossy(&finished.errors).into_owned();
        assert_eq!(finished.code, 0, "homing {line}: {errors}{}", self.logs());
        finished.text()
    }

    /// Runs `homing`, asserts that it exits with `code`, and returns its standard error.
    #[track_caller]
    pub(crate) fn refused(&self, code: i32, line: &str) -> String {
        let finished = self.homing(line);
        let errors = String::from_utf8_lossy(&finished.errors).into_owned();
        assert_eq!(finished.code, code, "homing {line}: {errors}");
        assert!(finished.output.is_empty(), "homing {line}: a refused command should print nothing to standard output");
        errors
    }

    #[track_caller]
    pub(crate) fn submit(&self, line: &str) -> String {
        let job = self.done(&format!("submit {line}"));
        assert!(job.parse::<u64>().is_ok(), "submit should print only the job ID: {job}");
        job
    }

    /// Waits for a job and returns its exit status.
    #[track_caller]
    pub(crate) fn wait(&self, job: &str) -> i32 {
        let finished = self.homing(&format!("wait {job}"));
        println!("wait {job}: {} {}", finished.code, String::from_utf8_lossy(&finished.errors));
        finished.code
    }

    pub(crate) fn row(&self, job: &str) -> serde_json::Value {
        let listed = self.done(&format!("jobs {job} --json"));
        let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
        assert_eq!(listed["v"], 1);
        listed["jobs"][0].clone()
    }

    #[track_caller]
    pub(crate) fn wait_for_state(&self, job: &str, state: &str) {
        wait_for(&format!("job {job} to reach state {state}"), || self.row(job)["state"] == state);
    }

    /// Reads a file. A relative path starts at the user's home directory, as in commands.
    pub(crate) fn file(&self, path: &str) -> String {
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
    pub(crate) fn count(&self, words: &str) -> usize {
        let (first, rest) = words.split_at(1);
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
    pub(crate) fn finish(self, desk: &Desk) {
        let (desk, Bystander(job)) = (desk.of(User::Colleague), self);
        assert_eq!(desk.row(&job)["state"], "running", "{}", desk.row(&job));
        desk.run_as(desk.user, &format!("echo undisturbed >{BYSTANDER_FIFO}"));
        assert_eq!(desk.wait(&job), 3);
        assert_eq!(desk.done(&format!("logs {job}")), "colleague\nundisturbed");
    }
}

const BYSTANDER_FIFO: &str = "/run/lab/bystander";

pub(crate) fn start_at(node: &LabNode, user: User, line: &str) -> Running {
    let script = format!("cd {} && exec {line}", user.home());
    node.exec(&Program::new("sh").args(&["-c", &script]).user(user)).unwrap()
}

/// Sleep time for jobs that must outlast the test; not a timeout.
pub(crate) const LONG: Duration = Duration::from_secs(300);
