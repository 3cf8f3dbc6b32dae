//! `homing port call`, `send` and `recv`.

use std::ffi::OsString;
use std::fs;
use std::io::{self, BufRead, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use homing_port::{BODY_BYTES_MAX, Listener, Port};
use machine::exit::{ExitCode, Failure};
use machine::user_files::Entry;
use ports::names::{ALL_SERVERS_DIR, NODE_INFO_DIR};
use ports::servers::queue::client;

use super::args::{RecvArgs, SendArgs};
use super::{own_ports_dir, port_failure, ports_root};
use crate::args::CommonArgs;
use crate::output::{print_and_replace_failure, print_bytes, print_status};

pub(super) fn run_call(common: &CommonArgs, port: &str, request: OsString) -> Result<(), Failure> {
    let request = read_message_body(request)?;
    let names = match port.strip_prefix("/node/").and_then(|rest| rest.split_once('/')) {
        Some((node, name)) => vec![ensure_status_port(common, format!("{node}/{NODE_INFO_DIR}/{name}"))?],
        None => expand_port_name(common, port),
    };
    let call_port = |name: &str| {
        let port = connect_port(common, name)?;
        let reply = port.set_timeout(common.timeout).and_then(|()| port.call(&request, &[]));
        reply.map_err(|error| port_failure(format!("the call to {name} failed"), &error))
    };
    thread::scope(|scope| {
        let calls: Vec<_> = names.iter().map(|name| scope.spawn(|| call_port(name))).collect();
        let replies =
            calls.into_iter().map(|call| call.join().expect("the thread that makes a call does not panic"));
        report_failures(common, replies.map(|reply| print_bytes(&reply?.body)))
    })
}

pub(super) fn send_to_queue(common: &CommonArgs, args: SendArgs) -> Result<(), Failure> {
    let queues =
        expand_port_name(common, &args.port).into_iter().map(|name| Ok((connect_port(common, &name)?, name)));
    let queues = queues.collect::<Result<Vec<_>, Failure>>()?;
    let put = |what: &str, body: &[u8]| {
        let results = queues.iter().map(|(queue, name)| {
            let refused = format!("{name} did not accept {what}");
            match client::put(queue, args.priority, body, wait_timeout(common, args.no_wait)) {
                Ok(true) => Ok(()),
                Ok(false) => Err(Failure::new(ExitCode::Refused, refused, "the queue is full")),
                Err(error) if error.kind() == io::ErrorKind::Other => Err(port_failure(refused, &error)),
                Err(error) => {
                    Err(port_failure(format!("cannot determine whether {name} accepted {what}"), &error))
                }
            }
        });
        report_failures(common, results)
    };
    if !args.lines {
        return put("the message", &read_message_body(args.message.unwrap_or("-".into()))?);
    }
    for number in 1u64.. {
        let mut line = Vec::new();
        if io::stdin().lock().read_until(b'\n', &mut line).map_err(stdin_failure)? == 0 {
            break;
        }
        put(&format!("line {number}"), &line)?;
    }
    Ok(())
}

pub(super) fn recv_from_queue(common: &CommonArgs, args: &RecvArgs) -> Result<(), Failure> {
    let (queue, what) = (connect_port(common, &args.port)?, format!("no message from {}", args.port));
    for _ in 0..args.count {
        let received =
            client::get(&queue, args.from.as_deref().unwrap_or_default(), wait_timeout(common, args.no_wait));
        let received = received.map_err(|error| port_failure(&what, &error))?;
        let (priority_and_sender, body) = received
            .ok_or_else(|| Failure::new(ExitCode::Refused, &what, "the queue has no matching message"))?;
        if common.verbose {
            print_status(common, &priority_and_sender);
        }
        // Print before acknowledging, so that a message that cannot be written stays in the queue.
        print_bytes(&body)?;
        if !args.peek {
            client::acknowledge(&queue).map_err(|error| {
                port_failure(format!("{} may deliver the last message again", args.port), &error)
            })?;
        }
    }
    Ok(())
}

/// Expands `all/NAME` into the port of each home. Any other name is returned unchanged.
fn expand_port_name(common: &CommonArgs, port: &str) -> Vec<String> {
    let Ok(name) = Path::new(port).strip_prefix(ALL_SERVERS_DIR) else { return vec![port.to_owned()] };
    let entries = fs::read_dir(ports_root(common).join(port)).into_iter().flatten().flatten();
    let homes = entries.filter(|home| home.path().is_symlink());
    let mut names: Vec<String> =
        homes.map(|home| Path::new(&home.file_name()).join(name).display().to_string()).collect();
    names.sort();
    if names.is_empty() { vec![port.to_owned()] } else { names }
}

/// Connects to a port, retrying briefly: its creation, restart or change of mode may not have propagated to this node
/// yet.
fn connect_port(common: &CommonArgs, name: &str) -> Result<Port, Failure> {
    // A name without a home is one of the caller's own ports.
    let is_own = !name.contains('/') && !ports_root(common).join(name).exists();
    let directory = is_own.then(|| own_ports_dir(common).ok()).flatten().unwrap_or_default();
    let path = ports_root(common).join(directory).join(name);
    let retry_timeout = common.timeout.unwrap_or(PORT_PROPAGATION_TIMEOUT).min(PORT_PROPAGATION_TIMEOUT);
    let connect = || {
        let socket = Entry::locate_published(&path)?.into_file()?;
        Port::to(socket.proc_fd_path())
    };
    retry(retry_timeout, connect).map_err(|error| port_failure(format!("cannot reach {name}"), &error))
}

/// Makes sure that the port `name`, one of those under `/node/` that report a node's status, exists, and returns the
/// name. Relays serve these ports, but run only while the cluster has at least one port, so this creates a temporary
/// one.
fn ensure_status_port(common: &CommonArgs, name: String) -> Result<String, Failure> {
    let path = ports_root(common).join(&name);
    if !path.exists() {
        let temporary_port =
            ports_root(common).join(own_ports_dir(common)?).join(format!("asking-{}", std::process::id()));
        let started = Listener::at(&temporary_port).and_then(|_listener| {
            retry(RELAY_START_TIMEOUT, || path.metadata()).and(fs::remove_file(&temporary_port))
        });
        started.map_err(|error| port_failure(format!("cannot reach {name}"), &error))?;
    }
    Ok(name)
}

fn retry<T>(retry_timeout: Duration, attempt: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            Err(_) if started.elapsed() < retry_timeout => thread::sleep(PORT_RETRY_INTERVAL),
            last => return last,
        }
    }
}

