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
use ports::names::{ALL, OF_THE_NODE};
use ports::servers::queue::client;

use super::args::{RecvArgs, SendArgs};
use super::{failure, own_directory, root};
use crate::cli::args::Common;
use crate::cli::output::{print_bytes, talk};

pub(super) fn call(common: &Common, port: &str, request: OsString) -> Result<(), Failure> {
    let (request, names) = (
        body(request)?,
        match port.strip_prefix("/node/").and_then(|rest| rest.split_once('/')) {
            Some((node, name)) => vec![wake(common, format!("{node}/{OF_THE_NODE}/{name}"))?],
            None => each(common, port),
        },
    );
    let ask = |name: &str| {
        let port = reach(common, name)?;
        let reply = port.set_timeout(common.timeout).and_then(|()| port.call(&request, &[]));
        reply.map_err(|error| failure(format!("the call to {name} failed"), &error))
    };
    thread::scope(|scope| {
        let calls: Vec<_> = names.iter().map(|name| scope.spawn(|| ask(name))).collect();
        all_of(
            common,
            calls.into_iter().map(|call| print_bytes(&call.join().expect("the thread that makes a call does not panic")?.body)),
        )
    })
}

pub(super) fn send(common: &Common, args: SendArgs) -> Result<(), Failure> {
    let queues = each(common, &args.port).into_iter().map(|name| Ok((reach(common, &name)?, name)));
    let queues = queues.collect::<Result<Vec<_>, Failure>>()?;
    let put = |what: &str, body: &[u8]| {
        all_of(
            common,
            queues.iter().map(|(queue, name)| {
                match client::put(queue, args.priority, body, patience(common, args.no_wait)) {
                    Ok(true) => Ok(()),
                    Ok(false) => Err(Failure::new(
                        ExitCode::Refused,
                        format!("{name} did not accept {what}"),
                        "the queue is full",
                    )),
                    Err(error) if error.kind() == io::ErrorKind::Other => {
                        Err(failure(format!("{name} did not accept {what}"), &error))
                    }
                    Err(error) => {
                        Err(failure(format!("cannot determine whether {name} accepted {what}"), &error))
                    }
                }
            }),
        )
    };
    if !args.lines {
        return put("the message", &body(args.message.unwrap_or("-".into()))?);
    }
    for number in 1u64.. {
        let mut line = Vec::new();
        if io::stdin().lock().read_until(b'\n', &mut line).map_err(unreadable)? == 0 {
            break;
        }
        put(&format!("line {number}"), &line)?;
    }
    Ok(())
}

pub(super) fn recv(common: &Common, args: &RecvArgs) -> Result<(), Failure> {
    let (queue, what) = (reach(common, &args.port)?, format!("no message from {}", args.port));
    for _ in 0..args.count {
        let got =
            client::get(&queue, args.from.as_deref().unwrap_or_default(), patience(common, args.no_wait));
        let got = got.map_err(|error| failure(&what, &error))?;
        let (priority_and_sender, body) =
            got.ok_or_else(|| Failure::new(ExitCode::Refused, &what, "the queue has no matching message"))?;
        if common.verbose {
            talk(common, &priority_and_sender);
        }
        // Print before acknowledging, so that a message that cannot be written stays in the queue.
        print_bytes(&body)?;
        if !args.peek {
            client::done(&queue)
                .map_err(|error| failure(format!("{} may still hold the last message", args.port), &error))?;
        }
    }
    Ok(())
}

/// Expands `all/NAME` into the port of each home. Any other name is returned unchanged.
fn each(common: &Common, port: &str) -> Vec<String> {
    let (Ok(name), Ok(homes)) = (Path::new(port).strip_prefix(ALL), fs::read_dir(root(common).join(port)))
    else {
        return vec![port.to_owned()];
    };
    let homes = homes.flatten().filter(|home| home.path().is_symlink());
    let mut names: Vec<String> =
        homes.map(|home| Path::new(&home.file_name()).join(name).display().to_string()).collect();
    names.sort();
    if names.is_empty() { vec![port.to_owned()] } else { names }
}

/// Connects to a port, retrying briefly: its creation, restart or change of mode may not have propagated to this node
/// yet.
fn reach(common: &Common, name: &str) -> Result<Port, Failure> {
    let path = root(common).join(name);
    let patience = common.timeout.unwrap_or(SPREADS_WITHIN).min(SPREADS_WITHIN);
    retry(patience, || Port::to(&path)).map_err(|error| failure(format!("cannot reach {name}"), &error))
}

/// Makes sure that a node's status port exists. Relays serve these ports, but run only while the cluster has at least
/// one port, so this creates a temporary one.
fn wake(common: &Common, name: String) -> Result<String, Failure> {
    let path = root(common).join(&name);
    if !path.exists() {
        let own = root(common).join(own_directory(common)?).join(format!("asking-{}", std::process::id()));
        let woken = Listener::at(&own)
            .and_then(|_listener| retry(RELAYS_START_WITHIN, || path.metadata()).and(fs::remove_file(&own)));
        woken.map_err(|error| failure(format!("cannot reach {name}"), &error))?;
    }
    Ok(name)
}

fn retry<T>(patience: Duration, attempt: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(_) if began.elapsed() < patience => thread::sleep(LOOK_EVERY),
            last => return last,
        }
    }
}

/// Consumes all results. Prints each failure except the last, which it returns.
fn all_of(common: &Common, results: impl Iterator<Item = Result<(), Failure>>) -> Result<(), Failure> {
    let last = results.filter_map(Result::err).reduce(|earlier, later| {
        crate::cli::output::warn(common, &earlier);
        later
    });
    last.map_or(Ok(()), Err)
}

fn patience(common: &Common, no_wait: bool) -> Option<Duration> {
    if no_wait { Some(Duration::ZERO) } else { common.timeout }
}

fn body(given: OsString) -> Result<Vec<u8>, Failure> {
    if given != "-" {
        return Ok(given.into_vec());
    }
    let mut body = Vec::new();
    if io::stdin().take(BODY_BYTES_MAX + 1).read_to_end(&mut body).map_err(unreadable)? as u64
        > BODY_BYTES_MAX
    {
        return Err(Failure::new(ExitCode::Failed, "nothing was sent", "a message can have at most 1 GiB"));
    }
    Ok(body)
}

fn unreadable(error: io::Error) -> Failure {
    Failure::new(ExitCode::Failed, "cannot read standard input", error)
}

const SPREADS_WITHIN: Duration = Duration::from_secs(2);
const RELAYS_START_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(10);
