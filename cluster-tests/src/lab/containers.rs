//! The Docker container backend for lab nodes.
//!
//! No image is pulled: a nearly empty one is built from this machine's `/etc`, and this machine's programs are mounted
//! read-only. The containers do not use Docker's networking; they are attached to the lab's switch.

use std::fs;
use std::io;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use dev_cluster::node::spec_to_json;
use dev_cluster::root;
use dev_cluster::spec::{NODE_INIT_VERB, NodeSpec, RootFsSpec};

use super::{LabError, programs_dir};

/// The lab's private Docker image, removed when dropped.
#[derive(Debug)]
pub(super) struct Image {
    name: String,
    programs: String,
    root: ContainerRoot,
}

/// Where the containers of an image keep their files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ContainerRoot {
    Image,
    Tmpfs,
}

impl Image {
    /// Builds the image, using `directory` for temporary files.
    pub(super) fn build(directory: &Path, root: ContainerRoot) -> Result<Image, LabError> {
        let files = directory.join("image");
        fs::create_dir(&files).map_err(LabError::Directory)?;
        root::populate_root(&files)?;
        let name = format!("homing-lab-{}", std::process::id());
        let mut tar = Command::new("tar");
        tar.arg("-C").arg(&files).args(["-c", "."]).stdout(Stdio::piped());
        let mut tar = tar.spawn().map_err(|source| LabError::Run { program: "tar".into(), source })?;
        let content = tar.stdout.take().expect("stdout is piped");
        docker("import", Command::new("docker").args(["import", "-", &name]).stdin(content))?;
        let tar_status = tar.wait().map_err(|source| LabError::Run { program: "tar".into(), source })?;
        let image = Image { name, programs: programs_dir()?.to_string_lossy().into_owned(), root };
        if !tar_status.success() {
            return Err(LabError::Docker { verb: "import".into(), reason: format!("tar: {tar_status}") });
        }
        fs::remove_dir_all(&files).map_err(LabError::Directory)?;
        Ok(image)
    }

    /// Describes a container of this image for `node`, without starting it.
    pub(super) fn container(&self, node: &str) -> Container {
        let name = format!("{}-{node}", self.name);
        Container {
            name,
            host_name: node.to_owned(),
            image: self.name.clone(),
            programs: self.programs.clone(),
        }
    }

    /// Returns the root file system that a container builds in place of the image's, if any.
    pub(super) fn private_root(&self) -> Option<RootFsSpec> {
        let spec = || RootFsSpec { at: "/var/tmp".into(), shared: vec![self.programs.clone().into()] };
        (self.root == ContainerRoot::Tmpfs).then(spec)
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        if let Err(error) = docker("rmi", Command::new("docker").args(["rmi", "-f", &self.name])) {
            tracing::warn!(%error, image = self.name, "could not remove the image");
        }
    }
}

/// One node's container. Docker removes it when its PID 1 exits.
#[derive(Debug)]
pub(super) struct Container {
    name: String,
    host_name: String,
    image: String,
    programs: String,
}

impl Container {
    /// Returns the command that starts the container, with the node's init connected to the command's stdin and stdout.
    pub(super) fn start_command(&self, spec: &NodeSpec, homing: &Path) -> Command {
        let mut command = Command::new("docker");
        command.args(["run", "--rm", "-i", "--network", "none", "--name", &self.name]);
        command.args(["--hostname", &self.host_name]);
        // The default of 64 MB is too small for the arrays that joblib shares.
        command.args(["--shm-size", "1g"]);
        // A guest's page store needs a run directory in memory.
        command.args(["--tmpfs", "/run/homing:exec,mode=755"]);
        for capability in ["SYS_PTRACE", "SYS_ADMIN", "NET_ADMIN", "SYS_NICE"] {
            command.args(["--cap-add", capability]);
        }
        // Some tests serve files through `/dev/fuse`.
        command.args(["--device-cgroup-rule", "c 10:229 rwm"]);
        command.args(["--security-opt", "seccomp=unconfined"]);
        for shared in [root::USR_DIR, &self.programs] {
            command.args(["-v", &format!("{shared}:{shared}:ro")]);
        }
        command.arg(&self.image).arg(homing).args([NODE_INIT_VERB, &spec_to_json(spec)]);
        command
    }

    /// Returns a command that runs its appended arguments in the container, with `id` as UID and GID.
    pub(super) fn exec_command(&self, id: u32) -> Command {
        let mut command = Command::new("docker");
        command.args(["exec", "-i", "--user", &format!("{id}:{id}"), &self.name]);
        command
    }

    /// Returns the host PID of the container's PID 1.
    pub(super) fn init_pid(&self) -> io::Result<u32> {
        let mut inspect = Command::new("docker");
        inspect.args(["inspect", "--format", "{{.State.Pid}}", &self.name]);
        let output = docker("inspect", &mut inspect).map_err(io::Error::other)?;
        let pid = String::from_utf8_lossy(&output.stdout).trim().parse().map_err(io::Error::other)?;
        if pid == 0 { Err(io::ErrorKind::NotFound.into()) } else { Ok(pid) }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

/// Returns whether Docker has an image or a container of this name.
pub(super) fn exists(name: &str) -> bool {
    docker("inspect", Command::new("docker").args(["inspect", name])).is_ok()
}

/// Runs a Docker command, and fails with its message if it does not succeed.
pub(super) fn docker(verb: &str, command: &mut Command) -> Result<Output, LabError> {
    let failed = |reason| LabError::Docker { verb: verb.to_owned(), reason };
    let output = command.stderr(Stdio::piped()).output().map_err(|error| failed(error.to_string()))?;
    if output.status.success() {
        Ok(output)
    } else {
        Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }
}
