//! The verbs `init`, `join`, `leave`, `token`, `node` and `raft`.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use cluster::membership::{Node, Role, Token};
use cluster::{State, member};
use machine::address::{AddressError, NodeAddresses};
use machine::config::{default_node_name, write_json};
use machine::exit::{ExitCode, Failure};
use protocol::api::client::unexpected;
use protocol::api::{RaftReport, Request, Response, TokenInfo};
use transport::endpoint::{CertificateProblem, EndpointError};
use transport::identity::{CertificateAuthority, JoinToken, TokenStore};
use transport::join::{JoinError, JoinOutcome, JoinRefusal};

use super::args::{Common, InitArgs, JoinArgs, NodeVerb, TokenRole, TokenVerb};
use super::table::{self, Align, Column};
use super::{connect, doctor, node_file, print, print_json, print_status, request_agent, token, use_colour};
use crate::agent::JoinInfo;
use crate::doctor::run_checks;
use crate::members::Members;
use machine::clock::unix_ms;

pub(super) fn init(common: &Common, args: InitArgs) -> Result<(), Failure> {
    let what = "cannot create a cluster";
    require_no_membership(common, what)?;
    let name = own_node_name(args.name, what)?;
    let addresses = NodeAddresses::choose(args.listen, args.announce, None)
        .map_err(|error| address_failure(what, &error))?;
    let advertised = addresses.advertised();
    let dirs = common.dirs();
    let now = SystemTime::now();
    let ca = CertificateAuthority::create(&args.cluster, now).map_err(|error| failed(what, &error))?;
    let identity = ca.issue(&name, now).map_err(|error| failed(what, &error))?;
    dirs.create_state_dirs().map_err(|error| failed(what, &error))?;
    ca.save(&dirs.ca_dir()).map_err(|error| failed(what, &error))?;
    identity.save(&dirs.identity()).map_err(|error| failed(what, &error))?;
    let mut tokens = TokenStore::default();
    let token = tokens.create(ca.pin(), args.ttl, now).map_err(|error| failed(what, &error))?;
    let me = Node { name: name.clone(), addr: Some(advertised), role: Role::Server };
    let tokens = tokens.records().map(|record| Token { record: record.clone(), role: Role::Node }).collect();
    let state = State::bootstrap(vec![(identity.id(), me)], tokens);
    member::bootstrap_log(&dirs.cluster_log(), identity.id(), &state)
        .map_err(|error| failed(what, &error))?;
    // Write this file last, since it marks the machine as a node.
    let node = addresses.to_node_file(args.cluster, name, true);
    write_json(&dirs.node_file(), &node).map_err(|error| failed(what, &error))?;

    print_status(
        common,
        &format!("created cluster {}; this node: {} ({advertised})", node.cluster, node.name),
    );
    addresses.alternatives_hint(advertised).into_iter().for_each(|line| print_status(common, &line));
    print_status(common, &doctor::summary(&run_checks(&doctor::installation(common)?)));
    print_status(common, "start this node's agent:");
    print_status(common, "  homing agent");
    let ttl = table::duration(args.ttl);
    print_status(common, &format!("to add a machine, run this on it (single use, valid for {ttl}):"));
    print(&join_command(&advertised.to_string(), &token.to_string()))
}

pub(super) async fn join(common: &Common, args: JoinArgs) -> Result<(), Failure> {
    let what = format!("cannot join the cluster at {}", args.addr);
    require_no_membership(common, &what)?;
    let token = token::read(args.token, args.token_file.as_deref(), &what)?;
    let token: JoinToken = token.parse().map_err(|error| failed(&what, &error).next(TOKEN_HINT))?;
    // Do all local checks before the single-use token is spent.
    let name = own_node_name(args.name, &what)?;
    let addrs = args.addr.resolve().map_err(|error| address_failure(&what, &error))?;
    let peer_ip = addrs.first().map(SocketAddr::ip);
    let addresses = NodeAddresses::choose(args.listen, args.announce, peer_ip)
        .map_err(|error| address_failure(&what, &error))?;
    let dirs = common.dirs();
    dirs.create_state_dirs().map_err(|error| failed(&what, &error))?;
    let (joined, addr) =
        join_at_any_address(&addrs, &token, &name).await.map_err(|error| join_failure(&what, &error))?;
    let join_info = JoinInfo::parse(&joined.peers);
    let addresses = addresses.match_ip_family(join_info.members.first().map(|member| member.addr));
    let advertised = addresses.advertised();
    joined.identity.save(&dirs.identity()).map_err(|error| failed(&what, &error))?;
    let mut members = Members::default();
    // The node that replied lists itself first.
    let host = join_info.members.first().map(|member| member.id);
    let nodes = 1 + join_info.members.into_iter().filter(|member| members.upsert(member.clone())).count();
    host.into_iter().for_each(|id| members.add_alternative_addr(id, addr));
    members.save(&dirs.members_file()).map_err(|error| failed(&what, &error))?;
    if join_info.server {
        member::create_empty_log(&dirs.cluster_log()).map_err(|error| failed(&what, &error))?;
    }
    let node = addresses.to_node_file(join_info.cluster, name, join_info.server);
    write_json(&dirs.node_file(), &node).map_err(|error| failed(&what, &error))?;

    print_status(common, &format!("joined {} as {} ({advertised}); {nodes} nodes", node.cluster, node.name));
    addresses.alternatives_hint(advertised).into_iter().for_each(|line| print_status(common, &line));
    print_status(common, "start this node's agent:");
    print_status(common, "  homing agent");
    Ok(())
}

