//! Direct channels between unmodified programs, and their behaviour under failures.

use std::fs;
use std::io::Write;
use std::process::ChildStdin;
use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Lab, LabNode, Running, kill, resume, suspend};
use cluster_tests::support::{PATIENCE, migrate, nobody_is_away, times, try_to_migrate, wait_for};

use crate::ground::{await_port, await_word, end, lab, output, said, send_to, start};

/// `python3 | tr | sha256sum` on three guests. The source sends single lines until it gets a command, and checksums all
/// that it sends.
struct Pipeline {
    shell: Running,
    orders: ChildStdin,
    /// Home PIDs of the stages.
    stages: [u32; 3],
}

impl Pipeline {
    fn start(lab: &Lab) -> Pipeline {
        Pipeline::ending_in(lab, "sha256sum", "")
    }

    /// The same with another last stage.
    fn ending_in(lab: &Lab, last: &str, arguments: &str) -> Pipeline {
        let script =
            format!("python3 -S /tmp/source.py | tr a b | {last} {arguments}; echo ${{PIPESTATUS[@]}}");
        let mut shell = start(lab.node(1), &script);
        await_word(&shell, "ready");
        let stages = ["python3", "tr", last].map(|name| shell.child(name, PATIENCE).unwrap().pid);
        stages.into_iter().zip(["n2", "n3", "n4"]).for_each(|(pid, to)| migrate(lab, pid, to));
        let pipeline = Pipeline { orders: shell.stdin().unwrap(), shell, stages };
        await_ways(lab, 2);
        pipeline
    }

    /// Sends a command to the source and waits until it has been executed.
    fn order(&mut self, line: &str) {
        let done = || said(&self.shell).matches("did ").count();
        let before = done();
        writeln!(self.orders, "{line}").unwrap();
        wait_for(line, || done() > before);
    }

    /// Returns the bytes that home's kernel has read for the last two stages.
    fn bytes_through_home(&self, lab: &Lab) -> String {
        output(lab.node(1), &format!("grep rchar /proc/{{{},{}}}/io", self.stages[1], self.stages[2]))
    }

    /// Asserts that the final checksum equals the last one that the source reported, and that the stages exit with
    /// `statuses`.
    fn ends_with(self, statuses: &str) {
        drop(self.orders);
        let (_, said) = end(self.shell);
        let sum = said.lines().filter_map(|line| line.strip_prefix("sum ")).next_back().unwrap();
        assert!(said.contains(&format!("{sum}  -")) && said.ends_with(statuses), "{said}");
    }
}

/// Waits until `count` pipes and connections of n1 use direct channels.
#[track_caller]
fn await_ways(lab: &Lab, count: usize) {
    wait_for("direct channels to be set up", || pidfds(lab) == 4 * count);
}

/// Counts those of the home wardens of n1, which hold two for each end that they have lent.
fn pidfds(lab: &Lab) -> usize {
    let lent = |warden: u32| {
        let open = fs::read_dir(format!("/proc/{warden}/fd")).into_iter().flatten().flatten();
        open.filter(|fd| fd.path().read_link().is_ok_and(|to| to.to_string_lossy().contains("pidfd"))).count()
    };
    lab.node(1).home_wardens().into_iter().map(lent).sum::<usize>()
}

pub(crate) fn pipeline() {
    let lab = lab(4);
    let mut pipeline = Pipeline::start(&lab);
    await_flow(&lab, "pipe, direct 1 yes");
    let before = pipeline.bytes_through_home(&lab);
    (0..times(1, 32)).for_each(|_| pipeline.order("pour 32"));
    assert_eq!(pipeline.bytes_through_home(&lab), before);
    for (stage, to) in [(1, "n2"), (2, "home"), (2, "n3")] {
        migrate(&lab, pipeline.stages[stage], to);
    }
    await_ways(&lab, 2);
    pipeline.ends_with("0 0 0");
    wait_for("the wardens to exit", || nobody_is_away(&lab) && lab.node(1).home_wardens().is_empty());
}

