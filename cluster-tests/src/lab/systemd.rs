//! Containers that resemble fresh Debian machines with systemd, for tests that install packages.
//!
//! Unlike lab nodes, they have a writable `/usr`, a dpkg database, and a Docker network on which they know each other by
//! name. `systemd/boot.sh` keeps their systemd from changing the host.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use tempfile::TempDir;

use super::LabError;
use super::containers::{ContainerRoot, Image, docker};
use crate::support::WAIT_TIMEOUT;

/// Where each container sees [`SystemdLab::shared_dir`], read-only.
pub const SHARED_DIR: &str = "/packages";

/// A set of containers with systemd. Dropping it removes everything.
#[derive(Debug)]
pub struct SystemdLab {
    containers: Vec<SystemdContainer>,
    image: Image,
    directory: TempDir,
}

impl SystemdLab {
    /// Starts a container with each host name and a quota of `cpus`, and does not wait until they have booted. Their dpkg
    /// knows only the host's packages that are named in `installed`.
    ///
    /// # Errors
    /// Returns a [`LabError`] if setup fails, and leaves nothing behind.
    pub fn start(names: &[&str], cpus: &str, installed: &[&str]) -> Result<SystemdLab, LabError> {
        let directory = TempDir::with_prefix("homing-lab-").map_err(LabError::Directory)?;
        let image = Image::build(directory.path(), ContainerRoot::Image)?;
        let mut lab = SystemdLab { containers: Vec::new(), image, directory };
        let shared = lab.shared_dir();
        let status = Command::new("dpkg-query").arg("--status").args(installed).output();
        let status = status.map_err(|source| LabError::Run { program: "dpkg-query".into(), source })?;
        fs::create_dir(&shared)
            .and_then(|()| fs::set_permissions(&shared, Permissions::from_mode(0o755)))
            .and_then(|()| fs::write(shared.join("status"), status.stdout))
            .and_then(|()| fs::write(shared.join("boot.sh"), include_str!("systemd/boot.sh")))
            .and_then(|()| fs::write(shared.join("shutdown.sh"), include_str!("systemd/shutdown.sh")))
            .map_err(LabError::Directory)?;
        docker(
            "network",
            Command::new("docker").args(["network", "create", "--internal", lab.image.name()]),
        )?;
        for name in names {
            let container = SystemdContainer::start(lab.image.name(), name, cpus, &shared)?;
            lab.containers.push(container);
        }
        Ok(lab)
    }

    /// Returns the containers, in the order of their names.
    #[must_use]
    pub fn containers(&self) -> &[SystemdContainer] {
        &self.containers
    }

    /// Returns the host's directory that the containers see as [`SHARED_DIR`].
    #[must_use]
    pub fn shared_dir(&self) -> PathBuf {
        self.directory.path().join("shared")
    }
}

impl Drop for SystemdLab {
    fn drop(&mut self) {
        self.containers.clear();
        if let Err(error) =
            docker("network", Command::new("docker").args(["network", "rm", self.image.name()]))
        {
            tracing::warn!(%error, "could not remove the network");
        }
    }
}

/// One container. It also ends if the test is killed, because its standard input is then closed.
#[derive(Debug)]
pub struct SystemdContainer {
    name: String,
    client: Child,
}

impl SystemdContainer {
    /// Starts a container of the image `lab`, on the network of the same name.
    fn start(lab: &str, host_name: &str, cpus: &str, shared: &Path) -> Result<SystemdContainer, LabError> {
        let name = format!("{lab}-{host_name}");
        let mut command = Command::new("docker");
        command.args(["run", "--rm", "-i", "--name", &name, "--hostname", host_name]);
        command.args([
            "--network",
            lab,
            "--network-alias",
            host_name,
            "--cgroupns",
            "private",
            "--cpus",
            cpus,
        ]);
        for capability in ["SYS_PTRACE", "SYS_ADMIN", "NET_ADMIN", "SYS_NICE"] {
            command.args(["--cap-add", capability]);
        }
        command.args(["--security-opt", "seccomp=unconfined", "--security-opt", "apparmor=unconfined"]);
        command.args(["-v", "/usr:/usr:ro", "-v", &format!("{}:{SHARED_DIR}:ro", shared.display())]);
        command.args([lab, "sh", &format!("{SHARED_DIR}/boot.sh")]).stdin(Stdio::piped());
        let client = command.spawn().map_err(|source| LabError::Run { program: "docker".into(), source })?;
        Ok(SystemdContainer { name, client })
    }

    /// Returns whether systemd has finished booting.
    #[must_use]
    pub fn has_booted(&self) -> bool {
        self.shell("root", "systemctl is-active multi-user.target")
            .is_ok_and(|output| output.status.success())
    }

    /// Runs a shell script as `user` in `/tmp`. The script ends at its first failing command, or after a timeout.
    ///
    /// # Errors
    /// Returns [`LabError::Run`] if Docker's client cannot be started.
    pub fn shell(&self, user: &str, script: &str) -> Result<Output, LabError> {
        let mut command = Command::new("docker");
        command.args(["exec", "--user", user, "--workdir", "/tmp", &self.name]);
        command.args(["timeout", &WAIT_TIMEOUT.as_secs().to_string(), "sh", "-ec", script]);
        command.output().map_err(|source| LabError::Run { program: "docker".into(), source })
    }
}

impl Drop for SystemdContainer {
    fn drop(&mut self) {
        // Waiting closes the standard input. The client exits when the container has been removed.
        let killed = docker("kill", Command::new("docker").args(["kill", &self.name]));
        if let Err(error) = self.client.wait() {
            tracing::warn!(%error, ?killed, container = self.name, "could not remove the container");
        }
    }
}
