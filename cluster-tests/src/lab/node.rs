//! One node of the lab.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use dev_cluster::node::DevNode;
use dev_cluster::spec::{FileSpec, Isolation, NodeSpec, RootFsSpec};
use dev_cluster::switch::VirtualSwitch;
use machine::interface::InterfaceAddress;

use super::containers::{Container, Image};
use super::exec::{self, Program, ProgramOutput, RunningProgram, User};
use super::machines::EmulatedMachine;
use super::{Backend, LabError, Terminal, homing, process, programs_dir};

mod files;

/// A lab node and the operations that a test can perform on it.
#[derive(Debug)]
pub struct LabNode {
    name: String,
    backend: Backend,
    address: InterfaceAddress,
    exec_method: ExecMethod,
    node: DevNode,
    /// A `homing` binary that this node uses instead of the one under test.
    homing_override: OnceLock<PathBuf>,
    /// The command lines of the `homing` processes that the last search has found, by host PID.
    pub(super) homing_processes: Mutex<BTreeMap<u32, String>>,
}

/// The mechanism by which commands are run on a node.
#[derive(Debug)]
pub(super) enum ExecMethod {
    /// By entering the node's namespaces.
    Namespaces,
    /// With `docker exec`.
    Container(Container),
    /// Over the network, with `lab-shell`.
    Machine(EmulatedMachine),
}

impl LabNode {
    pub(super) fn start(
        number: u8,
        backend: Backend,
        address: InterfaceAddress,
        switch: &VirtualSwitch,
        image: Option<&Image>,
        directory: &Path,
    ) -> Result<LabNode, LabError> {
        let name = format!("n{number}");
        let directory = directory.join(&name);
        let spec = NodeSpec {
            name: name.clone(),
            isolation: Isolation::Container,
            address,
            root: None,
            binds: Vec::new(),
            files: marker_files(&name)?,
            name_port: Some(NAME_PORT),
            command: None,
        };
        let failed = |source| LabError::Node { name: name.clone(), source: Box::new(source) };
        let (node, exec_method) = match backend {
            Backend::Namespaces => {
                let isolation = Isolation::Namespaces { clock_ahead_s: CLOCK_STEP_S * i64::from(number) };
                let spec = NodeSpec { isolation, root: Some(private_root(directory)?), ..spec };
                (DevNode::start(&homing()?, &spec, switch).map_err(failed)?, ExecMethod::Namespaces)
            }
            Backend::Containers => {
                let image = image.expect("a lab with containers has an image");
                let (container, spec) =
                    (image.container(&name), NodeSpec { root: image.private_root(), ..spec });
                let command = container.start_command(&spec, &homing()?);
                let node =
                    DevNode::start_with_command(command, |_| container.init_pid(), switch).map_err(failed)?;
                (node, ExecMethod::Container(container))
            }
            Backend::Machines(machine) => {
                let (node, emulated) = EmulatedMachine::boot(machine, spec, switch, &directory)?;
                (node, ExecMethod::Machine(emulated))
            }
        };
        let node = LabNode {
            name,
            backend,
            address,
            exec_method,
            node,
            homing_override: OnceLock::new(),
            homing_processes: Mutex::default(),
        };
        node.prepare()?;
        Ok(node)
    }

    /// Returns the node's backend.
    #[must_use]
    pub fn backend(&self) -> Backend {
        self.backend
    }

    /// Returns the node's name: `n1`, `n2` and so on.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the node's address on the lab's network.
    #[must_use]
    pub fn address(&self) -> std::net::Ipv4Addr {
        self.address.ip
    }

    /// Returns the node's address with its prefix length, in CIDR notation.
    #[must_use]
    pub fn network_address(&self) -> String {
        format!("{}/{}", self.address.ip, self.address.prefix)
    }

    /// Runs a command on the node as root and requires it to succeed.
    ///
    /// # Errors
    /// Returns [`LabError::Command`] with the command's stderr if it fails; see also [`LabNode::exec`].
    pub fn run(&self, argv: &[&str]) -> Result<ProgramOutput, LabError> {
        let (name, args) = argv.split_first().expect("the command must not be empty");
        let finished = exec::run(self, Program::new(*name).args(args).user(User::Root), COMMAND_TIMEOUT)?;
        if finished.code == 0 {
            return Ok(finished);
        }
        let reason = String::from_utf8_lossy(&finished.stderr).trim().to_owned();
        Err(LabError::Command { node: self.name.clone(), command: argv.join(" "), reason })
    }

    /// Returns the host PID of the node's PID 1.
    #[must_use]
    pub fn init_pid(&self) -> u32 {
        self.node.init_pid()
    }

    /// Returns the bytes that the node has received from the network, and those that it has sent.
    ///
    /// # Panics
    /// Panics if the node is powered off.
    #[must_use]
    pub fn network_bytes(&self) -> (usize, usize) {
        let table =
            fs::read_to_string(format!("/proc/{}/net/dev", self.init_pid())).expect("the node is running");
        let interfaces = table.lines().filter_map(|line| line.split_once(':'));
        let links = interfaces.filter(|(name, _)| name.trim() != "lo");
        let sum = |column| -> usize {
            links
                .clone()
                .filter_map(|(_, counters)| counters.split_whitespace().nth(column)?.parse::<usize>().ok())
                .sum()
        };
        (sum(0), sum(8))
    }

