//! `homing backup restore FILE`.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use cluster::State;
use cluster::restore::RestoredState;
use futures::future::join_all;
use itertools::Itertools;
use machine::clock::unix_ms;
use machine::config::{NodeDirs, write_file};
use machine::exit::{ExitCode, Failure, OrFail};
use serde::Serialize;
use tempfile::Builder;
use transport::endpoint::{AgentEndpoint, EndpointError};
use transport::identity::{CertificateAuthority, NodeIdentity};
use transport::version::Versions;

use super::file::{self, Header};
use super::{lock_state_dir, missing_ca_key, node_paths, require_root, state_dir_failure};
use crate::args::CommonArgs;
use crate::new_file::open_regular;
use crate::output::{print_status, print_versioned, warn};
use crate::table::{format_count, format_duration};

/// Printed by `homing backup restore`.
#[derive(Serialize)]
struct RestoredJson<'a> {
    /// This node's name.
    node: &'a str,
    /// The time of the backup, in milliseconds since 1970-01-01 UTC.
    created_unix_ms: u64,
    /// The other Raft servers, which must join again as new nodes.
    revoked: &'a [String],
    /// The jobs that are now held, because they may have run since the backup.
    held_jobs: &'a [u64],
    /// The directory with the files that the restore has replaced, if there were any.
    replaced_dir: Option<String>,
}

pub(crate) async fn restore(common: &CommonArgs, path: &Path, json: bool) -> Result<(), Failure> {
    let (what, dirs) = (format!("cannot restore {}", path.display()), common.dirs());
    require_root(&what)?;
    let (header, state) = file::read(&open_trusted(path, &what)?).or_fail(&what)?;
    let require_no_agent = || match UnixStream::connect(common.agent_socket()) {
        Ok(_) => Err(Failure::new(ExitCode::Refused, &what, "this machine's agent is running")
            .with_advice("stop it first: systemctl stop homing")),
        Err(_) => Ok(()),
    };
    require_no_agent()?;
    require_silent_servers(&state, &what).await?;

    dirs.create_state_dirs().or_fail(&what)?;
    let _lock = lock_state_dir(&dirs, &what)?;
    let failed = |error| state_dir_failure(&dirs, &what, &error);
    let draft_dir = Builder::new().prefix("restoring.").tempdir_in(&dirs.state_dir).map_err(failed)?;
    let draft = NodeDirs { state_dir: draft_dir.path().to_owned(), ..dirs.clone() };
    write_node_files(&header, &draft, &what)?;
    let identity = NodeIdentity::load(&draft.identity_dir()).or_fail(&what)?;
    require_no_other_node(&dirs, &identity, &what)?;
    let restored = RestoredState::new(state, identity.id(), header.created_unix_ms, unix_ms())
        .ok_or_else(|| Failure::new(ExitCode::Failed, &what, "its node is not one of its Raft servers"))?;
    restored.create_log(&draft.raft_log_file()).or_fail(&what)?;
    let notice = describe_for_event(&restored, header.created_unix_ms);
    write_file(&draft.restore_notice_file(), notice.as_bytes()).or_fail(&what)?;
    require_no_agent()?;
    let replaced_dir = swap_in(&draft, &dirs).map_err(failed)?;

    let summary = RestoredJson {
        node: identity.name(),
        created_unix_ms: header.created_unix_ms,
        revoked: &restored.removed_servers,
        held_jobs: &restored.held_jobs,
        replaced_dir: replaced_dir.map(|dir| dir.display().to_string()),
    };
    if let Some(warning) = missing_ca_key(&header, &dirs) {
        let advice =
            format!("copy {} from the node that has it before you start the agent", dirs.ca_dir().display());
        warn(common, &warning.with_advice(advice));
    }
    describe(&summary).iter().for_each(|line| print_status(common, line));
    if json { print_versioned(&summary) } else { Ok(()) }
}

/// Opens a file that only root can have written. Its content decides which nodes are trusted and which jobs run as root.
fn open_trusted(path: &Path, what: &str) -> Result<File, Failure> {
    let file = open_regular(path).or_fail(what)?;
    let metadata = file.metadata().or_fail(what)?;
    if metadata.uid() != 0 || metadata.mode() & 0o022 != 0 {
        let failure = Failure::new(ExitCode::NotAllowed, what, "a user other than root can change it");
        return Err(
            failure.with_advice("if you trust it, restore a copy: install -m 600 FILE /root/homing.backup")
        );
    }
    Ok(file)
}

