//! The JSON form of a view, in which confinement and lineage are lists beside the processes.

use serde::Serialize;

use super::{Confinement, Lineage, Process, ProcessRef, View};

#[derive(Serialize)]
struct ViewJson<'a> {
    #[serde(flatten)]
    view: &'a View,
    confined: Vec<Entry<'a, Confinement>>,
    lineage: Vec<Entry<'a, Lineage>>,
}

#[derive(Serialize)]
struct Entry<'a, T> {
    process: ProcessRef,
    #[serde(flatten)]
    fields: &'a T,
}

impl View {
    /// Returns what `homing ps --json` and `homing nodes --json` print.
    #[must_use]
    pub fn as_json(&self) -> impl Serialize {
        let confined = self.entries(|process| process.confinement.as_ref());
        ViewJson { view: self, confined, lineage: self.entries(|process| process.lineage.as_ref()) }
    }

    fn entries<T>(&self, field: fn(&Process) -> Option<&T>) -> Vec<Entry<'_, T>> {
        self.processes
            .iter()
            .filter_map(|process| Some(Entry { fields: field(process)?, process: process.id() }))
            .collect()
    }
}
