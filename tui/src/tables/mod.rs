//! The five views, the tables that each consists of, and the declaration of each table.

pub(crate) mod events;
pub(crate) mod flows;
pub(crate) mod jobs;
mod moves;
pub(crate) mod nodes;
pub(crate) mod programs;
mod runs;

use strum::VariantArray;

use crate::table::Table;

/// A view that fills the screen, in the order of the keys `1` to `5`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, VariantArray)]
pub(crate) enum Tab {
    Cluster,
    Jobs,
    Processes,
    Flows,
    Events,
}

impl Tab {
    /// Returns the view's tables, from top to bottom.
    pub(crate) fn panes(self) -> impl Iterator<Item = Pane> {
        Pane::VARIANTS.iter().copied().filter(move |pane| pane.tab() == self)
    }

    /// Returns the table that has the focus when the view is opened.
    pub(crate) fn main_pane(self) -> Pane {
        match self {
            Tab::Cluster => Pane::BusyPrograms,
            Tab::Jobs => Pane::Jobs,
            Tab::Processes => Pane::Programs,
            Tab::Flows => Pane::Flows,
            Tab::Events => Pane::Events,
        }
    }
}

/// A table on the screen, in the order in which the Tab key visits them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
pub(crate) enum Pane {
    Nodes,
    Moves,
    ActiveJobs,
    BusyPrograms,
    BusyFlows,
    Users,
    Jobs,
    Programs,
    Flows,
    Traffic,
    Callers,
    Events,
}

impl Pane {
    pub(crate) fn tab(self) -> Tab {
        match self {
            Pane::Nodes
            | Pane::Moves
            | Pane::ActiveJobs
            | Pane::BusyPrograms
            | Pane::BusyFlows
            | Pane::Users => Tab::Cluster,
            Pane::Jobs => Tab::Jobs,
            Pane::Programs => Tab::Processes,
            Pane::Flows | Pane::Traffic | Pane::Callers => Tab::Flows,
            Pane::Events => Tab::Events,
        }
    }

    /// Returns whether the table is left out while it has no rows.
    pub(crate) fn is_optional(self) -> bool {
        matches!(self, Pane::Moves | Pane::ActiveJobs)
    }

    pub(crate) fn new_table(self) -> Table {
        let spec = match self {
            Pane::Nodes => &nodes::NODES,
            Pane::Moves => &moves::MOVES,
            Pane::BusyPrograms | Pane::Programs => &programs::PROGRAMS,
            Pane::BusyFlows | Pane::Flows => &flows::FLOWS,
            Pane::Users => &nodes::USERS,
            Pane::ActiveJobs => &jobs::ACTIVE_JOBS,
            Pane::Jobs => &jobs::JOBS,
            Pane::Traffic => &flows::TRAFFIC,
            Pane::Callers => &programs::CALLERS,
            Pane::Events => &events::EVENTS,
        };
        Table::new(spec, self == Pane::BusyPrograms)
    }
}
