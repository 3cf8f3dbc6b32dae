//! The verbs `init`, `join` and `leave`, which begin and end this machine's membership.

use std::net::SocketAddr;
use std::time::SystemTime;

use cluster::membership::{Node, Role, Token};
use cluster::{State, StorageFormat, member};
use machine::address::{AddressError, NodeAddresses};
use machine::config::{NodeFile, default_node_name, write_json};
use machine::exit::{ExitCode, Failure};
use protocol::api::Request;
use serde::Serialize;
use transport::endpoint::{CertificateProblem, EndpointError};
use transport::identity::{CertificateAuthority, JoinToken};
use transport::join::{JoinError, JoinOutcome, JoinRefusal};

use super::args::{CommonArgs, InitArgs, JoinArgs};
use super::members::{describe_token, print_join_command, request_revocation};
use super::{block_on, connect, doctor, print_status, print_versioned, read_node_file, systemd, token};
use agent::JoinInfo;
use agent::doctor::run_checks;
use agent::members::Members;
use machine::exit::OrFail;

pub(super) fn init_cluster(common: &CommonArgs, args: InitArgs) -> Result<(), Failure> {
    let what = "cannot create a cluster";
    let format = args.storage_format.map_or(StorageFormat::NEWEST, StorageFormat::shared_with);
    if format == StorageFormat::V1 && (args.servers > 1 || args.uses > 1) {
        let why =
            "storage format 1 has neither tokens for several machines nor a wanted number of Raft servers";
        return Err(Failure::new(ExitCode::Usage, what, why).with_advice("add --servers 1, and omit --uses"));
    }
    require_no_membership(common, what)?;
    let name = own_node_name(args.name, what)?;
    let addresses = NodeAddresses::choose(args.listen, args.announce, None)
        .map_err(|error| address_failure(what, &error))?;
    let advertised = addresses.advertised();
    let dirs = common.dirs();
    let now = SystemTime::now();
    let ca = CertificateAuthority::create(&args.cluster, now).or_fail(what)?;
    let identity = ca.issue(&name, now).or_fail(what)?;
    dirs.create_state_dirs().or_fail(what)?;
    ca.save(&dirs.ca_dir()).or_fail(what)?;
    identity.save(&dirs.identity_dir()).or_fail(what)?;
    let (token, record) = JoinToken::create(ca.pin(), args.ttl, now).or_fail(what)?;
    let me = Node { name: name.clone(), addr: Some(advertised), role: Role::Server };
    let (further_uses, may_become_server) = (args.uses - 1, args.servers > 1);
    let tokens = vec![Token { record, role: Role::Node, further_uses, may_become_server }];
    let state = State::bootstrap(vec![(identity.id(), me)], tokens)
        .with_servers_wanted(args.servers)
        .with_format(format);
    member::bootstrap_log(&dirs.raft_log_file(), identity.id(), &state).or_fail(what)?;
    let created = format!("created cluster {}; this node: {name} ({advertised})", args.cluster);
    // Write this file last, since it marks the machine as a node.
    write_json(&dirs.node_file(), &addresses.to_node_file(args.cluster, name, true)).or_fail(what)?;

    print_status(common, &created);
    addresses.alternatives_hint(advertised).into_iter().for_each(|line| print_status(common, &line));
    // The cluster exists even if the agent does not start, so its token is printed in any case.
    let started = systemd::start_agent(common, args.no_service);
    let checks = doctor::format_summary(&run_checks(&doctor::find_installation(common)?));
    print_status(common, &format!("{checks}; `homing doctor` lists them"));
    block_on(doctor::warn_of_obstacles(common))?;
    if format < StorageFormat::NEWEST {
        let advice =
            "let a machine with the earlier release join before the first job, which switches the format";
        print_status(common, &format!("the cluster starts at storage format {format}; {advice}"));
    }
    if may_become_server {
        let count = args.servers - 1;
        print_status(
            common,
            &format!("the first {count} machines that join become Raft servers, with the CA key"),
        );
    }
    if args.uses == 1 {
        print_status(common, "each further machine needs a token of its own: homing token create");
    }
    let terms = describe_token(args.uses, args.ttl);
    print_status(common, &format!("to add a machine, run this on it ({terms}):"));
    print_join_command(&advertised.to_string(), &token.to_string(), args.json).and(started)
}

/// Printed by `homing join`.
#[derive(Serialize)]
struct JoinedJson {
    /// The cluster's name.
    cluster: String,
    /// This node's name.
    node: String,
    /// The address that this node advertises.
    address: SocketAddr,
}

