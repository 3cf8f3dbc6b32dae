//! Benchmark results, printed as a text table or as one JSON object.

use std::fmt::Write;

use serde::Serialize;

use crate::sample::Sample;

/// One measured quantity.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    pub(crate) what: String,
    pub(crate) unit: Unit,
    pub(crate) values: Sample,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) peer: Option<Baseline>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) goal: Option<Goal>,
}

/// The baseline that a row is compared with, measured alternately in the same run.
#[derive(Debug, Serialize)]
pub(crate) struct Baseline {
    pub(crate) name: &'static str,
    pub(crate) values: Sample,
    /// The row's values divided by the baseline's, repetition by repetition.
    pub(crate) ratios: Sample,
}

/// A target for the ratio if the row has a baseline, otherwise for the value itself.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Goal {
    AtMost(f64),
    AtLeast(f64),
    /// The 95 % confidence interval of the median must lie within these bounds.
    IntervalWithin(f64, f64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) enum Unit {
    #[serde(rename = "us")]
    Micros,
    #[serde(rename = "ms")]
    Millis,
    #[serde(rename = "MB/s")]
    MegabytesPerSecond,
    #[serde(rename = "MB")]
    Megabytes,
    #[serde(rename = "MiB")]
    Mebibytes,
    #[serde(rename = "%")]
    Percent,
    #[serde(rename = "/s")]
    PerSecond,
    #[serde(rename = "B")]
    Bytes,
}

impl Row {
    pub(crate) fn new(what: impl Into<String>, unit: Unit, values: Sample) -> Row {
        Row { what: what.into(), unit, values, peer: None, goal: None }
    }

    pub(crate) fn against(mut self, name: &'static str, values: &Sample) -> Row {
        let ratios = self.values.ratio(values);
        self.peer = Some(Baseline { name, values: values.clone(), ratios });
        self
    }

    pub(crate) fn goal(mut self, goal: Goal) -> Row {
        self.goal = Some(goal);
        self
    }

    fn is_met(&self) -> Option<bool> {
        let judged = self.peer.as_ref().map_or(&self.values, |peer| &peer.ratios);
        self.goal.map(|goal| match goal {
            Goal::AtMost(limit) => judged.median() <= limit,
            Goal::AtLeast(limit) => judged.median() >= limit,
            Goal::IntervalWithin(low, high) => {
                let (from, to) = judged.median_interval();
                low <= from && to <= high
            }
        })
    }

    fn line(&self) -> String {
        let values = format!("{:>9} {:<4}", format_number(self.values.median()), self.unit.name());
        let (low, high) = self.values.range();
        let spread = format!("{} .. {}", format_number(low), format_number(high));
        let mut line = format!("  {:<LABEL_WIDTH$} {values:<14} {spread:<19}", self.what);
        if let Some(peer) = &self.peer {
            let other = format!("{} {}", peer.name, format_number(peer.values.median()));
            let (low, high) = match self.goal {
                Some(Goal::IntervalWithin(..)) => peer.ratios.median_interval(),
                _ => peer.ratios.range(),
            };
            let ratio = format!("{:.3} ({low:.3} .. {high:.3})", peer.ratios.median());
            let _ = write!(line, " {other:<BASELINE_WIDTH$} {ratio:<25}");
        } else {
            let _ = write!(line, " {:<BASELINE_WIDTH$} {:<25}", "", "");
        }
        if let (Some(goal), Some(is_met)) = (self.goal, self.is_met()) {
            let _ = write!(line, " {} {}", goal.text(), if is_met { "met" } else { "MISSED" });
        }
        line.trim_end().to_owned()
    }
}

/// All results of a benchmark run.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    pub(crate) about: Vec<String>,
    pub(crate) sections: Vec<Section>,
    /// The name and the error of each section that failed.
    pub(crate) failures: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Section {
    pub(crate) name: &'static str,
    pub(crate) rows: Vec<Row>,
}

impl Section {
    /// Formats the section as table rows.
    pub(crate) fn text(&self) -> String {
        let mut text = format!("\n{}\n", self.name);
        for row in &self.rows {
            text.push_str(&row.line());
            text.push('\n');
        }
        text
    }
}

/// Returns the column headers for [`Section::text`].
pub(crate) fn header() -> String {
    format!(
        "  {:<LABEL_WIDTH$} {:<14} {:<19} {:<BASELINE_WIDTH$} {:<25} goal",
        "", "   median", "range", "baseline", "median ratio"
    )
}

impl Unit {
    fn name(self) -> &'static str {
        match self {
            Unit::Micros => "us",
            Unit::Millis => "ms",
            Unit::MegabytesPerSecond => "MB/s",
            Unit::Megabytes => "MB",
            Unit::Mebibytes => "MiB",
            Unit::Percent => "%",
            Unit::PerSecond => "/s",
            Unit::Bytes => "B",
        }
    }
}

impl Goal {
    fn text(self) -> String {
        match self {
            Goal::AtMost(limit) => format!("<= {limit}"),
            Goal::AtLeast(limit) => format!(">= {limit}"),
            Goal::IntervalWithin(low, high) => format!("95 % within {low} .. {high}"),
        }
    }
}

/// Formats a number with about three significant digits.
fn format_number(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

const LABEL_WIDTH: usize = 52;
const BASELINE_WIDTH: usize = 26;
