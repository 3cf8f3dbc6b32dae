//! The grammar of `homing port`.

use std::ffi::OsString;
use std::net::SocketAddr;

use clap::{Args, Subcommand, value_parser};
use ports::names::Name;
use ports::servers::queue::PRIORITY_MAX;

use crate::cli::args::ReadArgs;
use crate::cli::values;

/// What to do with ports.
#[derive(Debug, Subcommand)]
pub enum PortVerb {
    /// List the ports of the cluster
    Ls(ReadArgs),
    /// Tell which programs are connected to a port; without one, who is at the other end of standard input
    Who {
        /// HOME/NAME
        port: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the directory in which your sockets are ports
    Dir,
    /// Make a port of a socket that exists already, or for as long as this runs of a TCP server
    Share {
        /// The socket's path, or IP:PORT
        server: OsString,
        /// The port's name in your directory
        #[arg(long = "as", value_name = "NAME", value_parser = name)]
        name: Name,
        /// For a TCP server.
        #[command(flatten)]
        life: Life,
    },
    /// Let programs that speak only TCP reach a port, as you, for as long as this runs
    Open {
        /// HOME/NAME
        port: String,
        /// Where to listen
        #[arg(long, value_name = "IP:PORT")]
        tcp: SocketAddr,
    },
    /// Answer calls by a program: the request is its standard input, its standard output the reply
    Serve {
        /// The port's name in your directory
        #[arg(value_parser = name)]
        name: Name,
        /// Clients that are served at a time; the others wait
        #[arg(long, value_name = "N", default_value_t = 16, value_parser = value_parser!(u16).range(1..=128))]
        at_once: u16,
        /// Of the port.
        #[command(flatten)]
        life: Life,
        /// The program and its arguments
        #[arg(required = true, last = true, value_name = "CMD")]
        command: Vec<OsString>,
    },
    /// Send a request and print the reply
    Call {
        /// HOME/NAME, any/NAME, all/NAME, or /node/NODE/ with time, process, memory or device
        port: String,
        /// The request; `-` is standard input [default: an empty one]
        request: Option<OsString>,
    },
    /// Hold messages until they are received, those of a higher priority first
    Queue {
        /// The port's name in your directory
        #[arg(value_parser = name)]
        name: Name,
        /// Messages that it holds before senders wait; with 0 each waits for a receiver [default: what fits its memory]
        #[arg(long, value_name = "N")]
        hold: Option<u64>,
        /// What its messages may take before senders are refused
        #[arg(long, value_name = "SIZE", default_value = "1G", value_parser = values::size)]
        memory: u64,
        /// Of the port.
        #[command(flatten)]
        life: Life,
    },
    /// Put a message into a queue
    Send(SendArgs),
    /// Take a message out of a queue and print it
    Recv(RecvArgs),
    /// Remove a port of yours; what `serve`, `queue` or `share` has started for it ends
    Rm {
        /// Its name in your directory
        #[arg(value_parser = name)]
        name: Name,
    },
}

/// Of a port that homing serves.
#[derive(Debug, Args)]
pub struct Life {
    /// Who may connect: those who may write, as with chmod [default: 600]
    #[arg(long, value_name = "OCTAL", value_parser = mode)]
    pub mode: Option<u32>,
    /// Go on in the background until `homing port rm`
    #[arg(long)]
    pub keep: bool,
    /// Be the process that --keep starts
    #[arg(long, hide = true)]
    pub kept: bool,
}

/// `homing port send`.
#[derive(Debug, Args)]
pub struct SendArgs {
    /// HOME/NAME, any/NAME or all/NAME
    pub port: String,
    /// The message [default: standard input]
    pub message: Option<OsString>,
    /// Higher ones are received first
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(u16).range(..=i64::from(PRIORITY_MAX)))]
    pub priority: u16,
    /// Each line of standard input is a message
    #[arg(long, conflicts_with = "message")]
    pub lines: bool,
    /// Give up if the queue is full
    #[arg(long)]
    pub no_wait: bool,
}

/// `homing port recv`.
#[derive(Debug, Args)]
pub struct RecvArgs {
    /// HOME/NAME or any/NAME
    pub port: String,
    /// Only what this process has sent; -v tells the sender of each message
    #[arg(long, value_name = "HOME/PID")]
    pub from: Option<String>,
    /// So many, one behind the other
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub count: u64,
    /// Leave it in the queue
    #[arg(long, conflicts_with = "count")]
    pub peek: bool,
    /// Give up if the queue is empty
    #[arg(long)]
    pub no_wait: bool,
}

fn name(text: &str) -> Result<Name, String> {
    text.to_owned().try_into()
}

fn mode(text: &str) -> Result<u32, String> {
    u32::from_str_radix(text, 8)
        .ok()
        .filter(|mode| *mode <= 0o777)
        .ok_or_else(|| "a mode is three octal digits, such as 660".to_owned())
}