pub(super) async fn leave(common: &Common, force: bool) -> Result<(), Failure> {
    let what = "cannot leave the cluster";
    let Some(node) = node_file(common)? else {
        return Err(Failure::new(ExitCode::NotFound, what, "this machine is in no cluster"));
    };
    if force {
        if connect(common).await.is_ok() {
            return Err(Failure::new(ExitCode::Refused, what, "its agent is still running")
                .next("stop the agent first"));
        }
        common.dirs().remove_node_files().map_err(|error| failed(what, &error))?;
        let next = format!(
            "if other nodes still list this one, run on one of them: homing node revoke {}",
            node.name
        );
        print_status(common, &format!("this machine has deleted its membership in {}; {next}", node.cluster));
        return Ok(());
    }
    request_revocation(common, &Request::Leave).await?;
    let message = format!("{} has left {}; it can join again with a new token", node.name, node.cluster);
    print_status(common, &message);
    Ok(())
}

pub(super) async fn token(common: &Common, verb: TokenVerb) -> Result<(), Failure> {
    match verb {
        TokenVerb::Create { ttl, role } => {
            let request = Request::TokenCreate { ttl, server: role == TokenRole::Server };
            let response = request_agent(common, &request).await?;
            let Response::Token { token, addr } = response else { return Err(unexpected(&response)) };
            let ttl = table::duration(ttl);
            print_status(common, &format!("run this on the new machine (single use, valid for {ttl}):"));
            print(&join_command(&addr, &token))
        }
        TokenVerb::List(args) => match request_agent(common, &Request::TokenList).await? {
            Response::Tokens(tokens) if args.json => {
                print_json(&serde_json::json!({ "v": 1, "tokens": tokens }))
            }
            Response::Tokens(tokens) => print(&token_table(&tokens, use_colour(common.color))),
            other => Err(unexpected(&other)),
        },
        TokenVerb::Revoke { id } => request_revocation(common, &Request::TokenRevoke { id }).await,
    }
}

pub(super) async fn node(common: &Common, verb: NodeVerb) -> Result<(), Failure> {
    let NodeVerb::Revoke { name, now } = verb;
    request_revocation(common, &Request::NodeRevoke { name, now }).await
}

async fn request_revocation(common: &Common, request: &Request) -> Result<(), Failure> {
    match request_agent(common, request).await? {
        Response::Revoked => Ok(()),
        other => Err(unexpected(&other)),
    }
}

pub(super) async fn raft_status(common: &Common, json: bool) -> Result<(), Failure> {
    match request_agent(common, &Request::RaftStatus).await? {
        Response::RaftStatus(report) if json => print_json(&serde_json::json!({ "v": 1, "raft": report })),
        Response::RaftStatus(report) => print(&raft_table(&report, use_colour(common.color))),
        other => Err(unexpected(&other)),
    }
}

fn raft_table(report: &RaftReport, colourful: bool) -> table::RenderedTable {
    let Some(status) = &report.status else {
        let servers = report.servers.values().cloned().collect::<Vec<_>>().join(", ");
        let applied = report.applied;
        let heading = format!(
            "this node is not a Raft server; the servers are {servers}; committed up to entry {applied}"
        );
        return table::RenderedTable::default().with_heading(&heading);
    };
    let name = |id: &u64| report.servers.get(id).cloned().unwrap_or_else(|| format!("{id:016x}"));
    let leader = if status.leader == 0 { "nobody".into() } else { name(&status.leader) };
    let heading = format!("term {}, led by {leader}, committed up to entry {}", status.term, status.commit);
    let rows = status.conf.voters.iter().chain(&status.conf.learners).map(|id| {
        let votes = if status.conf.voters.contains(id) { "votes" } else { "follows" };
        let is_alive = if status.alive.contains(id) { "yes" } else { "no" };
        vec![name(id), votes.into(), is_alive.into(), table::cell(status.matched.get(id))]
    });
    table::render(RAFT_COLUMNS, rows, colourful).with_heading(&heading)
}

