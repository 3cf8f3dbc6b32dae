//! Redis clients: `redis-cli`, whose replies are all checked, and `redis-benchmark`.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::thread;
use std::time::Duration;

use cluster_tests::check::{ClientSession, ClientStats};
use cluster_tests::lab::{LabNode, Program, User};

/// Runs `redis-cli` on one connection, with keys that no other client uses.
pub(crate) fn run_cli_client(session: &mut ClientSession) -> Result<(), String> {
    let mut cli = Cli::start(session.server)?;
    let mut counts = vec![0; KEYS];
    while session.should_continue() {
        let number = session.requests();
        let step = usize::try_from(number).map_err(|error| error.to_string())?;
        let key = step / STEPS % KEYS;
        let name = format!("{}:{key}", session.number);
        let count = &mut counts[key];
        let (command, expected) = match step % STEPS {
            0 => {
                *count += 1;
                (format!("INCR count:{name}"), count.to_string())
            }
            1 => (format!("SET text:{name} {}", expected_text(&name, *count)), "OK".to_owned()),
            2 => (format!("GET text:{name}"), expected_text(&name, *count)),
            3 => (format!("EVAL \"{SCRIPT}\" 0 {count}"), expected_script_result(*count).to_string()),
            _ => (format!("RPUSH list:{name} {count}"), count.to_string()),
        };
        session.request(|| cli.expect_reply(&command, &expected))?;
        thread::sleep(PAUSE);
    }
    // Check that every value was stored once and in order. The last `RPUSH` for the last key may not have been sent.
    for (key, count) in counts.iter().enumerate() {
        let name = format!("{}:{key}", session.number);
        if *count > 1 {
            cli.expect_reply(&format!("GET count:{name}"), &count.to_string())?;
            cli.expect_reply(&format!("LINDEX list:{name} 0"), "1")?;
            cli.expect_reply(&format!("LINDEX list:{name} {}", count - 2), &(count - 1).to_string())?;
        }
    }
    cli.finish()
}

/// Runs `redis-benchmark` with ten connections in a loop. It exits with 1 at the first error.
pub(crate) fn run_benchmark_client(session: &mut ClientSession) -> Result<(), String> {
    let server = session.server;
    while session.should_continue() {
        session.request(|| {
            let mut benchmark = client_command("redis-benchmark", server);
            let requests = INCREMENTS.to_string();
            benchmark.args(["-c", "10", "-n", &requests, "-q", "-t", "incr,lpush,mset"]);
            let output = benchmark.output().map_err(|error| error.to_string())?;
            match output.status.success() && output.stderr.is_empty() {
                true => Ok(()),
                false => Err(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr))),
            }
        })?;
        thread::sleep(BENCHMARK_PAUSE);
    }
    let mut cli = Cli::start(server)?;
    let expected = INCREMENTS * session.requests();
    cli.expect_reply("GET counter:__rand_int__", &expected.to_string())?;
    cli.expect_reply("LLEN mylist", &expected.to_string())?;
    cli.finish()
}

/// Checks that Redis saved a valid database at its home, and deletes the file.
pub(crate) fn check_saved_database(home: &LabNode, _: &[ClientStats]) -> Result<(), String> {
    let check = format!("redis-check-rdb {DATABASE} && rm {DATABASE}");
    let check = home
        .exec(&Program::new("sh").args(&["-c", &check]).user(User::Root))
        .and_then(|check| check.finish(TIMEOUT));
    let check = check.map_err(|error| error.to_string())?;
    if check.code == 0 { Ok(()) } else { Err(format!("the saved database is corrupt: {}", check.text())) }
}

/// A running `redis-cli`, which reads one command per line and prints one line per reply.
struct Cli {
    child: Child,
    commands: ChildStdin,
    replies: BufReader<ChildStdout>,
}

impl Cli {
    fn start(server: SocketAddr) -> Result<Cli, String> {
        let mut cli = client_command("redis-cli", server);
        let cli = cli.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = cli.map_err(|error| format!("redis-cli: {error}"))?;
        let commands = child.stdin.take().ok_or("redis-cli has no stdin pipe")?;
        let replies = child.stdout.take().map(BufReader::new).ok_or("redis-cli has no stdout pipe")?;
        Ok(Cli { child, commands, replies })
    }

    fn expect_reply(&mut self, command: &str, expected: &str) -> Result<(), String> {
        let describe_error = |error: std::io::Error| format!("{command}: {error}");
        writeln!(self.commands, "{command}").map_err(describe_error)?;
        let mut reply = String::new();
        self.replies.read_line(&mut reply).map_err(describe_error)?;
        if reply.trim_end() == expected {
            return Ok(());
        }
        Err(format!("{command}: got {reply:?}, expected {expected:?}"))
    }

    fn finish(self) -> Result<(), String> {
        drop(self.commands);
        let output = self.child.wait_with_output().map_err(|error| error.to_string())?;
        match output.status.success() && output.stderr.is_empty() {
            true => Ok(()),
            false => Err(format!("redis-cli exited with {}", output.status)),
        }
    }
}

fn client_command(program: &str, server: SocketAddr) -> Command {
    let mut command = Command::new(program);
    command.args(["-h", &server.ip().to_string(), "-p", &server.port().to_string()]);
    command
}

fn expected_text(name: &str, count: u64) -> String {
    format!("{name}-{count}.").repeat(1 + usize::try_from(count).unwrap_or(0) % 20)
}

/// Computes the value that [`SCRIPT`] must return.
fn expected_script_result(start: u64) -> u64 {
    (1..=SCRIPT_STEPS).fold(start, |sum, step| (sum * 31 + step) % 1_000_003)
}

pub(crate) const PORT: u16 = 6379;
const DATABASE: &str = "/tmp/journey.rdb";

/// Number of requests per command in one benchmark run.
const INCREMENTS: u64 = 100;
const KEYS: usize = 50;
/// Number of consecutive commands for one key.
const STEPS: usize = 5;

/// A Lua script that causes CPU load in Redis.
const SCRIPT: &str =
    "local sum = tonumber(ARGV[1]) for step = 1, 1000000 do sum = (sum * 31 + step) % 1000003 end return sum";
const SCRIPT_STEPS: u64 = 1_000_000;

/// Pause between two commands, which leaves CPU time for other processes.
const PAUSE: Duration = Duration::from_millis(1);
const BENCHMARK_PAUSE: Duration = Duration::from_millis(300);
const TIMEOUT: Duration = Duration::from_secs(20);