    /// Starts `program` on the node, with pipes for stdin, stdout and stderr.
    ///
    /// # Errors
    /// Returns [`LabError::Run`] if it cannot be spawned, or [`LabError::Timeout`] if it does not start in time.
    pub fn exec(&self, program: &Program) -> Result<RunningProgram, LabError> {
        exec::start(self, program)
    }

    /// Opens a terminal on the node with an interactive shell of `user`.
    ///
    /// # Errors
    /// Returns [`LabError::Run`] if it cannot be opened, or [`LabError::Timeout`] if no prompt appears in time.
    pub fn terminal(&self, user: User) -> Result<Terminal, LabError> {
        Terminal::open(self, user)
    }

    /// Makes the node use this `homing` binary from now on. Its path must be visible on all nodes.
    ///
    /// # Panics
    /// Panics if a binary has been set already.
    pub fn set_homing_binary(&self, program: PathBuf) {
        self.homing_override.set(program).expect("a node's homing binary can be set only once");
    }

    /// Returns the path of the `homing` binary that this node uses.
    ///
    /// # Errors
    /// See [`homing`].
    pub fn homing_path(&self) -> Result<PathBuf, LabError> {
        self.homing_override.get().map_or_else(homing, |program| Ok(program.clone()))
    }

    /// Runs `homing` on the node as root and waits for it to exit.
    ///
    /// # Errors
    /// See [`LabNode::exec`]. A non-zero exit code is not an error.
    pub fn homing(&self, args: &[&str]) -> Result<ProgramOutput, LabError> {
        exec::run(self, Program::new(self.homing_path()?).args(args).user(User::Root), COMMAND_TIMEOUT)
    }

    /// Starts `homing` on the node as root.
    ///
    /// # Errors
    /// See [`LabNode::exec`].
    pub fn start_homing(&self, args: &[&str]) -> Result<RunningProgram, LabError> {
        self.start_homing_as(User::Root, args)
    }

    /// Starts `homing` on the node as `user`.
    ///
    /// # Errors
    /// See [`LabNode::exec`].
    pub fn start_homing_as(&self, user: User, args: &[&str]) -> Result<RunningProgram, LabError> {
        self.exec(&Program::new(self.homing_path()?).args(args).user(user).control_command())
    }

    /// Returns the host PIDs of the bodies on this node: the processes in PID namespaces nested below the node's,
    /// except for the init of each such namespace.
    ///
    /// # Errors
    /// Returns [`LabError::Process`] if the node is no longer running.
    pub fn bodies(&self) -> Result<Vec<u32>, LabError> {
        process::inner_processes(self.init_pid())
    }

    pub(super) fn exec_method(&self) -> &ExecMethod {
        &self.exec_method
    }

    /// Translates a PID on the node to a host PID; `None` if the process is not visible from the host.
    pub(super) fn outer_pid(&self, pid: u32) -> Option<u32> {
        let is_visible = !matches!(self.exec_method, ExecMethod::Machine(_));
        is_visible.then(|| process::outer_pid(self.init_pid(), pid)).flatten()
    }

    fn prepare(&self) -> Result<(), LabError> {
        if let ExecMethod::Machine(_) = self.exec_method {
            return User::UNPRIVILEGED.into_iter().try_for_each(|user| {
                let id = user.id().to_string();
                self.run(&["install", "-d", "-o", &id, "-g", &id, user.home()]).map(drop)
            });
        }
        let create_dir = |path: &str, mode: u32, owner: u32| {
            let at = self.host_path(path);
            fs::create_dir_all(&at)
                .and_then(|()| fs::set_permissions(&at, fs::Permissions::from_mode(mode)))
                .and_then(|()| chown(&at, Some(owner), Some(owner)))
                .map_err(|source| self.file_error(path, source))
        };
        create_dir(exec::PID_DIRECTORY, 0o1777, 0)?;
        User::UNPRIVILEGED.into_iter().try_for_each(|user| create_dir(user.home(), 0o755, user.id()))
    }
}

fn private_root(at: PathBuf) -> Result<RootFsSpec, LabError> {
    // The directory exists already if the node has been started before.
    fs::create_dir_all(&at).map_err(LabError::Directory)?;
    Ok(RootFsSpec { at, shared: vec![programs_dir()?] })
}

/// Returns the files that distinguish a node from all others.
fn marker_files(name: &str) -> Result<Vec<FileSpec>, LabError> {
    let passwd = fs::read_to_string("/etc/passwd").map_err(LabError::Directory)?;
    let ids = User::UNPRIVILEGED.map(|user| user.id().to_string());
    let mut lines: Vec<String> = passwd
        .lines()
        .filter(|line| ids.iter().all(|id| line.split(':').nth(2) != Some(id)))
        .map(str::to_owned)
        .collect();
    lines.extend(
        User::UNPRIVILEGED
            .map(|user| format!("{0}:x:{1}:{1}::{2}:/bin/bash", user.name(), user.id(), user.home())),
    );
    lines.push(format!("marker-{name}:x:64000:64000:only at {name}:/:/usr/sbin/nologin"));
    let file = |path: &str, text: String| FileSpec { path: path.into(), text };
    Ok(vec![file("/etc/passwd", lines.join("\n") + "\n"), file("/etc/hostname", format!("{name}\n"))])
}

/// Offset of the clocks of `n1` from the host's, in seconds; `n2` is ahead by twice as much, and so on.
pub const CLOCK_STEP_S: i64 = 1000;

/// TCP port on every node's 127.0.0.1 that replies with the node's name.
pub const NAME_PORT: u16 = 7;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
