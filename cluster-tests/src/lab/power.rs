//! Simulates power loss: a node dies abruptly and restarts with nothing but its disk.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use migration::arrive::cgroups;

use super::node::ExecMethod;
use super::{Backend, Lab, LabError, LabNode, containers, kill, process};

impl Lab {
    /// Kills node `n<number>` and all its processes at once, so that none can notify a peer.
    ///
    /// # Errors
    /// Returns [`LabError::Disk`] if its disk cannot be saved, or [`LabError::Timeout`] if it does not exit in time.
    ///
    /// # Panics
    /// Panics if the lab has no such node.
    pub fn power_off(&self, number: usize) -> Result<(), LabError> {
        let node = self.node(number);
        let (init, disk) = (node.init_pid(), self.saved_disk_path(node));
        // Otherwise the files that were deleted since the last boot would come back.
        if disk.exists() {
            fs::remove_dir_all(&disk).map_err(LabError::Directory)?;
        }
        fs::create_dir_all(&disk).map_err(LabError::Directory)?;
        copy(node, node.host_path(PERSISTENT_DIR), &disk)?;
        kill(init);
        wait_for_exit(format!("PID 1 of {}", node.name()), EXIT_TIMEOUT, || process::has_exited(init))?;
        // Docker removes a container some time after its exit, and until then refuses its name for a new one.
        if let ExecMethod::Container(container) = node.exec_method() {
            let name = container.name();
            wait_for_exit(format!("container {name}"), REMOVAL_TIMEOUT, || !containers::exists(name))?;
        }
        // A real machine loses its cgroups with its power, but this node's cgroups are in the host's tree.
        cgroups::remove_stale_cgroups();
        Ok(())
    }

    /// Restarts a powered-off node with its old address and disk. The caller must start its agent.
    ///
    /// # Errors
    /// Fails like [`Lab::new`], or with [`LabError::Disk`] if the disk cannot be restored.
    ///
    /// # Panics
    /// Panics if the lab has no such node.
    pub fn power_on(&mut self, number: u8) -> Result<(), LabError> {
        let backend = self.node(usize::from(number)).backend();
        let node = self.start(number, backend)?;
        let disk = self.saved_disk_path(&node);
        copy(&node, disk, &node.host_path(PERSISTENT_DIR))?;
        self.nodes[usize::from(number) - 1] = node;
        Ok(())
    }

    /// Replaces an emulated machine by another, which gets its address and disk. The caller must start its agent.
    ///
    /// # Errors
    /// Fails like [`Lab::new`], or if the disk cannot be copied.
    ///
    /// # Panics
    /// Panics if the lab has no such node.
    pub fn reboot_machine_into(&mut self, number: u8, backend: Backend) -> Result<(), LabError> {
        let index = usize::from(number) - 1;
        let old = self.nodes.remove(index);
        let disk = old.run(&["tar", "-cSC", PERSISTENT_DIR, "."])?.output;
        let directory = self.directory.path().join(old.name());
        drop(old);
        fs::remove_dir_all(directory).map_err(LabError::Directory)?;
        let node = self.start(number, backend)?;
        node.write_file("/run/disk.tar", &disk)?;
        node.run(&["tar", "-xpC", PERSISTENT_DIR, "-f", "/run/disk.tar"])?;
        self.nodes.insert(index, node);
        Ok(())
    }

    /// Returns the directory that holds a node's disk while the node is powered off.
    fn saved_disk_path(&self, node: &LabNode) -> PathBuf {
        self.directory.path().join(format!("{}-disk", node.name()))
    }
}

fn wait_for_exit(program: String, timeout: Duration, is_gone: impl Fn() -> bool) -> Result<(), LabError> {
    let deadline = Instant::now() + timeout;
    while !is_gone() {
        if Instant::now() > deadline {
            return Err(LabError::Timeout { program, expected_event: "exited", timeout });
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Copies a directory's contents, preserving owners and modes.
fn copy(node: &LabNode, from: PathBuf, to: &PathBuf) -> Result<(), LabError> {
    let copied = Command::new("cp").arg("-aT").arg(from).arg(to).output();
    let failed = |reason: String| LabError::Disk { node: node.name().to_owned(), reason };
    let copied = copied.map_err(|error| failed(error.to_string()))?;
    if copied.status.success() {
        return Ok(());
    }
    Err(failed(String::from_utf8_lossy(&copied.stderr).trim().to_owned()))
}

/// The directory that survives a power loss. It holds the node's identity; the run directory is lost.
const PERSISTENT_DIR: &str = "/var/lib";

const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
