//! The protocol between a node's first process and the parent that started it.
//!
//! The parent passes the [`NodeSpec`] on the command line. The node writes one JSON line per [`InitReport`] to its
//! standard output. After [`InitReport::Created`] it waits for a line on its standard input, which means that its
//! network interface exists. When standard input closes, the node exits with all of its processes.

use std::path::PathBuf;

use machine::interface::InterfaceAddress;
use serde::{Deserialize, Serialize};

/// The specification of a node to create in namespaces or in a container on this machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    /// The node's name, which is also its host name.
    pub name: String,
    /// How the node's namespaces are created.
    #[serde(rename = "walls")]
    pub isolation: Isolation,
    /// The address of the node's interface [`NODE_INTERFACE`].
    pub address: InterfaceAddress,
    /// A private root file system. Without one, the node sees its container's files, or this machine's through its own
    /// mount namespace.
    pub root: Option<RootFsSpec>,
    /// Directories to bind-mount, in this order, each from the first path to the second. Only for
    /// [`Isolation::Namespaces`].
    #[serde(default)]
    pub binds: Vec<(PathBuf, PathBuf)>,
    /// Files to write once the root file system is set up.
    pub files: Vec<FileSpec>,
    /// A TCP port on the node's 127.0.0.1 where it sends its name to every client, so that a test can tell on which
    /// node a connection was made.
    pub name_port: Option<u16>,
    /// The command to start on the node.
    pub command: Option<CommandSpec>,
}

/// How a node's namespaces are created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Isolation {
    /// The node creates its own net, mount, UTS, IPC, PID and time namespaces.
    Namespaces {
        /// Seconds by which the node's monotonic and boot-time clocks are ahead of this machine's.
        clock_ahead_s: i64,
    },
    /// A container engine has created the namespaces and started the node as PID 1.
    Container,
}

/// A root file system in memory, with this machine's programs and a copy of its `/etc`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootFsSpec {
    /// An empty directory to use as the mount point.
    pub at: PathBuf,
    /// Directories of this machine, besides `/usr`, to bind-mount read-only at the same path in the new root.
    pub shared: Vec<PathBuf>,
}

/// A file to write into the file system of a new node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSpec {
    /// Path of the file. Its directory must exist.
    pub path: PathBuf,
    /// Contents of the file.
    pub text: String,
}

/// A program to start as a child of the node's first process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandSpec {
    /// Program and arguments.
    pub args: Vec<String>,
    /// Additional environment variables.
    pub env: Vec<(String, String)>,
    /// File to which standard output and standard error are appended.
    pub log: PathBuf,
}

/// A status message from the first process of a dev node to the process that started it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InitReport {
    /// The node's namespaces exist.
    Created {
        /// PID of the node's init process, as seen by the reporting process.
        init: u32,
    },
    /// The node is set up as specified.
    Ready,
    /// The node could not be created.
    Failed {
        /// The error message, including its causes.
        reason: String,
    },
    /// The program in [`NodeSpec::command`] has exited.
    CommandEnded {
        /// The status as a shell shows it: the exit code, or 128 plus the signal number.
        code: i32,
    },
}

/// The hidden verb of the `homing` command whose only argument is a [`NodeSpec`] in JSON.
pub const NODE_INIT_VERB: &str = "node-init";

/// Name of the network interface inside each dev node.
pub const NODE_INTERFACE: &str = "eth0";
