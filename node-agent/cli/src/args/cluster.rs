//! Arguments of the verbs that create, join and administer a cluster.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use cluster::StorageFormat;
use machine::address::HostPort;
use machine::config;

use super::JsonFlag;
use crate::values;

/// Arguments of `homing init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// This node's name [default: the host name]
    #[arg(long, value_parser = config::parse_node_name)]
    pub name: Option<String>,
    /// Do not enable and start homing.service
    #[arg(long)]
    pub no_service: bool,
    /// The cluster's name
    #[arg(long, default_value = "lab", value_parser = config::parse_node_name)]
    pub cluster: String,
    /// UDP address that the agent listens on and advertises, such as 10.0.0.1:7749 [default: every address]
    #[arg(long, value_name = "IP:PORT", value_parser = values::parse_listen_address)]
    pub listen: Option<SocketAddr>,
    /// Address to advertise to other nodes instead, such as that of a NAT router that forwards this node's UDP ports
    #[arg(long, value_name = "IP:PORT", value_parser = values::parse_listen_address)]
    pub announce: Option<SocketAddr>,
    /// How long the printed join token is valid
    #[arg(long, value_name = "TIME", value_parser = values::parse_duration, default_value = "1h")]
    pub ttl: Duration,
    /// Number of machines that may join with the printed token
    #[arg(long, value_name = "N", value_parser = token_uses(), default_value_t = 1)]
    pub uses: u16,
    /// Number of Raft servers: 1, 3 or 5. The first machines that join become servers, and get the cluster's CA key
    #[arg(long, value_name = "N", value_parser = parse_server_count, default_value_t = 3)]
    pub servers: u8,
    /// Start at an older storage format, so that machines with an earlier release can join: 3 for 0.3.0, 2 for 0.2.0, or 1 for 0.1
    /// [default: the newest]
    #[arg(long, value_name = "N", value_parser = storage_formats())]
    pub storage_format: Option<u8>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `homing join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Address or host name of the node that printed the token, with :PORT if that is not 7749
    #[arg(value_parser = HostPort::parse)]
    pub addr: HostPort,
    /// Join token from `homing init` or `homing token create`. Use `-` to read it from standard input, since other
    /// users of this machine can see arguments
    #[arg(required_unless_present = "token_file")]
    pub token: Option<String>,
    /// Read the token from this file, which may also contain the whole printed `homing join` command
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// This node's name [default: the host name]
    #[arg(long, value_parser = config::parse_node_name)]
    pub name: Option<String>,
    /// UDP address that the agent listens on and advertises [default: every address]
    #[arg(long, value_name = "IP:PORT", value_parser = values::parse_listen_address)]
    pub listen: Option<SocketAddr>,
    /// Address to advertise to other nodes instead, such as that of a NAT router that forwards this node's UDP ports
    #[arg(long, value_name = "IP:PORT", value_parser = values::parse_listen_address)]
    pub announce: Option<SocketAddr>,
    /// Do not enable and start homing.service
    #[arg(long)]
    pub no_service: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Subcommands of `homing token`.
#[derive(Debug, Subcommand)]
pub enum TokenVerb {
    /// Print a token that lets machines join
    Create {
        /// How long the token is valid
        #[arg(long, value_name = "TIME", value_parser = values::parse_duration, default_value = "1h")]
        ttl: Duration,
        /// Number of machines that may join with this token
        #[arg(long, value_name = "N", value_parser = token_uses(), default_value_t = 1)]
        uses: u16,
        /// Role of the machines that join with this token [default: server while the cluster has fewer than `homing init
        /// --servers` asked for, then node]
        #[arg(long, value_enum)]
        role: Option<TokenRole>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List the tokens that are still valid
    List(JsonFlag),
    /// Revoke a token
    Revoke {
        /// ID of the token, as printed by `homing token list`
        id: String,
    },
}

/// The role that a join token gives to the joining machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TokenRole {
    /// A node that runs programs
    Node,
    /// A node that also stores the cluster's replicated state, as a Raft server
    Server,
}

/// Subcommands of `homing node`.
#[derive(Debug, Subcommand)]
pub enum NodeVerb {
    /// Remove a node permanently; it can return only by joining again
    Revoke {
        /// Name of the node
        #[arg(value_parser = values::parse_node)]
        name: String,
        /// Remove the node even if that terminates programs or jobs, such as when the machine was stolen
        #[arg(long)]
        now: bool,
    },
    /// Make a node a Raft server. It gets the CA key, and its root user can then control every node
    Promote {
        /// Name of the node
        #[arg(value_parser = values::parse_node)]
        name: String,
    },
    /// Make a Raft server a plain node, which deletes its copy of the CA key
    Demote {
        /// Name of the node
        #[arg(value_parser = values::parse_node)]
        name: String,
    },
}

/// Subcommands of `homing ca`.
#[derive(Debug, Subcommand)]
pub enum CaVerb {
    /// Show the cluster's CA and, during a rotation, the nodes that it is waiting for
    Show(JsonFlag),
    /// Replace the CA, such as after its key was stolen; running programs are not affected. If a node's own key was
    /// stolen, revoke that node instead
    Rotate {
        /// Do not wait until every node has switched to the new CA
        #[arg(long)]
        no_wait: bool,
        /// Print the resulting state of the CA as JSON
        #[arg(long)]
        json: bool,
    },
}

/// Subcommands of `homing backup`.
#[derive(Debug, Subcommand)]
pub enum BackupVerb {
    /// Write a backup, on a Raft server whose agent runs. The cluster keeps working
    Create {
        /// The file to write, which may be an earlier backup
        file: PathBuf,
        /// Print a summary as JSON
        #[arg(long)]
        json: bool,
    },
    /// Make this machine the server that has written a backup, and the cluster's only one. The other Raft servers are
    /// revoked, and waiting jobs are held
    Restore {
        /// The backup
        file: PathBuf,
        /// Print the revoked servers and the held jobs as JSON
        #[arg(long)]
        json: bool,
    },
}

/// Subcommands of `homing raft`.
#[derive(Debug, Subcommand)]
pub enum RaftVerb {
    /// Show the Raft leader, the voters and each server's log position
    Status(JsonFlag),
}

fn storage_formats() -> clap::builder::RangedI64ValueParser<u8> {
    clap::value_parser!(u8).range(1..=i64::from(StorageFormat::NEWEST.number()))
}

/// Parses `--uses`. A cluster has at most 256 nodes besides its first.
fn token_uses() -> clap::builder::RangedI64ValueParser<u16> {
    clap::value_parser!(u16).range(1..=256)
}

#[derive(Debug, thiserror::Error)]
#[error("expected 1, 3 or 5: an even number of servers tolerates no more failures than one server fewer")]
struct BadServerCount;

fn parse_server_count(text: &str) -> Result<u8, BadServerCount> {
    text.parse::<u8>().ok().filter(|count| [1, 3, 5].contains(count)).ok_or(BadServerCount)
}
