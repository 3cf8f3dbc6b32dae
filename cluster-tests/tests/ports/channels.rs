//! Direct channels between unmodified programs, and their behaviour under failures.

use std::fs;
use std::io::Write;
use std::process::ChildStdin;
use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Lab, LabNode, RunningProgram, kill, resume, suspend, turn_off_recovery};
use cluster_tests::support::{
    WAIT_TIMEOUT, migrate, no_process_is_away, repetitions, try_to_migrate, wait_for,
};

use crate::ports::helpers::{await_output, await_port, finish, lab, move_to, output, output_text, start};

/// `python3 | tr | sha256sum` on three guests. The source sends single lines until it gets a command, and checksums all
/// that it sends.
pub(crate) struct Pipeline {
    shell: RunningProgram,
    commands: ChildStdin,
    /// Home PIDs of the stages.
    pub(crate) stages: [u32; 3],
}

impl Pipeline {
    fn start(lab: &Lab) -> Pipeline {
        Pipeline::ending_in(lab, "sha256sum", "")
    }

    /// Starts the pipeline with `last` as its final stage.
    fn ending_in(lab: &Lab, last: &str, arguments: &str) -> Pipeline {
        let pipeline = Pipeline::on_guests(lab, ["n2", "n3", "n4"], last, arguments);
        await_channels(lab, 2);
        pipeline
    }

    /// Like [`Pipeline::ending_in`], but on the given guests and without waiting for direct channels.
    pub(crate) fn on_guests(lab: &Lab, guests: [&str; 3], last: &str, arguments: &str) -> Pipeline {
        let script =
            format!("python3 -S /tmp/source.py | tr a b | {last} {arguments}; echo ${{PIPESTATUS[@]}}");
        let mut shell = start(lab.node(1), &script);
        await_output(&shell, "ready");
        let stages = ["python3", "tr", last].map(|name| shell.child(name, WAIT_TIMEOUT).unwrap().pid);
        stages.into_iter().zip(guests).for_each(|(pid, to)| migrate(lab, pid, to));
        Pipeline { commands: shell.stdin().unwrap(), shell, stages }
    }

    /// Sends a command to the source and waits until it has been executed.
    pub(crate) fn send_command(&mut self, line: &str) {
        let done = || output_text(&self.shell).matches("did ").count();
        let before = done();
        writeln!(self.commands, "{line}").unwrap();
        wait_for(line, || done() > before);
    }

    /// Returns the bytes that home's kernel has read for the last two stages.
    fn bytes_through_home(&self, lab: &Lab) -> String {
        output(lab.node(1), &format!("grep rchar /proc/{{{},{}}}/io", self.stages[1], self.stages[2]))
    }

    /// Asserts that the final checksum equals the last one that the source reported, and that the stages exit with
    /// `statuses`.
    pub(crate) fn finish_with_statuses(self, statuses: &str) {
        drop(self.commands);
        let (_, text) = finish(self.shell);
        let sum = text.lines().filter_map(|line| line.strip_prefix("sum ")).next_back().unwrap();
        assert!(text.contains(&format!("{sum}  -")) && text.ends_with(statuses), "{text}");
    }
}

/// Waits until `count` pipes and connections of n1 use direct channels.
#[track_caller]
pub(crate) fn await_channels(lab: &Lab, count: usize) {
    wait_for("direct channels to be set up", || pidfds(lab) == 4 * count);
}

/// Counts the pidfds of the home wardens on n1, which hold two for each offloaded end.
fn pidfds(lab: &Lab) -> usize {
    let count_pidfds = |warden: u32| {
        let open = fs::read_dir(format!("/proc/{warden}/fd")).into_iter().flatten().flatten();
        open.filter(|fd| fd.path().read_link().is_ok_and(|to| to.to_string_lossy().contains("pidfd"))).count()
    };
    lab.node(1).home_wardens().into_iter().map(count_pidfds).sum::<usize>()
}

pub(crate) fn direct_channels_let_a_pipeline_bypass_home() {
    let lab = lab(4);
    let mut pipeline = Pipeline::start(&lab);
    await_flow(&lab, "pipe, direct 1 yes");
    let before = pipeline.bytes_through_home(&lab);
    (0..repetitions(1, 32)).for_each(|_| pipeline.send_command("pour 32"));
    assert_eq!(pipeline.bytes_through_home(&lab), before);
    for (stage_index, to) in [(1, "n2"), (2, "home"), (2, "n3")] {
        migrate(&lab, pipeline.stages[stage_index], to);
    }
    await_channels(&lab, 2);
    pipeline.finish_with_statuses("0 0 0");
    wait_for("the wardens to exit", || no_process_is_away(&lab) && lab.node(1).home_wardens().is_empty());
}