fn require_no_membership(common: &Common, what: &str) -> Result<(), Failure> {
    let dirs = common.dirs();
    let Some(node) = node_file(common)? else {
        // Never overwrite an existing CA key or Raft log without an explicit deletion.
        if let Some(leftover) = [dirs.ca_dir(), dirs.cluster_log()].into_iter().find(|path| path.exists()) {
            let why = format!(
                "{} exists, left by another cluster or by an unfinished `homing init`",
                leftover.display()
            );
            let next = format!("if it is not needed any more: rm -r {}", dirs.state.display());
            return Err(Failure::new(ExitCode::Failed, what, why).next(next));
        }
        return dirs.remove_node_files().map_err(|error| failed(what, &error));
    };
    let why = format!("this machine is already node {} of cluster {}", node.name, node.cluster);
    let next = format!("use that cluster, or remove {} to start over", common.dirs().state.display());
    Err(Failure::new(ExitCode::Failed, what, why).next(next))
}

fn own_node_name(given: Option<String>, what: &str) -> Result<String, Failure> {
    let name = given.map_or_else(default_node_name, Ok);
    name.map_err(|why| Failure::new(ExitCode::Failed, what, why).next("choose another name with --name"))
}

/// Tries to join at each address in turn, since not all addresses of a host name may be reachable. Also returns the
/// address that replied.
async fn join_at_any_address(
    addrs: &[SocketAddr],
    token: &JoinToken,
    name: &str,
) -> Result<(JoinOutcome, SocketAddr), JoinError> {
    let mut last = JoinError::NoReply;
    for addr in addrs {
        match transport::join::join(*addr, token, name).await {
            Err(JoinError::Endpoint(error)) => last = error.into(),
            result => return result.map(|joined| (joined, *addr)),
        }
    }
    Err(last)
}

fn address_failure(what: &str, error: &AddressError) -> Failure {
    Failure::from_error(ExitCode::Failed, what, error).next(error.advice())
}

fn failed(what: &str, error: &dyn std::error::Error) -> Failure {
    Failure::from_error(ExitCode::Failed, what, error)
}

fn join_failure(what: &str, error: &JoinError) -> Failure {
    let (code, next) = match error {
        JoinError::Endpoint(EndpointError::Version { .. }) => {
            (ExitCode::Version, "install the same version on both machines")
        }
        JoinError::Endpoint(
            EndpointError::WrongPeer { problem: CertificateProblem::Expired, .. }
            | EndpointError::Refused { problem: CertificateProblem::Expired, .. },
        ) => (ExitCode::NotAllowed, "synchronize the clocks of both machines"),
        JoinError::Endpoint(EndpointError::Busy { .. }) => {
            (ExitCode::NoAgent, "use the address that was printed with the token, or wait a minute")
        }
        JoinError::Endpoint(EndpointError::WrongPeer { .. }) => {
            (ExitCode::NotAllowed, "the token belongs to another cluster; check the address and the token")
        }
        JoinError::Endpoint(_) | JoinError::NoReply | JoinError::Frame(_) => {
            (ExitCode::NoAgent, "check that `homing agent` is running on that node and that UDP gets through")
        }
        JoinError::Refused(JoinRefusal::Token(_)) => (ExitCode::NotAllowed, TOKEN_HINT),
        JoinError::Refused(JoinRefusal::NoQuorum(_)) => {
            (ExitCode::NoAgent, "the token is still valid; on that node, check: homing raft status")
        }
        JoinError::Refused(JoinRefusal::NameTaken(_)) => (
            ExitCode::Failed,
            "choose another name with --name; if this machine had that name before, run on a cluster \
             node: homing node revoke NAME",
        ),
        JoinError::Refused(JoinRefusal::Signing(_)) | JoinError::Identity(_) => {
            (ExitCode::Failed, "check the agent's log on that node")
        }
    };
    Failure::from_error(code, what, error).next(next)
}

fn join_command(addr: &str, token: &str) -> String {
    format!("homing join {addr} {token}\n")
}

fn token_table(tokens: &[TokenInfo], colourful: bool) -> table::RenderedTable {
    let now = unix_ms() / 1000;
    let remaining = |token: &TokenInfo| Duration::from_secs(token.expires_unix_s.saturating_sub(now));
    let rows = tokens.iter().map(|token| vec![token.id.clone(), table::duration(remaining(token))]);
    table::render(TOKEN_COLUMNS, rows, colourful)
}

const TOKEN_COLUMNS: &[Column] = &[("TOKEN", Align::Left), ("HOLDS FOR", Align::Right)];

const RAFT_COLUMNS: &[Column] =
    &[("SERVER", Align::Left), ("PART", Align::Left), ("HEARD", Align::Left), ("ENTRY", Align::Right)];

pub(super) const TOKEN_HINT: &str = "create a new token on a cluster node: homing token create";
