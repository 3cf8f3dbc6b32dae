//! Records the resources that a lab creates on the host, to check afterwards that none is left.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use machine::procfs;
use serde::{Deserialize, Serialize};

use super::node::ExecMethod;
use super::{Lab, LabError, containers, process};

/// The names of a lab's namespaces, network interface, mounts, containers and directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HostResources {
    pid_namespaces: BTreeSet<PathBuf>,
    /// Another lab can reuse the number of a namespace, but none of its processes is older than this.
    recorded_ticks: u64,
    interface: String,
    /// The next lab reuses the interface's name at once, but the kernel does not reuse its index.
    interface_index: Option<u32>,
    engine_names: Vec<String>,
    directory: PathBuf,
}

impl HostResources {
    pub(super) fn from_lab(lab: &Lab) -> Result<HostResources, LabError> {
        let namespace = |node: &super::LabNode| {
            let pid = node.init_pid();
            process::pid_namespace(pid).map_err(|source| LabError::Process { pid, source })
        };
        let containers = lab.nodes.iter().filter_map(|node| match node.exec_method() {
            ExecMethod::Container(container) => Some(container.name()),
            _ => None,
        });
        let names = containers.chain(lab.image.iter().map(|image| image.name()));
        Ok(HostResources {
            pid_namespaces: lab.nodes.iter().map(namespace).collect::<Result<_, _>>()?,
            recorded_ticks: procfs::now_ticks(),
            interface: lab.uplink.interface().to_owned(),
            interface_index: interface_index(lab.uplink.interface()),
            engine_names: names.map(str::to_owned).collect(),
            directory: lab.directory.path().to_owned(),
        })
    }

    /// Lists the resources that currently exist on the host, one per line.
    #[must_use]
    pub fn existing(&self) -> Vec<String> {
        let members_of = |namespace: &PathBuf| {
            let is_member = |pid: &u32| process::pid_namespace(*pid).is_ok_and(|found| found == *namespace);
            let members: Vec<u32> = process::all_processes().into_iter().filter(is_member).collect();
            let is_old =
                |pid: &u32| procfs::start_ticks(*pid).is_ok_and(|ticks| ticks <= self.recorded_ticks);
            if members.iter().any(is_old) { members } else { Vec::new() }
        };
        let processes = self.pid_namespaces.iter().flat_map(members_of).map(|pid| format!("process {pid}"));
        let links = interface_index(&self.interface).filter(|index| Some(*index) == self.interface_index);
        let links = links.map(|_| format!("interface {}", self.interface));
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let directory = self.directory.to_string_lossy();
        let mounts =
            mounts.lines().filter(|line| line.contains(&*directory)).map(|line| format!("mount {line}"));
        let docker_objects = self.engine_names.iter().filter(|name| containers::exists(name));
        let docker_objects = docker_objects.map(|name| format!("container or image {name}"));
        let files = self.directory.exists().then(|| format!("directory {directory}"));
        processes.chain(links).chain(mounts).chain(docker_objects).chain(files).collect()
    }

    /// Returns the lab's directory on the host.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Waits up to `timeout` for all resources to disappear, and returns those that remain.
    #[must_use]
    pub fn remaining_after(&self, timeout: Duration) -> Vec<String> {
        let deadline = Instant::now() + timeout;
        loop {
            let found = self.existing();
            if found.is_empty() || Instant::now() > deadline {
                return found;
            }
            thread::sleep(Duration::from_millis(20));
        }
    }
}

/// Returns the index of the host's network interface with this name, if there is one.
fn interface_index(name: &str) -> Option<u32> {
    fs::read_to_string(format!("/sys/class/net/{name}/ifindex")).ok()?.trim().parse().ok()
}