/// Fails if an agent answers at the address of a Raft server. Its cluster would be set back, or split in two.
async fn require_silent_servers(state: &State, what: &str) -> Result<(), Failure> {
    // With a CA that no node knows, the handshake ends at the first reply, and no agent takes this for its peer.
    let now = SystemTime::now();
    let stranger =
        CertificateAuthority::create("probe", now).and_then(|ca| ca.issue("probe", now)).or_fail(what)?;
    let any_address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let endpoint = AgentEndpoint::bind(&stranger, any_address, Versions::for_agents()).or_fail(what)?;
    let servers = state.membership.servers().filter_map(|(_, node)| Some((&node.name, node.addr?)));
    let probes = servers.map(async |(name, addr)| match endpoint.connect(addr, None).await {
        Err(EndpointError::NoReply { .. } | EndpointError::Dial { .. } | EndpointError::Bind { .. }) => None,
        _ => Some(format!("{name} ({addr})")),
    });
    let running = join_all(probes).await.into_iter().flatten().join(", ");
    if running.is_empty() {
        return Ok(());
    }
    let failure =
        Failure::new(ExitCode::Refused, what, format!("an agent still runs on the Raft server {running}"));
    Err(failure.with_advice(
        "if `homing raft status` shows a leader there, let this machine join as a new node; otherwise make a new \
         backup there, stop the agents of all servers, and restore that one there",
    ))
}

fn require_no_other_node(dirs: &NodeDirs, restored: &NodeIdentity, what: &str) -> Result<(), Failure> {
    match NodeIdentity::load(&dirs.identity_dir()) {
        Ok(own) if own.id() != restored.id() && dirs.node_file().exists() => {
            let why = format!(
                "this machine is node {}, and the backup is of another node, {}",
                own.name(),
                restored.name()
            );
            let advice =
                "restore it on that machine or on its replacement, or first run here: homing leave --force";
            Err(Failure::new(ExitCode::Refused, what, why).with_advice(advice))
        }
        _ => Ok(()),
    }
}

fn write_node_files(header: &Header, draft: &NodeDirs, what: &str) -> Result<(), Failure> {
    for (name, text) in &header.files {
        let path = draft.state_dir.join(name);
        let parent = path.parent().unwrap_or(&draft.state_dir);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(parent).or_fail(what)?;
        write_file(&path, text.as_bytes()).or_fail(what)?;
    }
    Ok(())
}

/// Replaces the node's files with the drafts, and returns where the former ones are. After a crash in between, the
/// machine is no node, and the command can be repeated.
fn swap_in(draft: &NodeDirs, dirs: &NodeDirs) -> io::Result<Option<PathBuf>> {
    let with_log = |dirs: &NodeDirs| {
        [vec![dirs.raft_log_file(), dirs.restore_notice_file()], node_paths(dirs).into()].concat()
    };
    let sync = || Ok::<_, io::Error>(rustix::fs::syncfs(File::open(&dirs.state_dir)?)?);
    let former = with_log(dirs).into_iter().rev().chain([dirs.removal_file()]);
    let former = former.filter(|path| path.exists()).collect_vec();
    let mut replaced_dir = None;
    if !former.is_empty() {
        let dir = replaced_dir.insert(Builder::new().prefix("replaced.").tempdir_in(&dirs.state_dir)?.keep());
        former
            .iter()
            .try_for_each(|path| fs::rename(path, dir.join(path.file_name().unwrap_or_default())))?;
    }
    for (from, to) in with_log(draft).into_iter().zip(with_log(dirs)).filter(|(from, _)| from.exists()) {
        if to == dirs.node_file() {
            sync()?;
        }
        fs::rename(from, to)?;
    }
    sync().map(|()| replaced_dir)
}

fn describe_for_event(restored: &RestoredState, created_unix_ms: u64) -> String {
    let held = format_count(restored.held_jobs.len() as u64, "job", "s");
    format!("root restored a backup that was {} old, and held {held}", format_age(created_unix_ms))
}

fn format_age(created_unix_ms: u64) -> String {
    format_duration(Duration::from_secs(unix_ms().saturating_sub(created_unix_ms) / 1000))
}

fn describe(summary: &RestoredJson<'_>) -> Vec<String> {
    let RestoredJson { node, created_unix_ms, revoked, held_jobs, replaced_dir } = summary;
    let age = format_age(*created_unix_ms);
    let mut lines = vec![format!("restored {node} as it was {age} ago; it is now the only Raft server")];
    if !revoked.is_empty() {
        let names = revoked.join(", ");
        lines.push(format!("revoked {names}; each can return with `homing leave --force` and `homing join`"));
    }
    if !held_jobs.is_empty() {
        let more = if held_jobs.len() > LISTED_JOBS_MAX { " ... (see `homing jobs`)" } else { "" };
        let ids = held_jobs.iter().take(LISTED_JOBS_MAX).join(" ");
        lines.push(format!("held the jobs that may have run since: {ids}{more}"));
        lines.push(
            "`homing events` will name those that still run; check the others, then `homing resume` them"
                .to_owned(),
        );
    }
    lines.extend(replaced_dir.iter().map(|dir| format!("the replaced files, with their keys, are in {dir}")));
    lines.push(
        "next: put back /etc/homing if this is a new machine, then: systemctl enable --now homing".to_owned(),
    );
    lines
}

const LISTED_JOBS_MAX: usize = 50;
