//! The test lab: nodes that differ from each other, so that a system call executed on the wrong node gives a wrong
//! result.
//!
//! Every node has its own root, `/etc/passwd`, host name and a listener on 127.0.0.1:7 that replies with the node's
//! name. On the namespaces backend it also has its own clocks. Test data is written to one node and exists nowhere
//! else.

mod agents;
mod binary;
mod containers;
mod error;
mod exec;
mod failure_logs;
mod host_resources;
mod leaks;
mod limits;
pub mod machines;
mod node;
mod power;
mod process;
mod stay;
mod stream;
pub mod systemd;
mod terminal;
mod unit;

use std::path::{Path, PathBuf};
use std::thread;

use dev_cluster::switch::VirtualSwitch;
use dev_cluster::uplink::HostUplink;
use tempfile::TempDir;

pub(crate) use agents::reset_test_settings;
pub use agents::{AGENT_LOG, turn_off_recovery};
pub use binary::homing;
use containers::{ContainerRoot, Image};
pub use error::LabError;
pub use exec::{LabProcess, Program, ProgramOutput, RunningProgram, User};
pub use host_resources::HostResources;
pub use leaks::{control_groups, is_cgroup_empty};
pub use limits::{Group, Limit, tighten};
use machines::Machine;
pub use node::{CLOCK_STEP_S, LabNode, NAME_PORT};
pub use process::{Ticks, Usage, is_suspended, kill, resume, suspend, usage};
pub use stay::{HOME_RESIDENT_KIB_MAX, Stay, Work};
pub use terminal::{Terminal, open_pty};
pub use unit::{KillMode, Unit};

/// A set of nodes `n1`, `n2`... on one network. The host is on the same network but outside the cluster.
///
/// Dropping the lab stops and removes everything, even during a panic.
#[derive(Debug)]
pub struct Lab {
    // Fields are listed in drop order.
    nodes: Vec<LabNode>,
    image: Option<Image>,
    uplink: HostUplink,
    switch: VirtualSwitch,
    directory: TempDir,
}

impl Lab {
    /// Creates `count` nodes on `backend`.
    ///
    /// # Errors
    /// Returns a [`LabError`] if setup fails, and leaves nothing behind.
    pub fn new(backend: Backend, count: u8) -> Result<Lab, LabError> {
        Lab::mixed(&vec![backend; usize::from(count)])
    }

    /// Creates one node on each of the given backends.
    ///
    /// # Errors
    /// Returns a [`LabError`] if setup fails, and leaves nothing behind.
    pub fn mixed(backends: &[Backend]) -> Result<Lab, LabError> {
        Lab::start_all(backends, ContainerRoot::Image)
    }

    /// Like [`Lab::new`], but containers have their root file systems on tmpfs, so that nothing depends on Docker's storage
    /// driver. With fuse-overlayfs every path lookup waits for a daemon, the file cache is off, and no append is taken back.
    ///
    /// # Errors
    /// Returns a [`LabError`] if setup fails, and leaves nothing behind.
    pub fn on_tmpfs(backend: Backend, count: u8) -> Result<Lab, LabError> {
        Lab::start_all(&vec![backend; usize::from(count)], ContainerRoot::Tmpfs)
    }

    fn start_all(backends: &[Backend], root: ContainerRoot) -> Result<Lab, LabError> {
        let switch = VirtualSwitch::new()?;
        let uplink = HostUplink::new(&switch)?;
        let directory = TempDir::with_prefix("homing-lab-").map_err(LabError::Directory)?;
        let has_containers = backends.contains(&Backend::Containers);
        let image = has_containers.then(|| Image::build(directory.path(), root)).transpose()?;
        let mut lab = Lab { nodes: Vec::new(), image, uplink, switch, directory };
        lab.nodes = thread::scope(|scope| {
            let lab = &lab;
            let starts =
                (1..).zip(backends).map(|(number, &backend)| scope.spawn(move || lab.start(number, backend)));
            let starts: Vec<_> = starts.collect();
            let nodes =
                starts.into_iter().map(|start| start.join().expect("a thread that starts a node panicked"));
            nodes.collect::<Result<_, _>>()
        })?;
        Ok(lab)
    }

    /// Returns node `n<number>`; numbers start at 1.
    ///
    /// # Panics
    /// Panics if the lab has no such node.
    #[must_use]
    pub fn node(&self, number: usize) -> &LabNode {
        &self.nodes[number - 1]
    }

    /// Returns all nodes, `n1` first.
    #[must_use]
    pub fn nodes(&self) -> &[LabNode] {
        &self.nodes
    }

    /// Returns the lab's resources on the host, so that a test can check that they are removed.
    ///
    /// # Errors
    /// Returns [`LabError::Process`] if a node is no longer running.
    pub fn host_resources(&self) -> Result<HostResources, LabError> {
        HostResources::from_lab(self)
    }

    fn start(&self, number: u8, backend: Backend) -> Result<LabNode, LabError> {
        let address = self.uplink.address(number + 1);
        let (image, directory) = (self.image.as_ref(), self.directory.path());
        LabNode::start(number, backend, address, &self.switch, image, directory)
    }
}

/// The technology that lab nodes are built on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// Network, mount, uts, ipc, pid and time namespaces.
    Namespaces,
    /// Docker containers.
    Containers,
    /// Emulated machines.
    Machines(Machine),
}

impl Backend {
    /// Returns the backend's name in test names and in `HOMING_LAB`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Backend::Namespaces => "namespaces",
            Backend::Containers => "containers",
            Backend::Machines(_) => "machines",
        }
    }
}

/// Returns the directory of the programs that cargo built for this run, which every node sees at the same path.
///
/// # Errors
/// Returns [`LabError::Directory`] if the path of this executable cannot be read.
pub fn programs_dir() -> Result<PathBuf, LabError> {
    let current_exe = std::env::current_exe().map_err(LabError::Directory)?;
    let directory = current_exe.parent().unwrap_or(Path::new("/"));
    let is_test = directory.file_name().is_some_and(|name| name == "deps");
    Ok(if is_test { directory.parent().unwrap_or(directory) } else { directory }.to_owned())
}
