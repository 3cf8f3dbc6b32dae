//! A cluster of an earlier release is upgraded node by node while it is in use.

use std::path::Path;
use std::process::Command;

use cluster_tests::check::Difference;
use cluster_tests::lab::{Backend, Lab, LabNode, RunningProgram};
use cluster_tests::programs::LinesProgram;
use cluster_tests::support::{WAIT_TIMEOUT, location_and_state, migrate, wait_for};
use cluster_tests::upgrade::{Installation, assert_refused_for_version};
use serde_json::Value;

use crate::ports::channels::{Pipeline, await_channels};
use crate::ports::helpers::{await_port, finish, output, output_text, source_path, start, with_clients};

/// Returns whether a release has ports and direct channels. 8a4a5a0 has neither.
pub(crate) fn has_ports(release: &Path) -> bool {
    Command::new(release).args(["port", "--help"]).output().unwrap().status.success()
}

/// No job, migrated program, direct channel or port connection ends or loses data, and a migration succeeds exactly if
/// the home warden and the target have the same version.
pub(crate) fn node_by_node(release: &Path) {
    let lab = Lab::new(Backend::Namespaces, 3).unwrap();
    let [n1, n2, n3] = [1, 2, 3].map(|node| Installation::new(&lab, node, release));
    lab.start_cluster_with_servers(3).unwrap();
    let lab = with_clients(lab);
    let home = lab.node(1);
    let mut work = Work::start(&lab, has_ports(release));
    let (resident, visitor) = (work.programs[0].pid(), work.programs[1].pid());
    work.check(&lab);

    n2.upgrade(&lab);
    work.check(&lab);
    assert_refused_for_version(home, visitor, "n2");
    ["home", "n3"].into_iter().for_each(|to| migrate(&lab, visitor, to));
    let newcomer = start(lab.node(2), "echo ready; exec sleep 1000");
    newcomer.wait_for_output(WAIT_TIMEOUT, |output| !output.is_empty()).unwrap();
    assert_refused_for_version(lab.node(2), newcomer.pid(), "n1");

    n1.upgrade(&lab);
    work.check(&lab);
    assert_refused_for_version(home, visitor, "n2");
    migrate(&lab, work.pipeline.stages[2], "n3");
    replace_wardens(&lab, visitor, "n2");
    assert_refused_for_version(home, visitor, "n3");
    work.check(&lab);

    n3.upgrade(&lab);
    work.check(&lab);
    assert_refused_for_version(home, resident, "n3");
    migrate(&lab, visitor, "n3");
    // Both channels of the middle stage then connect a new warden to an old one.
    replace_wardens(&lab, work.pipeline.stages[1], "n2");
    work.check(&lab);

    // Every node refuses the old wardens now, so the drain has to send their programs home.
    assert_eq!(home.homing(&["drain", "n2"]).unwrap().code, 0);
    wait_for("n2 to be empty", || lab.node(2).guest_wardens().is_empty());
    assert_eq!(location_and_state(&lab, resident).unwrap().0, "n1");
    wait_for("the old home warden to exit", || !has_home_warden(home, resident));
    migrate(&lab, resident, "n3");
    migrate(&lab, visitor, "home");
    work.finish(&lab);
}

/// Brings a program home and sends it to `guest` with wardens of the version that is installed now.
fn replace_wardens(lab: &Lab, pid: u32, guest: &str) {
    migrate(lab, pid, "home");
    wait_for("the old home warden to exit", || !has_home_warden(lab.node(1), pid));
    migrate(lab, pid, guest);
}

fn has_home_warden(home: &LabNode, pid: u32) -> bool {
    home.run(&["pgrep", "-f", &format!("warden home .* --pid {pid}$")]).is_ok()
}

/// Everything that must survive the upgrade. Its home is n1.
struct Work {
    /// Self-checking programs, which start at n2 and at n3.
    programs: [RunningProgram; 2],
    pipeline: Pipeline,
    /// A running job, and one that waits for it.
    jobs: [String; 2],
    /// A client at n3 that has one connection to a port, if the release has ports.
    port_client: Option<RunningProgram>,
}

