//! Compares ports with a plain socket on one node, and with NATS (TLS), Erlang (no TLS) and `ssh -L` between two nodes.

use std::path::Path;

use cluster_tests::lab::{Program, User};
use cluster_tests::support::wait_for;

use crate::fixture::{Bench, Result, WAIT_TIMEOUT};
use crate::peers::{CERTIFICATE, PEER, TLS_SERVER_NAME};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

/// Runs the port benchmarks, with all servers on n1.
pub(crate) fn section(bench: &Bench) -> Result<Section> {
    if ["/usr/sbin/nats-server", "/usr/sbin/sshd", "/usr/bin/erl"]
        .iter()
        .any(|peer| !Path::new(peer).exists())
    {
        return Ok(Section {
            name: "Ports: skipped; needs nats-server, openssh-server and erlang-base",
            rows: Vec::new(),
        });
    }
    install_keys(bench)?;
    let (peer, ip) = (format!("{} {PEER}", std::env::current_exe()?.display()), bench.lab.node(1).address());
    let start = |node, user, line: &str| {
        let script = format!("P=/run/homing/port/n1/worker; peer='{peer}'; ip={ip}; exec {line}");
        bench.lab.node(node).exec(&Program::new("sh").args(&["-c", &script]).user(user))
    };
    let mut servers = Vec::new();
    for (node, user, line, is_ready) in SERVERS {
        servers.push(start(node, user, line)?);
        wait_for(line, || {
            start(2, User::Worker, is_ready)
                .and_then(|test| test.finish(WAIT_TIMEOUT))
                .is_ok_and(|test| test.code == 0)
        });
    }
    let _responder = bench.run(&Program::new(std::env::current_exe()?).args(&[
        PEER,
        "nats-answer",
        &format!("{ip}:4222"),
    ]))?;
    let measure = |node, command: &str| -> Result<f64> {
        let finished = start(node, User::Worker, command)?.finish(WAIT_TIMEOUT)?;
        Ok(finished
            .text()
            .parse()
            .map_err(|_| format!("{command}: {}", String::from_utf8_lossy(&finished.stderr)))?)
    };
    let (mut samples, mut flood) = (CLIENTS.map(|_| Sample::default()), Sample::default());
    for _ in 0..bench.pick(3, 9) {
        for ((node, command), sample) in CLIENTS.iter().zip(&mut samples) {
            sample.push(measure(*node, command)?);
        }
    }
    flood.push(measure(2, "$peer flood $P/sleeper")?);
    let [same_node, plain, cross_node, nats, bulk, ssh, erlang] = samples;
    let rows = vec![
        Row::new("round trip on one node", Unit::Micros, same_node).against("seqpacket", &plain),
        Row::new("round trip between two nodes", Unit::Micros, cross_node.clone())
            .against("NATS", &nats)
            .goal(Goal::AtMost(1.0)),
        Row::new("the same", Unit::Micros, cross_node).against("Erlang", &erlang),
        Row::new("throughput between two nodes", Unit::MegabytesPerSecond, bulk)
            .against("ssh -L", &ssh)
            .goal(Goal::AtLeast(1.0)),
        Row::new("10^6 messages to a reader that sleeps 2 s", Unit::Millis, flood),
    ];
    Ok(Section { name: "Ports", rows })
}

/// Installs the TLS certificate and the ssh key. The same ssh key serves as host key and user key.
fn install_keys(bench: &Bench) -> Result<()> {
    let (home, other, tls) = (
        bench.lab.node(1),
        bench.lab.node(2),
        rcgen::generate_simple_self_signed([TLS_SERVER_NAME.to_owned()])?,
    );
    home.write_file(CERTIFICATE, (tls.cert.pem() + &tls.signing_key.serialize_pem()).as_bytes())?;
    other.write_file(CERTIFICATE, tls.cert.pem().as_bytes())?;
    home.run(&["sh", "-c", "mkdir -p /run/sshd && ssh-keygen -t ed25519 -N '' -f /tmp/key"])?;
    Ok(other.write_file("/tmp/key", &home.read_file("/tmp/key")?)?)
}

/// The servers to start: node, user, command, and a readiness check that is run on n2.
const SERVERS: [(usize, User, &str, &str); 8] = [
    (
        1,
        User::Worker,
        "env HOME=/tmp erl -noinput -setcookie c -name echo@$ip -eval 'register(echo, self()), (fun E() -> receive {P, M} -> P ! M, E() end end)().'",
        "bash -c \": < /dev/tcp/$ip/4369\"",
    ),
    (1, User::Worker, "$peer answer /tmp/plain", "true"),
    (1, User::Worker, "$peer answer $P/echo", "test -S $P/echo"),
    (1, User::Worker, "$peer oversleep $P/sleeper", "test -S $P/sleeper"),
    (1, User::Worker, "$peer sink $P/sink", "test -S $P/sink"),
    (
        1,
        User::Worker,
        "nats-server --tls --tlscert /tmp/nats.pem --tlskey /tmp/nats.pem",
        "bash -c \": < /dev/tcp/$ip/4222\"",
    ),
    (
        1,
        User::Root,
        "/usr/sbin/sshd -De -f /dev/null -h /tmp/key -o AuthorizedKeysFile=/tmp/key.pub -o StrictModes=no",
        "bash -c \": < /dev/tcp/$ip/22\"",
    ),
    (
        2,
        User::Worker,
        "ssh -N -i /tmp/key -o StrictHostKeyChecking=no -L /tmp/tunnel:$P/sink $ip",
        "test -S /tmp/tunnel",
    ),
];

const CLIENTS: [(usize, &str); 7] = [
(1, "$peer ask $P/echo"), (1, "$peer ask /tmp/plain"), (2, "$peer ask $P/echo"), (2, "$peer nats-ask $ip:4222"), (2, "$peer pour $P/sink"), (2, "$peer pour /tmp/tunnel"),
(2, "env HOME=/tmp erl -noinput -setcookie c -name ask$$@127.0.0.1 -eval \"
            Ask = fun(_) -> {echo, 'echo@$ip'} ! {self(), <<0:512>>}, receive _ -> ok end end, Ask(0),
            {Micros, _} = timer:tc(lists, foreach, [Ask, lists:seq(1, 5000)]), io:write(Micros / 5000), halt().\""),
];
