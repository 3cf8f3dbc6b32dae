//! Port clients from distribution packages, and the client libraries that ship with homing.

use std::path::Path;
use std::process::Command;

use cluster_tests::lab::{Lab, kill};
use cluster_tests::support::{repetitions, wait_for};

use crate::ports::helpers::{
    await_port, compile_numbers, finish, for_both, lab, move_to, output, own, source_path, start,
};

/// Bash scripts for a server, whose home is n1, and for its clients.
pub(crate) struct Service {
    server: &'static str,
    /// Socket path, relative to the user's port directory.
    socket: &'static str,
    /// A small request and its expected output.
    small: (&'static str, &'static str),
    /// A request that fetches 50 MB.
    large: &'static str,
}

/// Asserts that a client is served while its server migrates, and gets an error if either relay is killed in the middle
/// of a reply.
pub(crate) fn assert_full_reply_or_error(
    Service { server, socket, small: (small, expected), large }: &Service,
) {
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    let server = start(home, server);
    let is_served = || finish(start(other, small)) == (0, (*expected).to_owned());
    await_port(other, &format!("n1/worker/{socket}"));
    wait_for("the server to reply", is_served);
    for to in ["n2", "home"] {
        let client = start(other, small);
        move_to(home, &server, to);
        assert_eq!((finish(client), is_served()), ((0, (*expected).to_owned()), true));
    }
    output(other, &format!("{large} > /dev/null"));
    for victim in [other, home] {
        // Drop everything after 5 MB, so that the reply stalls partway.
        let quota = "table inet quota5 { chain in { type filter hook input priority 0; udp dport 7750-8749 quota over 5 mbytes drop; }; }";
        other.run(&["nft", quota]).unwrap();
        let (before, client) = (other.network_bytes().0, start(other, &format!("{large} > /dev/null")));
        wait_for("part of the reply to arrive", || other.network_bytes().0 > before + 4_000_000);
        kill(victim.relay_pid().unwrap());
        other.run(&["nft", "delete table inet quota5"]).unwrap();
        let (code, text) = finish(client);
        assert_ne!(code, 0, "{text}");
        println!("{code}: {}", text.lines().next().unwrap_or_default());
        wait_for("the relay to restart", is_served);
    }
}

pub(crate) fn calls_work_across_languages_with_a_low_descriptor_limit() {
    let lab = lab(2);
    compile_numbers(&lab);
    for_both(|_| call_between_languages(&lab));
}

fn call_between_languages(lab: &Lab) {
    let _echo = start(lab.node(1), "ulimit -n 64; exec numbers echo echo");
    await_port(lab.node(2), &own("echo"));
    let count = repetitions(4000, 50_000).to_string();
    assert_eq!(output(lab.node(2), &format!("ulimit -n 64; numbers call n1/$USER/echo {count}")), count);
    output(lab.node(2), "seq 99999 | homing port call n1/$USER/echo - | cmp - <(seq 99999)");
    output(lab.node(1), "homing port serve number --keep -- grep '[0-9]'");
    await_port(lab.node(2), &own("number"));
    let python = "import port; c = port.to('n1/$USER/number'); print(len(port.call(c, b'7' * 99999)[0])); port.call(c, b'x')";
    let (_, text) = finish(start(lab.node(2), &format!("python3 -c \"{python}\"")));
    assert!(text.starts_with("100000") && text.ends_with("Refused: grep: exit status: 1"), "{text}");
}

/// The example is not a workspace member, so this test also checks its formatting and lints.
pub(crate) fn grpc_stubs_in_rust_and_python_interoperate() {
    let (example, target) =
        (source_path("clients/examples/grpc"), Path::new(env!("CARGO_TARGET_TMPDIR")).join("grpc"));
    for cargo_args in ["fmt --check", "clippy -q --locked -- -D warnings", "build -q --locked"] {
        let status = Command::new("cargo")
            .args(cargo_args.split(' '))
            .current_dir(&example)
            .env("CARGO_TARGET_DIR", &target)
            .status();
        assert!(status.unwrap().success(), "`cargo {cargo_args}` failed");
    }
    let lab = lab(2);
    let (home, other) = (lab.node(1), lab.node(2));
    home.install(&target.join("debug/divider"), "/tmp/divider").unwrap();
    for file in ["divider.proto", "divide.py"] {
        other.install(&example.join(file), &format!("/tmp/{file}")).unwrap();
    }
    output(other, "cd /tmp; protoc --python_out=. divider.proto");
    let server = start(home, "exec divider $(homing port dir)/divider");
    await_port(other, "n1/worker/divider");
    let divide =
        |divisor| finish(start(other, &format!("python3 /tmp/divide.py n1/worker/divider 84 {divisor}")));
    assert_eq!(divide(2), (0, "42".into()));
    move_to(home, &server, "n2");
    assert_eq!([divide(4), divide(0)], [(0, "21".into()), (1, "division by zero".into())]);
}

pub(crate) const REDIS: Service = Service {
    server: "exec redis-server --port 0 --save '' --unixsocket $P/n1/worker/cache",
    socket: "cache",
    small: ("redis-cli -s $P/n1/worker/cache ping", "PONG"),
    large: "redis-cli -s $P/n1/worker/cache eval 'return string.rep(string.rep(\"x\", 5000), 10000)' 0",
};

/// An HTTP server whose replies have no length header, so only a connection reset reveals truncation.
pub(crate) const CURL: Service = Service {
    server: r#"exec python3 -c "
import socketserver
class Handler(socketserver.BaseRequestHandler):
    def handle(self): self.request.sendall(b'HTTP/1.0 200 OK\r\n\r\n' + b'x' * int(self.request.recv(999).split()[1][1:]))
socketserver.ThreadingUnixStreamServer('$P/n1/worker/web', Handler).serve_forever()""#,
    socket: "web",
    small: ("curl -sS --unix-socket $P/n1/worker/web http://web/3", "xxx"),
    large: "curl -sS --unix-socket $P/n1/worker/web http://web/50000000",
};

pub(crate) const PSQL: Service = Service {
    server: "PATH=$PATH:$(echo /usr/lib/postgresql/*/bin); initdb --no-sync -D /tmp/data -A peer
        (until homing port share /tmp/.s.PGSQL.5432 --as db; do sleep 0.1; done &)
        exec postgres -D /tmp/data -k /tmp -c listen_addresses= -c autovacuum=off",
    socket: "db/.s.PGSQL.5432",
    small: ("psql -h $P/n1/worker/db -At postgres -c 'select current_user'", "worker"),
    large: "psql -h $P/n1/worker/db -At postgres -c \"select repeat('x', 5000) from generate_series(1, 10000)\"",
};

pub(crate) const GRPC: Service = Service {
    server: r#"exec python3 -c "
import concurrent.futures, grpc
pieces = grpc.unary_stream_rpc_method_handler(lambda count, _: (b'x' * 100000 for _ in range(int(count))))
server = grpc.server(concurrent.futures.ThreadPoolExecutor(), [grpc.method_handlers_generic_handler('s', {'m': pieces})])
server.add_insecure_port('unix:$P/n1/worker/rpc'); server.start(); server.wait_for_termination()""#,
    socket: "rpc",
    small: (
        r#"python3 -c "import grpc; print(len(*grpc.insecure_channel('unix:$P/n1/worker/rpc').unary_stream('/s/m')(b'1')))""#,
        "100000",
    ),
    large: r#"python3 -c "import grpc; list(grpc.insecure_channel('unix:$P/n1/worker/rpc').unary_stream('/s/m')(b'500'))""#,
};
