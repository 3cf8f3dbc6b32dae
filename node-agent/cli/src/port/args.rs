//! Arguments of `homing port`.

use std::ffi::OsString;
use std::net::SocketAddr;

use clap::{Args, Subcommand, value_parser};
use ports::names::{InvalidPortName, PortName};
use ports::servers::queue::PRIORITY_MAX;

use crate::args::JsonFlag;
use crate::values::{self, ValueError};

/// Subcommands of `homing port`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum PortVerb {
    /// List the ports of the cluster
    Ls(JsonFlag),
    /// Show the programs that are connected to a port or, without one, the peer of standard input
    Who {
        /// The port, as HOME/NAME
        port: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print your port directory; any socket that you create in it is a port
    Dir(JsonFlag),
    /// Publish an existing Unix socket as a port, or a TCP server for as long as this command runs
    Share {
        /// Path of the Unix socket, or IP:PORT of the TCP server
        server: OsString,
        /// Name of the port in your port directory
        #[arg(long = "as", value_name = "NAME", value_parser = parse_name)]
        name: PortName,
        /// Options that apply only to a TCP server.
        #[command(flatten)]
        options: ServeOptions,
    },
    /// Forward TCP connections to a port, under your user ID, for as long as this command runs
    Open {
        /// The port, as HOME/NAME
        port: String,
        /// TCP address to listen on
        #[arg(long, value_name = "IP:PORT")]
        tcp: SocketAddr,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Serve a port by running a program for each call, with the request as its standard input and its standard output
    /// as the reply
    Serve {
        /// Name of the port in your port directory
        #[arg(value_parser = parse_name)]
        name: PortName,
        /// Maximum number of clients to serve at a time; others wait
        #[arg(long = "at-once", value_name = "N", default_value_t = 16, value_parser = value_parser!(u16).range(1..=128))]
        max_concurrent: u16,
        /// Permissions and lifetime of the port.
        #[command(flatten)]
        options: ServeOptions,
        /// The program and its arguments
        #[arg(required = true, last = true, value_name = "CMD")]
        command: Vec<OsString>,
    },
    /// Send a request and print the reply
    Call {
        /// The port: HOME/NAME, any/NAME, all/NAME, or /node/NODE/ followed by time, process, memory or device
        port: String,
        /// The request, or `-` to read it from standard input [default: empty]
        request: Option<OsString>,
    },
    /// Serve a message queue, which stores messages until they are received, highest priority first
    Queue {
        /// Name of the port in your port directory
        #[arg(value_parser = parse_name)]
        name: PortName,
        /// Number of queued messages at which senders block; with 0, each sender waits for a receiver [default: limited
        /// only by --memory]
        #[arg(long = "hold", value_name = "N")]
        max_messages: Option<u64>,
        /// Memory limit for queued messages; beyond it, senders are refused
        #[arg(long, value_name = "SIZE", default_value = "1G", value_parser = values::parse_byte_size)]
        memory: u64,
        /// Permissions and lifetime of the port.
        #[command(flatten)]
        options: ServeOptions,
    },
    /// Send a message to a queue
    Send(SendArgs),
    /// Receive a message from a queue and print it
    Recv(RecvArgs),
    /// Remove one of your ports, and stop the `serve`, `queue` or `share` process behind it
    Rm {
        /// Name of the port in your port directory
        #[arg(value_parser = parse_name)]
        name: PortName,
    },
}

/// Permissions and lifetime of a port that homing serves.
#[derive(Debug, Args)]
pub struct ServeOptions {
    /// File mode of the port, as for chmod; connecting requires write permission [default: 600]
    #[arg(long, value_name = "OCTAL", value_parser = parse_mode)]
    pub mode: Option<u32>,
    /// Keep running in the background until `homing port rm`
    #[arg(long)]
    pub keep: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Run as the background process that --keep starts
    #[arg(long = "kept", hide = true)]
    pub is_background_child: bool,
}

/// Arguments of `homing port send`.
#[derive(Debug, Args)]
pub struct SendArgs {
    /// The queue: HOME/NAME, any/NAME or all/NAME
    pub port: String,
    /// The message [default: standard input]
    pub message: Option<OsString>,
    /// Message priority; higher values are received first
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(u16).range(..=i64::from(PRIORITY_MAX)))]
    pub priority: u16,
    /// Send each line of standard input as a separate message
    #[arg(long, conflicts_with = "message")]
    pub lines: bool,
    /// Fail instead of waiting if the queue is full
    #[arg(long)]
    pub no_wait: bool,
}

/// Arguments of `homing port recv`.
#[derive(Debug, Args)]
pub struct RecvArgs {
    /// The queue: HOME/NAME or any/NAME
    pub port: String,
    /// Receive only messages from this process; -v shows the sender of each message
    #[arg(long, value_name = "HOME/PID")]
    pub from: Option<String>,
    /// Number of messages to receive
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub count: u64,
    /// Print the message without removing it from the queue
    #[arg(long, conflicts_with = "count")]
    pub peek: bool,
    /// Fail instead of waiting if the queue is empty
    #[arg(long)]
    pub no_wait: bool,
}

fn parse_name(text: &str) -> Result<PortName, InvalidPortName> {
    text.to_owned().try_into()
}

fn parse_mode(text: &str) -> Result<u32, ValueError> {
    u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777).ok_or(ValueError::FileMode)
}