pub(crate) fn faults() {
    let lab = lab(4);
    let mut pipeline = Pipeline::start(&lab);
    cut(lab.node(3), &format!("ip saddr {}", lab.node(2).address()));
    pipeline.order("pour 4");
    pipeline.ends_with("0 0 0");
    mend(lab.node(3));

    type Strike<'a> = &'a dyn Fn(&mut Pipeline);
    let strikes: [(&str, Strike<'_>); 4] = [
        ("137 0 0", &|pipeline| drop(output(lab.node(1), &format!("kill -9 {}", pipeline.stages[0])))),
        ("75 0 0", &|_| lab.node(2).guest_wardens().into_iter().for_each(kill)),
        ("137 0 0", &|pipeline| {
            let script = format!("kill -9 $(grep TracerPid /proc/{}/status | cut -f2)", pipeline.stages[0]);
            lab.node(1).run(&["sh", "-c", &script]).unwrap();
        }),
        ("0 0 0", &|pipeline| {
            output(lab.node(1), &format!("echo outsider > /proc/{}/fd/1", pipeline.stages[0]));
            pipeline.order("count outsider");
        }),
    ];
    for (statuses, strike) in strikes {
        let mut pipeline = Pipeline::start(&lab);
        let reader = pipeline.stages[1];
        pipeline.order("rest");
        // Stop the reader, so that data is in flight during the fault.
        output(lab.node(1), &format!("kill -STOP {reader}"));
        pipeline.order("lines 3000");
        strike(&mut pipeline);
        output(lab.node(1), &format!("kill -CONT {reader}"));
        pipeline.ends_with(statuses);
    }
}

/// An outsider has written and still has the pipe open when the way is folded, as any `echo` may on a busy machine.
pub(crate) fn slow_outsiders() {
    let lab = lab(4);
    let lines: Vec<_> = (0..3000).map(|number| format!("{number:9}")).collect();
    for stays in [false, true] {
        let mut pipeline = Pipeline::ending_in(&lab, "grep", "-aoE 'outsider| {5,8}[0-9]+' > /tmp/heard");
        let [writer, reader, _] = pipeline.stages;
        let mut outsider = start(
            lab.node(1),
            &format!("read; {{ echo outsider; read; }} > /proc/{writer}/fd/1; echo closed"),
        );
        let mut cues = outsider.stdin().unwrap();
        pipeline.order("rest");
        output(lab.node(1), &format!("kill -STOP {reader}"));
        pipeline.order("lines 3000");
        writeln!(cues).unwrap();
        // The writer's end comes back just when the reader's warden is about to put the unread bytes back.
        wait_for("the fold", || pidfds(&lab) <= if stays { 4 } else { 6 });
        writeln!(cues).unwrap();
        assert_eq!(end(outsider), (0, "closed".into()));
        output(lab.node(1), &format!("kill -CONT {reader}"));
        drop(pipeline.orders);
        assert!(end(pipeline.shell).1.ends_with("0 0 0"));

        let heard = output(lab.node(1), "echo begin; cat /tmp/heard");
        let mut heard: Vec<_> = heard.lines().skip(1).collect();
        let position = heard.iter().position(|line| *line == "outsider").unwrap();
        heard.remove(position);
        assert_eq!(heard, lines);
        assert!(stays || position == lines.len(), "the outsider's line is at {position}");
    }
}

/// Each warden of a way stands still for longer than any step may take: once while bytes flow, once while an outsider writes.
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
        pipeline.order("pour 1");
        await_ways(&lab, 2);

        pipeline.order("rest");
        output(lab.node(1), &format!("kill -STOP {reader}"));
        pipeline.order("lines 3000");
        suspend(warden);
        output(lab.node(1), &format!("echo outsider > /proc/{writer}/fd/1"));
        thread::sleep(STALL);
        resume(warden);
        pipeline.order("count outsider");
        output(lab.node(1), &format!("kill -CONT {reader}"));
        pipeline.ends_with("0 0 0");
        wait_for("the end of the wardens", || nobody_is_away(&lab) && lab.node(1).home_wardens().is_empty());
    }
}