/// Prints each failure among `results` except the last, which it returns.
fn report_failures(
    common: &CommonArgs,
    results: impl Iterator<Item = Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut result = Ok(());
    results
        .filter_map(Result::err)
        .for_each(|failure| print_and_replace_failure(common, &mut result, failure));
    result
}

fn wait_timeout(common: &CommonArgs, no_wait: bool) -> Option<Duration> {
    if no_wait { Some(Duration::ZERO) } else { common.timeout }
}

fn read_message_body(given: OsString) -> Result<Vec<u8>, Failure> {
    if given != "-" {
        return Ok(given.into_vec());
    }
    let mut body = Vec::new();
    io::stdin().take(BODY_BYTES_MAX + 1).read_to_end(&mut body).map_err(stdin_failure)?;
    if body.len() as u64 > BODY_BYTES_MAX {
        return Err(Failure::new(ExitCode::Failed, "nothing was sent", "a message can have at most 1 GiB"));
    }
    Ok(body)
}

fn stdin_failure(error: io::Error) -> Failure {
    Failure::new(ExitCode::Failed, "cannot read standard input", error)
}

/// How long a change to a port may take to reach this node.
const PORT_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);
const RELAY_START_TIMEOUT: Duration = Duration::from_secs(10);
const PORT_RETRY_INTERVAL: Duration = Duration::from_millis(10);
