//! One node of the lab.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use machine::interface::Address;
use node_agent::dev::node::Node;
use node_agent::dev::spec::{FileSpec, NodeSpec, RootSpec, Walls};
use node_agent::dev::switch::Switch;

use super::containers::{Container, Image};
use super::exec::{self, Finished, Program, Running, User};
use super::machines::Emulated;
use super::{Ground, LabError, Terminal, homing, process, programs};

mod files;

/// A node and what a test can do there.
#[derive(Debug)]
pub struct LabNode {
    name: String,
    ground: Ground,
    address: Address,
    entrance: Entrance,
    node: Node,
    /// Another `homing` than the one under test.
    program: OnceLock<PathBuf>,
}

/// How commands get into a node.
#[derive(Debug)]
pub(super) enum Entrance {
    /// By its namespaces.
    Namespaces,
    /// By the engine.
    Container(Container),
    /// By the network.
    Machine(Emulated),
}

impl LabNode {
    pub(super) fn start(
        number: u8,
        ground: Ground,
        address: Address,
        switch: &Switch,
        image: Option<&Image>,
        directory: &Path,
    ) -> Result<LabNode, LabError> {
        let name = format!("n{number}");
        let directory = directory.join(&name);
        let spec = NodeSpec {
            name: name.clone(),
            walls: Walls::Container,
            address,
            root: None,
            binds: Vec::new(),
            files: marks(&name)?,
            name_port: Some(NAME_PORT),
            command: None,
        };
        let failed = |source| LabError::Node { name: name.clone(), source: Box::new(source) };
        let (node, entrance) = match ground {
            Ground::Namespaces => {
                let walls = Walls::Namespaces { clock_ahead_s: CLOCK_STEP_S * i64::from(number) };
                let spec = NodeSpec { walls, root: Some(own_root(directory)?), ..spec };
                (Node::start(&homing()?, &spec, switch).map_err(failed)?, Entrance::Namespaces)
            }
            Ground::Containers => {
                let container = image.expect("a lab with containers has an image").container(&name);
                let command = container.start_command(&spec, &homing()?);
                let node = Node::start_by(command, |_| container.init_pid(), switch).map_err(failed)?;
                (node, Entrance::Container(container))
            }
            Ground::Machines(machine) => {
                let (node, emulated) = Emulated::boot(machine, spec, switch, &directory)?;
                (node, Entrance::Machine(emulated))
            }
        };
        let node = LabNode { name, ground, address, entrance, node, program: OnceLock::new() };
        node.prepare()?;
        Ok(node)
    }

    /// What it is made of.
    #[must_use]
    pub fn ground(&self) -> Ground {
        self.ground
    }

    /// `n1`, `n2`...
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its address in the lab's network.
    #[must_use]
    pub fn address(&self) -> std::net::Ipv4Addr {
        self.address.ip
    }

    /// The same with the length of its network's prefix, as `ip` writes it.
    #[must_use]
    pub fn network_address(&self) -> String {
        format!("{}/{}", self.address.ip, self.address.prefix)
    }

    /// Runs a command there as root, which must succeed.
    ///
    /// # Errors
    /// [`LabError::Command`] with what it said, or as [`LabNode::exec`].
    pub fn run(&self, words: &[&str]) -> Result<Finished, LabError> {
        let (name, args) = words.split_first().expect("a command has a name");
        let program = Program::new(*name).args(args).user(User::Root).command();
        let finished = self.exec(&program)?.finish(COMMAND_PATIENCE)?;
        if finished.code == 0 {
            return Ok(finished);
        }
        let reason = String::from_utf8_lossy(&finished.errors).trim().to_owned();
        Err(LabError::Command { node: self.name.clone(), command: words.join(" "), reason })
    }

    /// Its process 1, as this process sees it.
    #[must_use]
    pub fn init_pid(&self) -> u32 {
        self.node.init_pid()
    }

    /// Starts `program` there, with pipes for its standard input, output and errors.
    ///
    /// # Errors
    /// [`LabError::Run`] or [`LabError::Late`].
    pub fn exec(&self, program: &Program) -> Result<Running, LabError> {
        exec::start(self, program)
    }

    /// Opens a terminal there with an interactive shell of `user`.
    ///
    /// # Errors
    /// [`LabError::Run`] or [`LabError::Late`].
    pub fn terminal(&self, user: User) -> Result<Terminal, LabError> {
        Terminal::open(self, user)
    }

