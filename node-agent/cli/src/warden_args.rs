//! Arguments of the hidden verb `warden`, with which an agent starts its wardens.

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Command, FromArgMatches, Subcommand};
use machine::config::{self, UdpPortRange};
use transport::NodeId;
use wardens::{WardenKind, WardenSettings};

/// Subcommands of `homing warden`: whether to run the home warden or the guest warden of a family.
#[derive(Clone, Debug, Subcommand)]
pub enum WardenSubcommand {
    /// Run a home warden, which traces the deputies and grants epochs. It writes a newline to standard output once it
    /// listens on its control socket
    Home {
        /// PID of the family's first process
        #[arg(long)]
        pid: u32,
        /// Options that both kinds of warden take.
        #[command(flatten)]
        common: CommonWardenArgs,
    },
    /// Run a guest warden, which traces the bodies. It reads an `Offer` frame from standard input, writes its endpoint
    /// in a frame to standard output, and then serves its control socket
    Guest {
        /// Options that both kinds of warden take.
        #[command(flatten)]
        common: CommonWardenArgs,
    },
}

/// The settings that an agent passes to either kind of warden.
#[derive(Clone, Debug, Args)]
pub struct CommonWardenArgs {
    /// Path of the control socket for the agent, in `wardens` below the run directory
    #[arg(long, value_name = "PATH")]
    pub control: PathBuf,
    /// IP address to bind the warden's UDP sockets to
    #[arg(long)]
    pub ip: IpAddr,
    /// UDP port range that the warden may use
    #[arg(long, value_name = "A-B", default_value = config::WARDEN_UDP_PORTS)]
    pub ports: UdpPortRange,
    /// This node's name
    #[arg(long)]
    pub node_name: String,
    /// This node's ID, as 64 hexadecimal digits
    #[arg(long, value_name = "HEX")]
    pub node_id: NodeId,
    /// Let processes of uid 0 migrate
    #[arg(long)]
    pub allow_root: bool,
    /// Lease duration for this node's families, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = config::DEFAULT_LEASE_S)]
    pub lease: u32,
    /// Memory limit for one guest family on this node
    #[arg(long, value_name = "BYTES", default_value_t = u64::MAX)]
    pub family_memory: u64,
    /// Apply that limit to all guest families together too
    #[arg(long)]
    pub shared_memory_limit: bool,
}

impl WardenSubcommand {
    /// Parses a valid command line of `homing warden`, and returns `None` for any other. Building the parser for all
    /// verbs would delay each of a migration's two wardens by more than a millisecond.
    pub(super) fn parse_alone(args: &[OsString]) -> Option<WardenSubcommand> {
        let args = args.get(1..).filter(|args| args.first().is_some_and(|verb| verb == "warden"))?;
        let matches =
            WardenSubcommand::augment_subcommands(Command::new("warden")).try_get_matches_from(args).ok()?;
        WardenSubcommand::from_arg_matches(&matches).ok()
    }

    /// Converts the command line of `homing warden` to the warden's role (home or guest) and its settings.
    pub(super) fn into_settings(self) -> (WardenKind, WardenSettings) {
        let (side, common) = match self {
            WardenSubcommand::Home { pid, common } => (WardenKind::Home { pid }, common),
            WardenSubcommand::Guest { common } => (WardenKind::Guest, common),
        };
        let settings = WardenSettings {
            control_socket: common.control,
            ip: common.ip,
            udp_ports: common.ports.0,
            node_name: common.node_name,
            node_id: common.node_id,
            allow_root: common.allow_root,
            lease: Duration::from_secs(common.lease.into()),
            family_memory_limit: common.family_memory,
            is_memory_limit_shared: common.shared_memory_limit,
            recovery_dir: std::env::var_os(config::RECOVERY_DIR_VARIABLE).map(PathBuf::from),
        };
        (side, settings)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{CliArgs, Verb};

    #[test]
    fn home_warden_arguments_are_parsed() {
        let id = "ab".repeat(32);
        let line = format!(
            "homing warden home --pid 7 --control /r/wardens/7.sock --ip 10.0.0.1 --ports 1-2 --node-name a --node-id {id}"
        );
        let cli = CliArgs::try_parse_from(line.split_whitespace()).unwrap();
        let Verb::Warden(WardenSubcommand::Home { pid: 7, common }) = cli.verb else {
            panic!("expected the arguments of a home warden")
        };
        assert_eq!(common.node_id.0, [0xab; 32]);
        assert!(!common.allow_root);
    }

    #[test]
    fn only_valid_warden_arguments_bypass_the_full_parser() {
        let parse = |line: &str| {
            let args: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
            WardenSubcommand::parse_alone(&args)
        };
        let options =
            format!("--control /r/7.sock --ip 10.0.0.1 --node-name a --node-id {}", "ab".repeat(32));
        let guest = parse(&format!("homing warden guest {options}"));
        assert!(
            matches!(guest, Some(WardenSubcommand::Guest { common }) if common.lease == config::DEFAULT_LEASE_S)
        );
        assert!(parse(&format!("homing run guest {options}")).is_none());
        for line in ["", "homing", "homing warden", "homing warden guest", "homing warden --help"] {
            assert!(parse(line).is_none(), "{line}");
        }
    }
}
