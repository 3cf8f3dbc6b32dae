//! Commands at `n3` about processes and jobs of `n2`. Neither node is a Raft server.

use cluster_tests::lab::{Backend, LabNode, User, homing};
use cluster_tests::support::{WAIT_TIMEOUT, restart_agents, wait_for};

use crate::jobs::session::{UserSession, start_at};

/// One user at one node.
struct Shell<'a>(&'a LabNode, User);

impl Shell<'_> {
    /// Runs `homing` behind a `wrapper` command, and returns its exit code and all that it has printed.
    fn run_wrapped(&self, wrapper: &str, line: &str) -> (i32, String) {
        let line = format!("{wrapper} {} {line}", homing().unwrap().display());
        let finished = start_at(self.0, self.1, &line).finish(WAIT_TIMEOUT).unwrap();
        (finished.code, finished.text() + &String::from_utf8_lossy(&finished.stderr))
    }

    fn run(&self, line: &str) -> (i32, String) {
        self.run_wrapped("", line)
    }

    #[track_caller]
    fn expect(&self, line: &str, expected_code: i32, expected_text: &str) {
        let (code, text) = self.run(line);
        assert!(code == expected_code && text.contains(expected_text), "homing {line}: {code}: {text}");
    }

    #[track_caller]
    fn wait_for_text(&self, line: &str, text: &str) {
        wait_for(&format!("`homing {line}` to print `{text}`"), || self.run(line).1.contains(text));
    }

    #[track_caller]
    fn submit(&self, line: &str) -> u64 {
        let line = format!("{} submit --cpus 0 {line}", homing().unwrap().display());
        start_at(self.0, self.1, &line).finish(WAIT_TIMEOUT).unwrap().text().parse().unwrap()
    }
}

pub(crate) fn processes_and_jobs_are_controlled_from_any_node(backend: Backend) {
    let session = UserSession::new(backend, 3);
    let (home, third) = (session.lab.node(2), session.lab.node(3));
    let [owner, colleague, root] = [User::Worker, User::Colleague, User::Root].map(|user| Shell(third, user));

    let program = start_at(home, User::Worker, &format!("{} run -- sleep 4401", homing().unwrap().display()));
    let name = format!("n2/{}", program.pid());
    owner.wait_for_text("ps", &format!("{name}  sleep 4401"));
    root.wait_for_text("ps", "sleep 4401");
    let listed = colleague.run("ps").1;
    assert!(listed.contains(&format!("{name}  sleep")) && !listed.contains("sleep 4401"), "{listed}");
    owner.expect(&format!("move {name} n3"), 0, &format!("moved {name} n2 -> n3"));
    owner.expect(&format!("why {name}"), 0, "of n2 is at n3");
    root.expect(&format!("unpin {name}"), 0, "load-balanced again");
    owner.expect(&format!("pin {name}"), 0, "stays at n3");
    owner.expect("bring n2", 0, "is home again from n3");
    for line in [format!("move {name} n3"), format!("why {name}"), format!("kill {name}")] {
        colleague.expect(&line, 4, "belongs to worker");
    }
    root.expect("move n2/1 n3", 4, "a process of root");
    let (code, text) = root.run_wrapped("unshare -n", &format!("kill {name}"));
    assert!(code == 4 && text.contains("another network namespace"), "{code}: {text}");
    owner.expect(&format!("kill {name}"), 0, "sleep 4401");
    assert_ne!(program.finish(WAIT_TIMEOUT).unwrap().code, 0);

    let job = Shell(home, User::Worker).submit("-- sh -c 'echo begun; exec sleep 4402'");
    let next = Shell(home, User::Worker).submit(&format!("--after-any {job} -- true"));
    let roots = Shell(home, User::Root).submit("-- true");
    owner.wait_for_text(&format!("logs {job}"), "begun");
    owner.wait_for_text(&format!("move -j {job} n1"), "moved n2/");
    root.wait_for_text(&format!("logs {roots}"), "it belongs to root");
    colleague.expect(&format!("logs {job}"), 4, "belongs to worker");
    owner.expect(&format!("hold {next}"), 0, "");
    owner.expect(&format!("jobs {next}"), 0, "held");
    root.expect(&format!("resume {next}"), 0, "");
    owner.expect(&format!("cancel {next}"), 0, "");
    root.expect(&format!("kill {job}"), 0, "");
    owner.expect(&format!("wait {job}"), 143, "");

    // Version 1 is that of the releases that know no forwarded requests.
    restart_agents(&session.lab, 2..=2, &["--speak-version", "1"], &[]);
    wait_for("the refusal of an older home", || owner.run("why n2/1").0 == 8);
    owner.expect("why n2/1", 8, "upgrade n2");
}
