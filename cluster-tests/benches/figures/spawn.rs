//! Measures how long a migrated program takes to start a process, compared with a native one.

use crate::calls::{self, EXEC, FORK};
use crate::fixture::{Bench, Result};
use crate::table::{Goal, Row, Section};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let (mut away, mut native) = (calls::start_away(bench)?, calls::start(bench)?);
    let fork = calls::against_native(bench, &mut away, &mut native, FORK)?;
    Ok(Section { name: "Starting processes away from home", rows: vec![fork_and_exec(bench)?, fork] })
}

/// Times `fork`, `exec` and `wait` of `/bin/true`.
pub(crate) fn fork_and_exec(bench: &Bench) -> Result<Row> {
    let (mut away, mut native) = (calls::start_away(bench)?, calls::start(bench)?);
    Ok(calls::against_native(bench, &mut away, &mut native, EXEC)?.goal(Goal::AtMost(5.0)))
}