pub(super) async fn join_cluster(common: &CommonArgs, args: JoinArgs) -> Result<(), Failure> {
    let what = format!("cannot join the cluster at {}", args.addr);
    require_no_membership(common, &what)?;
    let token = token::read_join_token(args.token, args.token_file.as_deref(), &what)?;
    let token: JoinToken = token.parse().or_fail(&what).map_err(|failure| failure.with_advice(TOKEN_HINT))?;
    // Do all local checks before a use of the token is spent.
    let name = own_node_name(args.name, &what)?;
    let addrs = args.addr.resolve().map_err(|error| address_failure(&what, &error))?;
    let peer_ip = addrs.first().map(SocketAddr::ip);
    let addresses = NodeAddresses::choose(args.listen, args.announce, peer_ip)
        .map_err(|error| address_failure(&what, &error))?;
    let dirs = common.dirs();
    dirs.create_state_dirs().or_fail(&what)?;
    let (joined, addr) =
        join_at_any_address(&addrs, &token, &name).await.map_err(|error| join_failure(&what, &error))?;
    let join_info = JoinInfo::parse(&joined.peers);
    let addresses = addresses.adopt_ip_family_of(join_info.members.first().map(|member| member.addr));
    let advertised = addresses.advertised();
    joined.identity.save(&dirs.identity_dir()).or_fail(&what)?;
    let mut members = Members::default();
    // The node that replied lists itself first.
    let host = join_info.members.first().map(|member| member.id);
    let others = join_info.members.into_iter().filter(|member| members.upsert(member.clone())).count();
    let nodes = join_info.node_count.unwrap_or(others + 1);
    host.into_iter().for_each(|id| members.add_alternative_addr(id, addr));
    members.save(&dirs.members_file()).or_fail(&what)?;
    if join_info.is_raft_server {
        member::create_empty_log(&dirs.raft_log_file()).or_fail(&what)?;
    }
    let node = addresses.to_node_file(join_info.cluster_name, name, join_info.is_raft_server);
    write_json(&dirs.node_file(), &node).or_fail(&what)?;

    print_status(common, &format!("joined {} as {} ({advertised}); {nodes} nodes", node.cluster, node.name));
    if node.server {
        print_status(common, "this node is a Raft server; `homing node demote` changes that");
    }
    addresses.alternatives_hint(advertised).into_iter().for_each(|line| print_status(common, &line));
    doctor::warn_of_obstacles(common).await;
    if args.json {
        print_versioned(&JoinedJson { cluster: node.cluster, node: node.name, address: advertised })?;
    }
    systemd::start_agent(common, args.no_service)
}

pub(super) async fn leave_cluster(common: &CommonArgs, force: bool) -> Result<(), Failure> {
    let what = "cannot leave the cluster";
    let Some(NodeFile { name, cluster, .. }) = read_node_file(common)? else {
        return Err(Failure::new(ExitCode::NotFound, what, "this machine is in no cluster"));
    };
    if force {
        if connect(common).await.is_ok() {
            let failure = Failure::new(ExitCode::Refused, what, "its agent is still running");
            return Err(failure.with_advice("stop the agent first"));
        }
        common.dirs().remove_node_files().or_fail(what)?;
        let next = format!(
            "unless it is revoked already, or was restored on another machine, run on a Raft server: homing node revoke {name}"
        );
        print_status(common, &format!("this machine has deleted its membership in {cluster}; {next}"));
        return Ok(());
    }
    request_revocation(common, &Request::Leave).await?;
    print_status(common, &format!("{name} has left {cluster}; it can join again with a new token"));
    Ok(())
}

/// Fails if this machine is already a node or has a node's keys. Otherwise, removes any other files of a former node.
fn require_no_membership(common: &CommonArgs, what: &str) -> Result<(), Failure> {
    let dirs = common.dirs();
    let state = dirs.state_dir.display();
    let nearest = dirs.state_dir.ancestors().find(|dir| dir.exists());
    if nearest.is_some_and(|dir| {
        rustix::fs::access(dir, rustix::fs::Access::WRITE_OK) == Err(rustix::io::Errno::ACCESS)
    }) {
        let why = format!("you may not write to {state}");
        return Err(Failure::new(ExitCode::NotAllowed, what, why).with_advice("use sudo"));
    }
    if let Some(node) = read_node_file(common)? {
        let why = format!("this machine is already node {} of cluster {}", node.name, node.cluster);
        let next =
            "use that cluster, or run `homing leave`; if it was revoked, stop its agent and add --force";
        return Err(Failure::new(ExitCode::Failed, what, why).with_advice(next));
    }
    // Never overwrite an existing CA key or Raft log without an explicit deletion.
    if let Some(leftover) = [dirs.ca_dir(), dirs.raft_log_file()].into_iter().find(|path| path.exists()) {
        let leftover = leftover.display();
        let why = format!("{leftover} exists, left by another cluster or by an unfinished `homing init`");
        let next = format!("if it is not needed any more: rm -r {state}");
        return Err(Failure::new(ExitCode::Failed, what, why).with_advice(next));
    }
    dirs.remove_node_files().or_fail(what)
}

fn own_node_name(given: Option<String>, what: &str) -> Result<String, Failure> {
    let name = given.map_or_else(default_node_name, Ok);
    let advice = "choose another name with --name";
    name.map_err(|why| Failure::new(ExitCode::Failed, what, why).with_advice(advice))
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

/// Converts an error about a network address into a failure with advice. `what` names the operation that failed.
pub(super) fn address_failure(what: &str, error: &AddressError) -> Failure {
    Failure::from_error(ExitCode::Failed, what, error).with_advice(error.advice())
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
        JoinError::Endpoint(EndpointError::PeerBusy { .. }) => {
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
    Failure::from_error(code, what, error).with_advice(next)
}

pub(super) const TOKEN_HINT: &str = "create a new token on a cluster node: homing token create";
