//! `homing port ls` and `homing port who`.

use std::io;
use std::os::unix::fs::FileTypeExt;
use std::time::{Duration, Instant};

use machine::accounts::look_up_user_name;
use machine::exit::{ExitCode, Failure};
use ports::control::{self, PortRow};
use ports::names::NODE_INFO_DIR;
use ports::users::PeerProcess;
use protocol::view::Process;
use serde::Serialize;

use super::{port_failure, ports_root};
use crate::args::CommonArgs;
use crate::table::{Narrowing, Table, cell};
use crate::{fetch_view, print, print_versioned, use_colour};

/// Printed by `homing port ls`.
#[derive(Serialize)]
struct PortsJson {
    /// The ports, by name.
    ports: Vec<PortEntry>,
}

/// Printed by `homing port who`.
#[derive(Serialize)]
struct ClientsJson {
    /// The port's clients, or the peer of standard input.
    clients: Vec<PeerEntry>,
}

/// One port.
#[derive(Serialize)]
struct PortEntry {
    /// The full name, `HOME/NAME`.
    name: String,
    /// The socket type, or `None` if no process serves the port.
    kind: Option<&'static str>,
    /// The owner's user name.
    owner: String,
    /// The permissions, in octal.
    mode: String,
    /// The port's home node.
    home: String,
    /// The process that serves it, if the caller may see that.
    server: Option<PeerEntry>,
    /// Number of clients, if known.
    connections: Option<usize>,
    /// Messages per second that are relayed between nodes, if known.
    messages_per_s: Option<u64>,
}

/// A port's server or client.
#[derive(Serialize)]
struct PeerEntry {
    /// The home node.
    home: String,
    /// PID at home.
    pid: u32,
    /// User name.
    user: String,
    /// The node where the process currently runs.
    at: String,
    /// The program's name.
    command: String,
}

pub(super) async fn list_ports(common: &CommonArgs, is_json: bool) -> Result<(), Failure> {
    let (rows, processes) = (fetch_ports(common).await?, fetch_view(common).await.map(|view| view.processes));
    // Without an agent, an empty list may only mean that the ports have not been scanned, so report the agent error.
    let processes = if rows.is_empty() { processes? } else { processes.unwrap_or_default() };
    let entry = |PortRow { home, port, usage }| PortEntry {
        name: format!("{home}/{}", port.name),
        kind: port.kind_name(),
        owner: look_up_user_name(port.uid),
        mode: format!("{:03o}", port.mode & 0o777),
        home,
        connections: usage.as_ref().map(|usage| usage.clients.len()),
        messages_per_s: usage.as_ref().map(|usage| usage.messages_per_s),
        server: usage.and_then(|usage| usage.server).map(|server| describe_peer(server, &processes)),
    };
    let rows = rows.into_iter().filter(|row| !row.port.name.path().starts_with(NODE_INFO_DIR));
    let mut entries: Vec<PortEntry> = rows.map(entry).collect();
    entries.sort_by(|one, other| one.name.cmp(&other.name));
    if is_json {
        return print_versioned(&PortsJson { ports: entries });
    }
    let table = Table::new(&entries, use_colour(common.color))
        .left("PORT", |port| &port.name)
        .left("KIND", |port| port.kind.unwrap_or("dead"))
        .left("OWNER", |port| &port.owner)
        .right("MODE", |port| &port.mode)
        .left("AT", |port| cell(port.server.as_ref().map(|server| &server.at)))
        .right("CLIENTS", |port| cell(port.connections))
        .right("RELAYED/s", |port| cell(port.messages_per_s))
        .left("SERVER", |port| cell(port.server.as_ref().map(|one| format!("{} {}", one.pid, one.command))));
    print(&table.with_narrowing(PORT_NARROWING))
}

/// Runs `homing port who`: prints the clients of `port` or, without one, the peer of standard input.
pub(super) async fn run_who(common: &CommonArgs, port: Option<&str>, is_json: bool) -> Result<(), Failure> {
    let clients = match port {
        Some(port) => fetch_clients(common, port).await?,
        None => vec![control::identify_client(&ports_root(common), &io::stdin()).await.map_err(|error| {
            Failure::new(ExitCode::Failed, "cannot identify the peer of standard input", error)
                .with_advice("name a port: homing port who HOME/NAME")
        })?],
    };
    let processes = fetch_view(common).await.map(|view| view.processes).unwrap_or_default();
    let clients: Vec<PeerEntry> =
        clients.into_iter().map(|client| describe_peer(client, &processes)).collect();
    if is_json {
        return print_versioned(&ClientsJson { clients });
    }
    let table = Table::new(&clients, use_colour(common.color))
        .left("HOME", |client| &client.home)
        .right("PID", |client| client.pid)
        .left("USER", |client| &client.user)
        .left("AT", |client| &client.at)
        .left("COMMAND", |client| &client.command);
    print(&table.with_narrowing(&[Narrowing::Shorten("COMMAND", 12)]))
}

async fn fetch_clients(common: &CommonArgs, port: &str) -> Result<Vec<PeerProcess>, Failure> {
    let (what, root) = (format!("cannot list the clients of {port}"), ports_root(common));
    let file = root.join(port).canonicalize().map_err(|error| port_failure(&what, &error))?;
    let is_same_port = |row: &PortRow| {
        root.join(&row.home).join(row.port.name.path()).canonicalize().is_ok_and(|other| other == file)
    };
    // A new port is listed only after the next scan of its directory.
    let is_port =
        file.metadata().is_ok_and(|found| found.file_type().is_socket() || found.file_type().is_fifo());
    let deadline = Instant::now() + LISTING_DELAY_MAX;
    let row = loop {
        match fetch_ports(common).await?.into_iter().find(is_same_port) {
            None if is_port && Instant::now() < deadline => tokio::time::sleep(LISTING_POLL_INTERVAL).await,
            row => break row,
        }
    };
    let row = row.ok_or_else(|| port_failure(&what, &io::ErrorKind::NotFound.into()))?;
    let why = format!("{} does not answer", row.home);
    let no_reply = || Failure::new(ExitCode::Failed, what, why).with_advice("homing nodes");
    row.usage.map(|usage| usage.visible_clients().map(|client| client.process).collect()).ok_or_else(no_reply)
}

async fn fetch_ports(common: &CommonArgs) -> Result<Vec<PortRow>, Failure> {
    control::list(&ports_root(common)).await.map_err(|error| port_failure("cannot query the relay", &error))
}

fn describe_peer(PeerProcess { node, pid, program, user }: PeerProcess, processes: &[Process]) -> PeerEntry {
    let home = String::from(node);
    let process = processes.iter().find(|process| process.home == home && process.pid == pid);
    let at = process.map_or(&home, |process| &process.at).clone();
    PeerEntry { home, pid, user: look_up_user_name(user.uid), at, command: program.into() }
}

const LISTING_DELAY_MAX: Duration = Duration::from_secs(3);
const LISTING_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The server's cell starts with its PID, for which the width is enough.
const PORT_NARROWING: &[Narrowing] = &[
    Narrowing::Shorten("SERVER", 16),
    Narrowing::Hide("RELAYED/s"),
    Narrowing::Hide("MODE"),
    Narrowing::Hide("CLIENTS"),
    Narrowing::Hide("SERVER"),
];
