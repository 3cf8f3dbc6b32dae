//! The verbs `init`, `join`, `leave`, `token`, `node` and `raft`.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use cluster::membership::{Node, Role, Token};
use cluster::{State, member};
use machine::address::{AddressError, Reach};
use machine::config::{default_node_name, write_json};
use machine::exit::{ExitCode, Failure};
use transport::endpoint::{Distrust, EndpointError};
use transport::identity::{Authority, JoinToken, TokenStore};
use transport::join::{JoinError, JoinRefusal, Joined};

use super::args::{Common, InitArgs, JoinArgs, NodeVerb, TokenRole, TokenVerb};
use super::table::{self, Align, Column, Table};
use super::{colourful, connect, doctor, node_file, print, print_json, talk, token};
use crate::agent::Welcome;
use crate::api::client::unexpected;
use crate::api::{RaftReport, Request, Response, TokenInfo};
use crate::doctor::examine;
use crate::members::Members;
use machine::proc::unix_ms;

pub(super) fn init(common: &Common, args: InitArgs) -> Result<(), Failure> {
    let what = "cannot create a cluster";
    require_new(common, what)?;
    let name = own_name(args.name, what)?;
    let reach = Reach::choose(args.listen, args.announce, None).map_err(|error| unreachable(what, &error))?;
    let told = reach.told();
    let dirs = common.dirs();
    let now = SystemTime::now();
    let authority = Authority::create(&args.cluster, now).map_err(|error| failed(what, &error))?;
    let identity = authority.issue(&name, now).map_err(|error| failed(what, &error))?;
    dirs.make_state().map_err(|error| failed(what, &error))?;
    authority.save(&dirs.authority()).map_err(|error| failed(what, &error))?;
    identity.save(&dirs.identity()).map_err(|error| failed(what, &error))?;
    let mut tokens = TokenStore::default();
    let token = tokens.create(authority.pin(), args.ttl, now).map_err(|error| failed(what, &error))?;
    let me = Node { name: name.clone(), addr: Some(told), role: Role::Server };
    let tokens = tokens.records().map(|record| Token { record: record.clone(), role: Role::Node }).collect();
    let state = State::founded(vec![(identity.id(), me)], tokens);
    member::found(&dirs.cluster_log(), identity.id(), &state).map_err(|error| failed(what, &error))?;
    // Write this file last, since it marks the machine as a node.
    let node = reach.node(args.cluster, name, true);
    write_json(&dirs.node_file(), &node).map_err(|error| failed(what, &error))?;

    talk(common, &format!("created cluster {}; this node: {} ({told})", node.cluster, node.name));
    reach.others(told).into_iter().for_each(|line| talk(common, &line));
    talk(common, &doctor::summary(&examine(&doctor::place(common)?)));
    talk(common, "start this node's agent:");
    talk(common, "  homing agent");
    let ttl = table::duration(args.ttl);
    talk(common, &format!("to add a machine, run this on it (single use, valid for {ttl}):"));
    print(&join_line(&told.to_string(), &token.to_string()))
}

pub(super) async fn join(common: &Common, args: JoinArgs) -> Result<(), Failure> {
    let what = format!("cannot join the cluster at {}", args.addr);
    require_new(common, &what)?;
    let token = token::read(args.token, args.token_file.as_deref(), &what)?;
    let token: JoinToken = token.parse().map_err(|error| failed(&what, &error).next(TOKEN_NEXT))?;
    // Do all local checks before the single-use token is spent.
    let name = own_name(args.name, &what)?;
    let places = args.addr.resolve().map_err(|error| unreachable(&what, &error))?;
    let towards = places.first().map(SocketAddr::ip);
    let reach =
        Reach::choose(args.listen, args.announce, towards).map_err(|error| unreachable(&what, &error))?;
    let dirs = common.dirs();
    dirs.make_state().map_err(|error| failed(&what, &error))?;
    let (joined, place) =
        join_one_of(&places, &token, &name).await.map_err(|error| refused(&what, &error))?;
    let welcome = Welcome::parse(&joined.peers);
    let reach = reach.like(welcome.members.first().map(|member| member.addr));
    let told = reach.told();
    joined.identity.save(&dirs.identity()).map_err(|error| failed(&what, &error))?;
    let mut members = Members::default();
    // The node that replied lists itself first.
    let host = welcome.members.first().map(|member| member.id);
    let nodes = 1 + welcome.members.into_iter().filter(|member| members.learn(member.clone())).count();
    host.into_iter().for_each(|id| members.may_be_at(id, place));
    members.save(&dirs.members_file()).map_err(|error| failed(&what, &error))?;
    if welcome.server {
        member::join(&dirs.cluster_log()).map_err(|error| failed(&what, &error))?;
    }
    let node = reach.node(welcome.cluster, name, welcome.server);
    write_json(&dirs.node_file(), &node).map_err(|error| failed(&what, &error))?;

    talk(common, &format!("joined {} as {} ({told}); {nodes} nodes", node.cluster, node.name));
    reach.others(told).into_iter().for_each(|line| talk(common, &line));
    talk(common, "start this node's agent:");
    talk(common, "  homing agent");
    Ok(())
}