/// Redis keeps serving a client at home and one at its own guest while the guest of a third client is unreachable.
pub(crate) fn server() {
    let lab = lab(3);
    let server = start(lab.node(1), "exec redis-server --port 0 --save '' --unixsocket $P/n1/worker/cache");
    await_port(lab.node(2), "n1/worker/cache");
    migrate(&lab, server.pid(), "n2");
    let [near, far] = ["n2", "n3"].map(|to| {
        let client =
            start(lab.node(1), &format!("exec redis-cli -s $P/n1/worker/cache -r -1 -i 0.002 incr {to}"));
        await_word(&client, "1");
        migrate(&lab, client.pid(), to);
        client
    });

    await_ways(&lab, 2);
    let monitor = start(lab.node(1), "exec redis-cli -s $P/n1/worker/cache monitor");
    await_word(&monitor, "OK");
    // Redis writes to this client constantly, and waits in epoll when the socket buffer is full.
    migrate(&lab, monitor.pid(), "n3");
    await_ways(&lab, 3);
    goes_on(&far);
    cut(lab.node(3), "meta l4proto udp");
    let refusal = try_to_migrate(&lab, server.pid(), "home").unwrap_err();
    assert!(refusal.contains("a program at n3 could not be returned to the home node"), "{refusal}");
    goes_on(&near);
    assert_eq!(output(lab.node(1), "redis-cli -s $P/n1/worker/cache ping"), "PONG");
    mend(lab.node(3));
    output(lab.node(1), "redis-cli -s $P/n1/worker/cache echo mended");
    await_word(&monitor, "mended");
    for client in [near, far] {
        goes_on(&client);
        let all = said(&client);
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
fn goes_on(client: &Running) {
    await_word(client, &format!("\n{}\n", said(client).lines().count() + 100));
}

/// Kills a relay while a direct channel bypasses it.
pub(crate) fn between_homes() {
    let lab = lab(3);
    let server = start(lab.node(1), "exec redis-server --port 0 --save '' --unixsocket $P/n1/worker/cache");
    await_port(lab.node(2), "n1/worker/cache");
    migrate(&lab, server.pid(), "n3");
    for victim in [2, 1] {
        wait_for("the relays to be ready", || {
            end(start(lab.node(2), "redis-cli -s $P/n1/worker/cache ping")).1 == "PONG"
        });
        let client = start(lab.node(2), PINGS);
        await_word(&client, "PONG");
        send_to(lab.node(2), &client, "n3");
        await_flow(&lab, "n1/worker/cache, direct 1 no");
        kill(lab.node(victim).relay_pid().unwrap());
        let (code, said) = end(client);
        assert!(code != 0 && said.contains("ConnectionResetError"), "{code}: {said}");
    }
}

fn await_flow(lab: &Lab, columns: &str) {
    wait_for(columns, || output(lab.node(2), "homing flows | tr -s ' '").contains(columns));
}

fn cut(node: &LabNode, packets: &str) {
    let chain = |hook| format!("chain {hook}s {{ type filter hook {hook} priority 0; {packets} drop; }};");
    node.run(&["nft", &format!("table inet cut {{ {} {} }}", chain("input"), chain("output"))]).unwrap();
}

fn mend(node: &LabNode) {
    node.run(&["nft", "delete table inet cut"]).unwrap();
}

/// A client that pings in a loop and exits successfully at a normal end of file.
const PINGS: &str = r#"exec python3 -Sc "import contextlib, socket, time
server = socket.socket(socket.AF_UNIX); server.connect('$P/n1/worker/cache')
def ping():
    with contextlib.suppress(BrokenPipeError): server.send(b'ping\n')
    return server.recv(99)
print(ping())
while ping(): time.sleep(0.002)""#;
