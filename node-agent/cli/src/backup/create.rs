//! `homing backup create FILE`.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use machine::clock::unix_ms;
use machine::config::NodeDirs;
use machine::exit::{ExitCode, Failure, OrFail};
use protocol::api::Request;
use serde::Serialize;

use super::file::{self, Header};
use super::{lock_state_dir, missing_ca_key, node_paths, require_root, state_dir_failure};
use crate::args::CommonArgs;
use crate::new_file::{FileKind, NewFile};
use crate::output::{print_status, print_versioned, warn};
use crate::request_agent;
use crate::table::{format_bytes, format_count};

/// Printed by `homing backup create`.
#[derive(Serialize)]
struct BackupJson {
    /// The size of the file.
    bytes: u64,
    /// The last entry of the Raft log that it includes. Of two backups, the one with the higher number is later.
    entry: u64,
    /// Number of members.
    nodes: usize,
    /// Number of jobs, including finished ones.
    jobs: usize,
    /// Whether the Raft servers had a quorum. Without one, the backup may lack the latest changes.
    has_quorum: bool,
}

pub(crate) async fn create(common: &CommonArgs, path: &Path, json: bool) -> Result<(), Failure> {
    let (what, dirs) = (format!("cannot write a backup to {}", path.display()), common.dirs());
    require_root(&what)?;
    if path == Path::new("-") {
        let failure = Failure::new(ExitCode::Usage, what, "a backup cannot go to standard output");
        return Err(failure.with_advice("name a file"));
    }
    let mut new =
        NewFile::create(path, FileKind { name: "backup", has_magic: file::has_magic }).or_fail(&what)?;
    let created = new.file.metadata().or_fail(&what)?;
    if created.uid() != 0 || created.mode() & 0o077 != 0 {
        let failure =
            Failure::new(ExitCode::Refused, what, "on this file system, other users could read the CA key");
        return Err(failure.with_advice(
            "choose another directory, or mount it with uid=0,umask=077 or without root squashing",
        ));
    }
    let _lock = lock_state_dir(&dirs, &what)?;
    let failed = |error| state_dir_failure(&dirs, &what, &error);
    let (index, has_quorum): (u64, bool) = request_agent(common, &Request::ExportState).await?.content()?;
    let state = fs::read(dirs.exported_state_file()).map_err(failed)?;
    fs::remove_file(dirs.exported_state_file()).map_err(failed)?;
    let header = Header { created_unix_ms: unix_ms(), index, files: read_node_files(&dirs).map_err(failed)? };
    if let Some(warning) = missing_ca_key(&header, &dirs) {
        let warning = warning.with_advice("make the backup on the node that has created the cluster");
        if has_quorum {
            return Err(Failure { code: ExitCode::Refused, what, ..warning });
        }
        warn(common, &warning);
    }
    let bytes = file::encode(&header, &state).or_fail(&what)?;
    let (_, state) = file::decode(&bytes).or_fail(&what)?;
    new.file
        .write_all(&bytes)
        .and_then(|()| new.file.sync_all())
        .and_then(|()| new.commit())
        .or_fail(&what)?;

    if !has_quorum {
        let why = "the Raft servers have no quorum, so this is the state that this one has last seen";
        warn(common, &Failure::new(ExitCode::Done, "the backup may lack the latest changes", why));
    }
    let (nodes, jobs) = (state.membership.nodes().len(), state.queue.jobs().count());
    let summary = BackupJson { bytes: bytes.len() as u64, entry: index, nodes, jobs, has_quorum };
    if json {
        return print_versioned(&summary);
    }
    let [nodes, jobs] =
        [(nodes, "node"), (jobs, "job")].map(|(count, noun)| format_count(count as u64, noun, "s"));
    let size = format_bytes(summary.bytes);
    print_status(
        common,
        &format!(
            "saved {nodes}, {jobs} and this server's keys, up to log entry {index}: {size} in {}",
            path.display()
        ),
    );
    Ok(())
}

/// Reads the files until two passes agree, because the agent may be replacing a certificate.
fn read_node_files(dirs: &NodeDirs) -> io::Result<BTreeMap<PathBuf, String>> {
    let mut earlier = BTreeMap::new();
    loop {
        let (mut files, mut pending) = (BTreeMap::new(), node_paths(dirs).to_vec());
        while let Some(path) = pending.pop() {
            if path.is_dir() {
                fs::read_dir(&path)?.try_for_each(|entry| entry.map(|entry| pending.push(entry.path())))?;
                continue;
            }
            match fs::read_to_string(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                text => {
                    _ = files.insert(path.strip_prefix(&dirs.state_dir).unwrap_or(&path).to_owned(), text?)
                }
            }
        }
        if files == earlier {
            return Ok(files);
        }
        earlier = files;
    }
}