pub(super) async fn leave(common: &Common, force: bool) -> Result<(), Failure> {
    let what = "cannot leave the cluster";
    let Some(node) = node_file(common)? else {
        return Err(Failure::new(ExitCode::NotFound, what, "this machine is in no cluster"));
    };
    if force {
        if connect(common).await.is_ok() {
            return Err(Failure::new(ExitCode::Refused, what, "its agent is still running").next("stop the agent first"));
        }
        common.dirs().forget_node().map_err(|error| failed(what, &error))?;
        let next = format!("if other nodes still list this one, run on one of them: homing node revoke {}", node.name);
        talk(common, &format!("this machine has deleted its membership in {}; {next}", node.cluster));
        return Ok(());
    }
    match connect(common).await?.ask(&Request::Leave, |_, _| {}).await? {
        Response::Revoked => {}
        other => return Err(unexpected(&other)),
    }
    talk(common, &format!("{} has left {}; it can join again with a new token", node.name, node.cluster));
    Ok(())
}

pub(super) async fn token(common: &Common, verb: TokenVerb) -> Result<(), Failure> {
    let mut client = connect(common).await?;
    match verb {
        TokenVerb::Create { ttl, role } => {
            let request = Request::TokenCreate { ttl, server: role == TokenRole::Server };
            match client.ask(&request, |_, _| {}).await? {
                Response::Token { token, addr } => {
                    talk(common, &format!("run this on the new machine (single use, valid for {}):", table::duration(ttl)));
                    print(&join_line(&addr, &token))
                }
                other => Err(unexpected(&other)),
            }
        }
        TokenVerb::List(args) => match client.ask(&Request::TokenList, |_, _| {}).await? {
            Response::Tokens(tokens) if args.json => {
                print_json(&serde_json::json!({ "v": 1, "tokens": tokens }))
            }
            Response::Tokens(tokens) => print(&token_table(&tokens, colourful(common.color))),
            other => Err(unexpected(&other)),
        },
        TokenVerb::Revoke { id } => match client.ask(&Request::TokenRevoke { id }, |_, _| {}).await? {
            Response::Revoked => Ok(()),
            other => Err(unexpected(&other)),
        },
    }
}

pub(super) async fn node(common: &Common, verb: NodeVerb) -> Result<(), Failure> {
    let NodeVerb::Revoke { name, now } = verb;
    match connect(common).await?.ask(&Request::NodeRevoke { name, now }, |_, _| {}).await? {
        Response::Revoked => Ok(()),
        other => Err(unexpected(&other)),
    }
}

pub(super) async fn raft_status(common: &Common, json: bool) -> Result<(), Failure> {
    match connect(common).await?.ask(&Request::RaftStatus, |_, _| {}).await? {
        Response::Raft(report) if json => print_json(&serde_json::json!({ "v": 1, "raft": report })),
        Response::Raft(report) => print(&raft_table(&report, colourful(common.color))),
        other => Err(unexpected(&other)),
    }
}

fn raft_table(report: &RaftReport, colourful: bool) -> table::Rendered {
    let Some(status) = &report.status else {
        let servers = report.servers.values().cloned().collect::<Vec<_>>().join(", ");
        let applied = report.applied;
        let heading =
            format!("this node is not a Raft server; the servers are {servers}; committed up to entry {applied}");
        return table::Rendered::default().below(&heading);
    };
    let name = |id: &u64| report.servers.get(id).cloned().unwrap_or_else(|| format!("{id:016x}"));
    let leader = if status.leader == 0 { "nobody".into() } else { name(&status.leader) };
    let heading = format!("term {}, led by {leader}, committed up to entry {}", status.term, status.commit);
    let mut table = Table::new(RAFT_COLUMNS);
    for id in status.conf.voters.iter().chain(&status.conf.learners) {
        let votes = if status.conf.voters.contains(id) { "votes" } else { "follows" };
        let heard = if status.alive.contains(id) { "yes" } else { "no" };
        let entry = status.matched.get(id).map_or("-".into(), u64::to_string);
        table.row(vec![name(id), votes.into(), heard.into(), entry]);
    }
    table.render(colourful).below(&heading)
}

