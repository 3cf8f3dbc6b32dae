//! Arguments of `homing report`.

use clap::{Args, ValueEnum};

use crate::values::{self, PointInTime};

/// Arguments of `homing report`.
#[derive(Clone, Debug, Args)]
pub struct ReportArgs {
    /// Start of the period: a time ago such as 7d, a date in UTC such as 2026-03-01, or 2026-03-01T14:00+09:00. It is
    /// rounded down to the hour [default: the first job]
    #[arg(long, value_name = "WHEN")]
    pub since: Option<PointInTime>,
    /// End of the period, in the same forms [default: none]
    #[arg(long, value_name = "WHEN")]
    pub until: Option<PointInTime>,
    /// Print a row for each user, each node, or each pair of them
    #[arg(long, value_enum, value_name = "KEYS", value_delimiter = ',', default_values = ["user", "node"])]
    pub by: Vec<ReportKey>,
    /// Include only this user's jobs, by user name or UID
    #[arg(long, value_name = "USER", value_parser = values::parse_user)]
    pub user: Option<u32>,
    /// Include only this node
    #[arg(long, value_name = "NODE", value_parser = values::parse_node)]
    pub node: Option<String>,
    /// Print JSON
    #[arg(long, conflicts_with = "csv")]
    pub json: bool,
    /// Print comma-separated values
    #[arg(long)]
    pub csv: bool,
}

/// A key by which the rows of a report are grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReportKey {
    /// The job's owner
    User,
    /// The node that did the work
    Node,
}