impl Work {
    fn start(lab: &Lab, has_ports: bool) -> Work {
        let home = lab.node(1);
        home.install(&source_path(PROGRAM_SOURCE), "/tmp/lines.py").unwrap();
        let programs = ["n2", "n3"].map(|guest| {
            let program = start(home, "exec homing run -- python3 /tmp/lines.py 10000000 /tmp/enough 0.05");
            wait_for_progress(&program);
            migrate(lab, program.pid(), guest);
            program
        });
        let script =
            "echo running >> /tmp/starts; until [ -e /tmp/enough ]; do sleep 0.2; done; echo finished";
        let running = output(home, &format!("env -u PYTHONPATH homing submit --home n1 -- sh -c '{script}'"));
        let script = "echo queued >> /tmp/starts; echo finished";
        let queued = output(
            home,
            &format!("env -u PYTHONPATH homing submit --home n1 --after {running} -- sh -c '{script}'"),
        );
        let port_client = has_ports.then(|| {
            output(home, "homing port serve echo --keep -- cat");
            output(home, STREAM_SERVER);
            await_port(lab.node(3), "n1/worker/stream");
            start(lab.node(3), PORT_CLIENT)
        });
        let pipeline = Pipeline::on_guests(lab, ["n2", "n3", "n2"], "sha256sum", "");
        Work { programs, pipeline, jobs: [running, queued], port_client }
    }

    /// Checks that everything makes progress, and that every node reports it.
    fn check(&mut self, lab: &Lab) {
        self.programs.iter().chain(&self.port_client).for_each(wait_for_progress);
        if self.port_client.is_some() {
            await_channels(lab, 2);
        }
        self.pipeline.send_command("pour 2");
        let away: Vec<u32> =
            self.programs.iter().map(RunningProgram::pid).chain(self.pipeline.stages).collect();
        for node in lab.nodes() {
            let list = |verb: &str, field: &str| {
                let listed: Value =
                    serde_json::from_str(&output(node, &format!("homing {verb} --json"))).unwrap();
                listed[field].as_array().unwrap().clone()
            };
            let states =
                |verb| list(verb, verb).iter().map(|item| item["state"].to_string()).collect::<Vec<_>>();
            wait_for(&format!("{} to list all programs as away", node.name()), || {
                let listed = list("ps --all", "processes");
                let is_away = |pid| listed.iter().any(|row| row["pid"] == pid && row["state"] == "away");
                away.iter().copied().all(is_away)
            });
            wait_for(&format!("{} to list all nodes", node.name()), || states("nodes") == ["\"ok\""; 3]);
            wait_for(&format!("{} to list both jobs", node.name()), || {
                states("jobs") == ["\"running\"", "\"waiting\""]
            });
            let events = output(node, "homing events");
            assert!(!events.contains("lost"), "{events}");
            if self.port_client.is_some() {
                wait_for(&format!("a new connection from {}", node.name()), || {
                    finish(start(node, "homing port call n1/worker/echo new")) == (0, "new".to_owned())
                });
            }
        }
    }

    /// Ends everything and checks its output.
    fn finish(self, lab: &Lab) {
        lab.nodes().iter().for_each(|node| node.write_file("/tmp/enough", b"").unwrap());
        self.pipeline.finish_with_statuses("0 0 0");
        for program in self.programs {
            let finished = program.finish(WAIT_TIMEOUT).unwrap();
            assert_eq!(finished.code, 0);
            // Do not count the final `end` line.
            let lines = finished.text().lines().count() - 1;
            let native = LinesProgram::Threads.native_output(&source_path(PROGRAM_SOURCE), lines).unwrap();
            if let Some(difference) = Difference::between(&native, &finished.output) {
                panic!("the output differs from the native run: {difference}");
            }
        }
        for job in self.jobs {
            assert_eq!(
                output(lab.node(3), &format!("homing -q wait {job} && homing logs {job}")),
                "finished"
            );
        }
        assert_eq!(output(lab.node(1), "cat /tmp/starts"), "running\nqueued");
        if let Some((code, text)) = self.port_client.map(finish) {
            assert_eq!(code, 0, "{text}");
        }
    }
}

#[track_caller]
fn wait_for_progress(program: &RunningProgram) {
    let before = program.output_so_far().len();
    let waited = program.wait_for_output(WAIT_TIMEOUT, |output| output.len() > before);
    assert!(waited.is_ok(), "no progress after: {}", output_text(program));
}

const PROGRAM_SOURCE: &str = "cluster-tests/programs/lines/threads.py";

/// Echoes the data of one connection in the background. `port serve` limits the duration of a request.
const STREAM_SERVER: &str = r#"setsid python3 -Sc "import socket
listener = socket.socket(socket.AF_UNIX); listener.bind('$P/home/worker/stream'); listener.listen()
client, _ = listener.accept()
while data := client.recv(99): client.sendall(data)" >/dev/null 2>&1 &"#;

/// Sends numbered messages on one connection, and fails unless each is echoed exactly once and in order.
const PORT_CLIENT: &str = r#"exec python3 -Sc "import itertools, os, socket, time
server = socket.socket(socket.AF_UNIX); server.connect('$P/n1/worker/stream'); replies = server.makefile('rb')
for number in itertools.takewhile(lambda _: not os.path.exists('/tmp/enough'), itertools.count()):
    server.sendall(b'%d\n' % number)
    assert replies.readline() == b'%d\n' % number
    print(end='.'); time.sleep(0.01)""#;