fn require_new(common: &Common, what: &str) -> Result<(), Failure> {
    let dirs = common.dirs();
    let Some(node) = node_file(common)? else {
        // Never overwrite an existing CA key or Raft log without an explicit deletion.
        if let Some(left) = [dirs.authority(), dirs.cluster_log()].into_iter().find(|path| path.exists()) {
            let why =
                format!("{} exists, left by another cluster or by an unfinished `homing init`", left.display());
            let next = format!("if it is not needed any more: rm -r {}", dirs.state.display());
            return Err(Failure::new(ExitCode::Failed, what, why).next(next));
        }
        return dirs.forget_node().map_err(|error| failed(what, &error));
    };
    let why = format!("this machine is already node {} of cluster {}", node.name, node.cluster);
    let next = format!("use that cluster, or remove {} to start over", common.dirs().state.display());
    Err(Failure::new(ExitCode::Failed, what, why).next(next))
}

fn own_name(given: Option<String>, what: &str) -> Result<String, Failure> {
    given
        .map_or_else(default_node_name, Ok)
        .map_err(|why| Failure::new(ExitCode::Failed, what, why).next("choose another name with --name"))
}

/// Tries to join at each address in turn, since not all addresses of a host name may be reachable. Also returns the
/// address that replied.
async fn join_one_of(
    places: &[SocketAddr],
    token: &JoinToken,
    name: &str,
) -> Result<(Joined, SocketAddr), JoinError> {
    let mut last = JoinError::Silent;
    for place in places {
        match transport::join::join(*place, token, name).await {
            Err(JoinError::Endpoint(error)) => last = error.into(),
            answer => return answer.map(|joined| (joined, *place)),
        }
    }
    Err(last)
}

fn unreachable(what: &str, error: &AddressError) -> Failure {
    Failure::from_error(ExitCode::Failed, what, error).next(error.next())
}

fn failed(what: &str, error: &dyn std::error::Error) -> Failure {
    Failure::from_error(ExitCode::Failed, what, error)
}

fn refused(what: &str, error: &JoinError) -> Failure {
    let (code, next) = match error {
        JoinError::Endpoint(EndpointError::Version { .. }) => {
            (ExitCode::Version, "install the same version on both machines")
        }
        JoinError::Endpoint(
            EndpointError::WrongPeer { why: Distrust::Expired, .. }
            | EndpointError::Refused { why: Distrust::Expired, .. },
        ) => (ExitCode::NotAllowed, "synchronize the clocks of both machines"),
        JoinError::Endpoint(EndpointError::Busy { .. }) => {
            (ExitCode::NoAgent, "use the address that was printed with the token, or wait a minute")
        }
        JoinError::Endpoint(EndpointError::WrongPeer { .. }) => {
            (ExitCode::NotAllowed, "the token belongs to another cluster; check the address and the token")
        }
        JoinError::Endpoint(_) | JoinError::Silent | JoinError::Frame(_) => {
            (ExitCode::NoAgent, "check that `homing agent` is running on that node and that UDP gets through")
        }
        JoinError::Refused(JoinRefusal::Token(_)) => (ExitCode::NotAllowed, TOKEN_NEXT),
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

fn join_line(addr: &str, token: &str) -> String {
    format!("homing join {addr} {token}\n")
}

fn token_table(tokens: &[TokenInfo], colourful: bool) -> table::Rendered {
    let now = unix_ms() / 1000;
    let mut table = Table::new(TOKEN_COLUMNS);
    for token in tokens {
        let left = Duration::from_secs(token.expires_unix_s.saturating_sub(now));
        table.row(vec![token.id.clone(), table::duration(left)]);
    }
    table.render(colourful)
}

const TOKEN_COLUMNS: &[Column] = &[("TOKEN", Align::Left), ("HOLDS FOR", Align::Right)];

const RAFT_COLUMNS: &[Column] =
    &[("SERVER", Align::Left), ("PART", Align::Left), ("HEARD", Align::Left), ("ENTRY", Align::Right)];

pub(super) const TOKEN_NEXT: &str = "create a new token on a cluster node: homing token create";
