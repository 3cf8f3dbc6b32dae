//! `homing queue`: shows and changes the order of the queue, the caps of users, and the rules for memory.

use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use cluster::queue::{CapKind, QueueOrder, SettingChange, SpecError, UNLIMITED, check_label};
use job_options::values::{Limit, parse_limit, to_ms};
use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::{JobRequest, JobResponse};

use super::{send_job_request, unexpected_reply};
use crate::args::{CommonArgs, JsonFlag};
use crate::connect;
use crate::values::{self, MemorySize, ValueError};

mod default_memory;
mod show;

/// The subcommands of `homing queue`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum QueueVerb {
    /// Show the settings, each user's usage and caps, and the devices of the nodes
    Show(JsonFlag),
    /// Change the settings for the whole cluster; only for root
    Set(SetArgs),
    /// Limit what the running tasks of a user may reserve together; only for root
    Cap(CapArgs),
    /// Give a label to nodes, by which jobs can choose them; only for root
    Label {
        /// The label, which is also a partition for Slurm's commands
        #[arg(value_parser = parse_label)]
        label: String,
        /// All nodes that have the label from now on; none removes it
        #[arg(value_name = "NODE", value_delimiter = ',', value_parser = values::parse_valid_node)]
        nodes: Vec<String>,
    },
}

/// Arguments of `homing queue set`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("setting").required(true).multiple(true)
    .args(["order", "half_life", "reservation", "mem_is_limit", "default_mem", "default_time", "max_time"]))]
pub struct SetArgs {
    /// The order in which waiting jobs start; initially fair-share
    #[arg(long, value_enum)]
    order: Option<Order>,
    /// Time after which past usage counts half; initially 1d
    #[arg(long, value_name = "TIME", value_parser = values::parse_duration)]
    half_life: Option<Duration>,
    /// How long cores stay idle for the first job in line while one task is in its way; initially 4h
    #[arg(long, value_name = "TIME", value_parser = values::parse_duration)]
    reservation: Option<Duration>,
    /// Whether the --mem of a new job is also its --mem-limit; initially no
    #[arg(long, value_name = "yes|no", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    mem_is_limit: Option<bool>,
    /// The --mem of a new job that gives none; initially 0
    #[arg(long, value_name = "SIZE")]
    default_mem: Option<MemorySize>,
    /// The time limit of a new job that gives none; initially `none`
    #[arg(long, value_name = "TIME", value_parser = parse_limit)]
    default_time: Option<Limit>,
    /// The longest time limit of a new job, except root's; initially `none`
    #[arg(long, value_name = "TIME", value_parser = parse_limit)]
    max_time: Option<Limit>,
}

/// Arguments of `homing queue cap`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("amount").required(true).multiple(true).args(["cpus", "gpus", "mem"]))]
pub struct CapArgs {
    /// The user, by name or UID [default: every user without a cap of their own, except root]
    #[arg(long, value_name = "USER", value_parser = values::parse_user)]
    user: Option<u32>,
    /// Number of cores, where each task counts as at least one; `none` for no cap, or `default`
    #[arg(long, value_name = "N", value_parser = parse_count_cap)]
    cpus: Option<Cap>,
    /// Number of GPUs; `none` for no cap, or `default`
    #[arg(long, value_name = "N", value_parser = parse_count_cap)]
    gpus: Option<Cap>,
    /// Memory reserved with --mem; `none` for no cap, or `default`
    #[arg(long, value_name = "SIZE", value_parser = parse_size_cap)]
    mem: Option<Cap>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Order {
    /// The user with the least recent usage goes first
    FairShare,
    /// The job with the highest priority goes first, and among those the oldest
    Priority,
}

/// The new value of a cap. `None` removes it, so that the default applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cap(Option<u64>);

pub(crate) async fn run_queue_verb(common: &CommonArgs, verb: QueueVerb) -> Result<(), Failure> {
    let changes = match verb {
        QueueVerb::Show(args) => return show::show_queue(common, args.json).await,
        QueueVerb::Label { label, nodes } => {
            check_nodes_exist(common, &nodes).await?;
            vec![SettingChange::Label(label, nodes.into_iter().collect())]
        }
        QueueVerb::Set(args) => setting_changes(common, &args),
        QueueVerb::Cap(CapArgs { user: uid, cpus, gpus, mem }) => {
            let caps = [(CapKind::Cpus, cpus), (CapKind::Gpus, gpus), (CapKind::Memory, mem)].into_iter();
            caps.filter_map(|(kind, cap)| Some(SettingChange::Cap { uid, kind, value: cap?.0 })).collect()
        }
    };
    let response =
        send_job_request(&mut connect(common).await?, JobRequest::ConfigureQueue { changes }).await?;
    let JobResponse::Done = response else { return Err(unexpected_reply(&response)) };
    default_memory::warn_if_too_large(common).await;
    Ok(())
}

fn setting_changes(common: &CommonArgs, args: &SetArgs) -> Vec<SettingChange> {
    let order = args.order.map(|order| match order {
        Order::FairShare => QueueOrder::FairShare,
        Order::Priority => QueueOrder::Priority,
    });
    let changes = [
        order.map(SettingChange::Order),
        args.half_life.map(to_ms).map(SettingChange::HalfLife),
        args.reservation.map(to_ms).map(SettingChange::Reservation),
        args.mem_is_limit.map(SettingChange::MemoryIsLimit),
        args.default_mem.map(|size| SettingChange::DefaultMemory(values::bytes_with_warning(common, size))),
        args.default_time.map(|limit| SettingChange::DefaultTimeLimit(limit.0)),
        args.max_time.map(|limit| SettingChange::LongestTimeLimit(limit.0)),
    ];
    changes.into_iter().flatten().collect()
}

async fn check_nodes_exist(common: &CommonArgs, nodes: &[String]) -> Result<(), Failure> {
    let capacity =
        protocol::api::job_client::JobClient::connect(&common.agent_socket()).await?.capacity().await?;
    let unknown = nodes.iter().find(|name| capacity.nodes.iter().all(|node| node.name != **name));
    unknown.map_or(Ok(()), |name| {
        let failure =
            Failure::new(ExitCode::NotFound, "cannot set the label", format!("there is no node {name}"));
        Err(failure.with_advice("list the nodes: homing nodes"))
    })
}

fn parse_label(text: &str) -> Result<String, SpecError> {
    check_label(text).map(|()| text.to_owned())
}

fn parse_count_cap(text: &str) -> Result<Cap, ValueError> {
    parse_cap(text, text.parse().ok())
}

fn parse_size_cap(text: &str) -> Result<Cap, ValueError> {
    parse_cap(text, values::parse_byte_size(text).ok())
}

fn parse_cap(text: &str, amount: Option<u64>) -> Result<Cap, ValueError> {
    match (text, amount) {
        ("none", _) => Ok(Cap(Some(UNLIMITED))),
        ("default", _) => Ok(Cap(None)),
        (_, Some(amount)) => Ok(Cap(Some(amount))),
        (_, None) => Err(ValueError::Cap(text.to_owned())),
    }
}