pub(crate) fn direct_channels_lose_no_data_on_outages_kills_or_outside_writes() {
    turn_off_recovery();
    let lab = lab(4);
    let mut pipeline = Pipeline::start(&lab);
    drop_packets(lab.node(3), &format!("ip saddr {}", lab.node(2).address()));
    pipeline.send_command("pour 4");
    pipeline.finish_with_statuses("0 0 0");
    restore_network(lab.node(3));

    type InjectFault<'a> = &'a dyn Fn(&mut Pipeline);
    let fault_cases: [(&str, InjectFault<'_>); 4] = [
        ("137 0 0", &|pipeline| drop(output(lab.node(1), &format!("kill -9 {}", pipeline.stages[0])))),
        ("75 0 0", &|_| lab.node(2).guest_wardens().into_iter().for_each(kill)),
        ("137 0 0", &|pipeline| {
            let script = format!("kill -9 $(grep TracerPid /proc/{}/status | cut -f2)", pipeline.stages[0]);
            lab.node(1).run(&["sh", "-c", &script]).unwrap();
        }),
        ("0 0 0", &|pipeline| {
            output(lab.node(1), &format!("echo outsider > /proc/{}/fd/1", pipeline.stages[0]));
            pipeline.send_command("count outsider");
        }),
    ];
    for (statuses, inject) in fault_cases {
        let mut pipeline = Pipeline::start(&lab);
        let reader = pipeline.stages[1];
        pipeline.send_command("rest");
        // Stop the reader, so that data is in flight during the fault.
        output(lab.node(1), &format!("kill -STOP {reader}"));
        pipeline.send_command("lines 3000");
        inject(&mut pipeline);
        output(lab.node(1), &format!("kill -CONT {reader}"));
        pipeline.finish_with_statuses(statuses);
    }
}

/// A call is partly done when its peer makes the channel fall back, or migrates.
pub(crate) fn a_transfer_outlasts_its_direct_channel() {
    let lab = lab(3);
    for (kind, bytes, peer_target) in [
        ("pipe", 200_000, None),
        ("pipe", 1_000_000, Some("home")),
        ("socket", 1_000_000, Some("n2")),
        ("waitall", 400_000, Some("home")),
        ("reopen", 200_000, None),
    ] {
        let mut running =
            start(lab.node(1), &format!("exec python3 -S /tmp/whole_transfers.py {kind} {bytes}"));
        await_output(&running, "ready");
        let writer = running.pid();
        let reader: u32 = output_text(&running).split(' ').next().unwrap().parse().unwrap();
        migrate(&lab, writer, "n2");
        migrate(&lab, reader, "n3");
        await_channels(&lab, 1);
        writeln!(running.stdin().unwrap()).unwrap();
        await_output(&running, "halfway");
        let peer = if kind == "waitall" { writer } else { reader };
        peer_target.inspect(|node| migrate(&lab, peer, node));
        output(lab.node(1), &format!("kill -USR1 {peer}"));
        let (code, text) = finish(running);
        assert!(code == 0 && text.ends_with("complete"), "{kind}, {bytes} bytes: {text}");
        await_channels(&lab, 0);
    }
}

/// A third process has written to the pipe and still has it open when the direct channel falls back, as any `echo` may
/// on a busy machine.
pub(crate) fn slow_outsiders() {
    let lab = lab(4);
    let lines: Vec<_> = (0..3000).map(|number| format!("{number:9}")).collect();
    for stays in [false, true] {
        let mut pipeline = Pipeline::ending_in(&lab, "grep", "-aoE 'outsider| {5,8}[0-9]+' > /tmp/received");
        let [writer, reader, _] = pipeline.stages;
        let mut outsider = start(
            lab.node(1),
            &format!("read; {{ echo outsider; read; }} > /proc/{writer}/fd/1; echo closed"),
        );
        let mut cues = outsider.stdin().unwrap();
        pipeline.send_command("rest");
        output(lab.node(1), &format!("kill -STOP {reader}"));
        pipeline.send_command("lines 3000");
        writeln!(cues).unwrap();
        // The writer's end falls back just when the reader's warden is about to restore the unread bytes.
        wait_for("the fold", || pidfds(&lab) <= if stays { 4 } else { 6 });
        writeln!(cues).unwrap();
        assert_eq!(finish(outsider), (0, "closed".into()));
        output(lab.node(1), &format!("kill -CONT {reader}"));
        drop(pipeline.commands);
        assert!(finish(pipeline.shell).1.ends_with("0 0 0"));

        let received = output(lab.node(1), "echo begin; cat /tmp/received");
        let mut received: Vec<_> = received.lines().skip(1).collect();
        let position = received.iter().position(|line| *line == "outsider").unwrap();
        received.remove(position);
        assert_eq!(received, lines);
        assert_eq!(position, lines.len(), "the position of the outsider's line");
    }
}

/// Each warden of a direct channel is stopped for longer than any step may take: once while bytes flow, and once while
/// a third process writes.
pub(crate) fn stalled_wardens() {
    const STALL: Duration = Duration::from_secs(6);
    let lab = lab(4);
    for victim in 0..5 {
        let mut pipeline = Pipeline::start(&lab);
        let guests = [2, 3].map(|node| lab.node(node).guest_wardens());
        let warden = [lab.node(1).home_wardens(), guests.concat()].concat()[victim];
        let [writer, reader, _] = pipeline.stages;
        suspend(warden);
        thread::sleep(STALL);
        resume(warden);
        pipeline.send_command("pour 1");
        await_channels(&lab, 2);

        pipeline.send_command("rest");
        output(lab.node(1), &format!("kill -STOP {reader}"));
        pipeline.send_command("lines 3000");
        suspend(warden);
        output(lab.node(1), &format!("echo outsider > /proc/{writer}/fd/1"));
        thread::sleep(STALL);
        resume(warden);
        pipeline.send_command("count outsider");
        output(lab.node(1), &format!("kill -CONT {reader}"));
        pipeline.finish_with_statuses("0 0 0");
        wait_for("the end of the wardens", || {
            no_process_is_away(&lab) && lab.node(1).home_wardens().is_empty()
        });
    }
}

/// Redis keeps serving a client at home and one at its own guest while the guest of a third client is unreachable.
pub(crate) fn a_server_with_direct_channels_survives_an_unreachable_client() {
    let lab = lab(3);
    let server = start(lab.node(1), "exec redis-server --port 0 --save '' --unixsocket $P/n1/worker/cache");
    await_port(lab.node(2), "n1/worker/cache");
    migrate(&lab, server.pid(), "n2");
    let [near, far] = ["n2", "n3"].map(|to| {
        let client =
            start(lab.node(1), &format!("exec redis-cli -s $P/n1/worker/cache -r -1 -i 0.002 incr {to}"));
        await_output(&client, "1");
        migrate(&lab, client.pid(), to);
        client
    });

    await_channels(&lab, 2);
    let monitor = start(lab.node(1), "exec redis-cli -s $P/n1/worker/cache monitor");
    await_output(&monitor, "OK");
    // Redis writes to this client constantly, and waits in epoll when the socket buffer is full.
    migrate(&lab, monitor.pid(), "n3");
    await_channels(&lab, 3);
    await_progress(&far);
    drop_packets(lab.node(3), "meta l4proto udp");
    let refusal = try_to_migrate(&lab, server.pid(), "home").unwrap_err();
    assert!(refusal.contains("a program at n3 could not be returned to the home node"), "{refusal}");
    await_progress(&near);
    assert_eq!(output(lab.node(1), "redis-cli -s $P/n1/worker/cache ping"), "PONG");
    restore_network(lab.node(3));
    output(lab.node(1), "redis-cli -s $P/n1/worker/cache echo restored");
    await_output(&monitor, "restored");
    for client in [near, far] {
        await_progress(&client);
        let all = output_text(&client);
        assert!(
            all.rsplit_once('\n')
                .unwrap()
                .0
                .lines()
                .zip(1..)
                .all(|(line, number)| line == number.to_string()),
            "{all}"
        );
    }
}

#[track_caller]
fn await_progress(client: &RunningProgram) {
    await_output(client, &format!("\n{}\n", output_text(client).lines().count() + 100));
}

/// Kills a relay while a direct channel bypasses it.
pub(crate) fn a_direct_channel_between_homes_is_reset_when_a_relay_dies() {
    let lab = lab(3);
    let server = start(lab.node(1), "exec redis-server --port 0 --save '' --unixsocket $P/n1/worker/cache");
    await_port(lab.node(2), "n1/worker/cache");
    migrate(&lab, server.pid(), "n3");
    for victim in [2, 1] {
        wait_for("the relays to be ready", || {
            finish(start(lab.node(2), "redis-cli -s $P/n1/worker/cache ping")).1 == "PONG"
        });
        let client = start(lab.node(2), PING_LOOP);
        await_output(&client, "PONG");
        move_to(lab.node(2), &client, "n3");
        await_flow(&lab, "n1/worker/cache, direct 1 no");
        wait_for("the rate of the direct channel", || {
            let listed: serde_json::Value =
                serde_json::from_str(&output(lab.node(2), "homing flows --json")).unwrap();
            let mut flows = listed["flows"].as_array().unwrap().iter();
            flows.any(|flow| flow["is_direct"] == true && flow["bytes_per_s"].as_f64() > Some(0.0))
        });
        kill(lab.node(victim).relay_pid().unwrap());
        let (code, text) = finish(client);
        assert!(code != 0 && text.contains("ConnectionResetError"), "{code}: {text}");
    }
}

fn await_flow(lab: &Lab, columns: &str) {
    wait_for(columns, || output(lab.node(2), "homing flows | tr -s ' '").contains(columns));
}

fn drop_packets(node: &LabNode, packets: &str) {
    let chain = |hook| format!("chain {hook}s {{ type filter hook {hook} priority 0; {packets} drop; }};");
    node.run(&["nft", &format!("table inet cut {{ {} {} }}", chain("input"), chain("output"))]).unwrap();
}

fn restore_network(node: &LabNode) {
    node.run(&["nft", "delete table inet cut"]).unwrap();
}

/// A client that pings in a loop and exits successfully at a normal end of file.
const PING_LOOP: &str = r#"exec python3 -Sc "import contextlib, socket, time
server = socket.socket(socket.AF_UNIX); server.connect('$P/n1/worker/cache')
def ping():
    with contextlib.suppress(BrokenPipeError): server.send(b'ping\n')
    return server.recv(99)
print(ping())
while ping(): time.sleep(0.002)""#;