    /// From now on the node has this `homing`, which must lie where all nodes see it.
    ///
    /// # Panics
    /// If it has another one already.
    pub fn play_version(&self, program: PathBuf) {
        self.program.set(program).expect("a node has one version");
    }

    /// The `homing` command of this node.
    ///
    /// # Errors
    /// As [`homing`].
    pub fn program(&self) -> Result<PathBuf, LabError> {
        self.program.get().map_or_else(homing, |program| Ok(program.clone()))
    }

    /// Runs the `homing` command there as root and waits for its end.
    ///
    /// # Errors
    /// As [`LabNode::exec`]; an exit code other than zero is no error here.
    pub fn homing(&self, args: &[&str]) -> Result<Finished, LabError> {
        self.start_homing(args)?.finish(COMMAND_PATIENCE)
    }

    /// Starts the `homing` command there as root.
    ///
    /// # Errors
    /// As [`LabNode::exec`].
    pub fn start_homing(&self, args: &[&str]) -> Result<Running, LabError> {
        self.start_homing_as(User::Root, args)
    }

    /// Starts the `homing` command there as `user`.
    ///
    /// # Errors
    /// As [`LabNode::exec`].
    pub fn start_homing_as(&self, user: User, args: &[&str]) -> Result<Running, LabError> {
        self.exec(&Program::new(self.program()?).args(args).user(user).command())
    }

    /// The bodies at this node: processes in pid namespaces below the node's own, without the inits of those.
    ///
    /// As this process numbers them.
    ///
    /// # Errors
    /// [`LabError::Process`] when the node has ended.
    pub fn bodies(&self) -> Result<Vec<u32>, LabError> {
        process::inner_processes(self.init_pid())
    }

    pub(super) fn entrance(&self) -> &Entrance {
        &self.entrance
    }

    /// The number here of the node's process `pid`; none if it is not seen from here.
    pub(super) fn outer_pid(&self, pid: u32) -> Option<u32> {
        let is_seen = !matches!(self.entrance, Entrance::Machine(_));
        is_seen.then(|| process::outer_pid(self.init_pid(), pid)).flatten()
    }

    fn prepare(&self) -> Result<(), LabError> {
        if let Entrance::Machine(_) = self.entrance {
            return User::ORDINARY.into_iter().try_for_each(|user| {
                let id = user.id().to_string();
                self.run(&["install", "-d", "-o", &id, "-g", &id, user.home()]).map(drop)
            });
        }
        let made = |path: &str, mode: u32, owner: u32| {
            let at = self.outside(path);
            fs::create_dir_all(&at)
                .and_then(|()| fs::set_permissions(&at, fs::Permissions::from_mode(mode)))
                .and_then(|()| chown(&at, Some(owner), Some(owner)))
                .map_err(|source| self.file_error(path, source))
        };
        made(exec::PID_DIRECTORY, 0o1777, 0)?;
        User::ORDINARY.into_iter().try_for_each(|user| made(user.home(), 0o755, user.id()))
    }
}

fn own_root(at: PathBuf) -> Result<RootSpec, LabError> {
    // It is there already when the node was made before.
    fs::create_dir_all(&at).map_err(LabError::Directory)?;
    Ok(RootSpec { at, shared: vec![programs()?] })
}

/// The files by which a node is told from all others.
fn marks(name: &str) -> Result<Vec<FileSpec>, LabError> {
    let passwd = fs::read_to_string("/etc/passwd").map_err(LabError::Directory)?;
    let ids = User::ORDINARY.map(|user| user.id().to_string());
    let mut lines: Vec<String> = passwd
        .lines()
        .filter(|line| ids.iter().all(|id| line.split(':').nth(2) != Some(id)))
        .map(str::to_owned)
        .collect();
    lines.extend(
        User::ORDINARY
            .map(|user| format!("{0}:x:{1}:{1}::{2}:/bin/bash", user.name(), user.id(), user.home())),
    );
    lines.push(format!("marker-{name}:x:64000:64000:only at {name}:/:/usr/sbin/nologin"));
    let file = |path: &str, text: String| FileSpec { path: path.into(), text };
    Ok(vec![file("/etc/passwd", lines.join("\n") + "\n"), file("/etc/hostname", format!("{name}\n"))])
}

/// How far the clocks of `n1` are ahead of this machine's, in seconds; `n2`'s are twice as far, and so on.
pub const CLOCK_STEP_S: i64 = 1000;

/// The port of every node's 127.0.0.1 that tells the node's name.
pub const NAME_PORT: u16 = 7;

const COMMAND_PATIENCE: Duration = Duration::from_secs(60);
