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
use crate::table::spec::TableSpec;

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
        self.tab_and_spec().0
    }

    /// Returns whether the table is left out while it has no rows.
    pub(crate) fn is_optional(self) -> bool {
        matches!(self, Pane::Moves | Pane::ActiveJobs)
    }

    pub(crate) fn new_table(self) -> Table {
        Table::new(self.tab_and_spec().1, self == Pane::BusyPrograms)
    }

    fn tab_and_spec(self) -> (Tab, &'static TableSpec) {
        match self {
            Pane::Nodes => (Tab::Cluster, &nodes::NODES),
            Pane::Moves => (Tab::Cluster, &moves::MOVES),
            Pane::ActiveJobs => (Tab::Cluster, &jobs::ACTIVE_JOBS),
            Pane::BusyPrograms => (Tab::Cluster, &programs::PROGRAMS),
            Pane::BusyFlows => (Tab::Cluster, &flows::FLOWS),
            Pane::Users => (Tab::Cluster, &nodes::USERS),
            Pane::Jobs => (Tab::Jobs, &jobs::JOBS),
            Pane::Programs => (Tab::Processes, &programs::PROGRAMS),
            Pane::Flows => (Tab::Flows, &flows::FLOWS),
            Pane::Traffic => (Tab::Flows, &flows::TRAFFIC),
            Pane::Callers => (Tab::Flows, &programs::CALLERS),
            Pane::Events => (Tab::Events, &events::EVENTS),
        }
    }
}
