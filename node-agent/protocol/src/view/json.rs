//! The JSON form of a view, in which confinement and lineage are lists beside the processes.

use serde::Serialize;

use super::{Confinement, Process, ProcessDetails, ProcessRef, View};

/// Printed by `homing ps` and `homing nodes`.
#[derive(Serialize)]
struct ViewJson<'a> {
    #[serde(flatten)]
    view: &'a View,
    /// The confinement of each process that has one.
    confined: Vec<ProcessEntry<'a, Confinement>>,
    /// The parent and job of each process, where they are known.
    lineage: Vec<ProcessEntry<'a, ProcessDetails>>,
}

#[derive(Serialize)]
struct ProcessEntry<'a, T> {
    /// The process that the entry describes.
    process: ProcessRef,
    #[serde(flatten)]
    fields: &'a T,
}

impl View {
    /// Returns what `homing ps --json` and `homing nodes --json` print.
    #[must_use]
    pub fn as_json(&self) -> impl Serialize {
        let confined = self.list_per_process(|process| process.confinement.as_ref());
        ViewJson { view: self, confined, lineage: self.list_per_process(|process| process.lineage.as_ref()) }
    }

    fn list_per_process<T>(&self, field: fn(&Process) -> Option<&T>) -> Vec<ProcessEntry<'_, T>> {
        self.processes
            .iter()
            .filter_map(|process| Some(ProcessEntry { fields: field(process)?, process: process.id() }))
            .collect()
    }
}
