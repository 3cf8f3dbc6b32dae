//! Measures the build of a real project on four nodes, compared with one node and with a placement that costs nothing.

use std::fs;
use std::process::Command;
use std::time::Instant;

use cluster_tests::lab::{Group, Limit, User};
use tempfile::TempDir;

use super::containers::{Containers, NODES, StartMode};
use super::{QUOTA_THOUSANDTHS, in_pairs};
use crate::fixture::{Bench, Result};
use crate::lua;
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let cluster = Containers::new(Some(QUOTA_THOUSANDTHS))?;
    let (home, directory) = (&cluster.nodes()[0], User::Worker.home());
    lua::install(home, directory)?;
    let mut expected = None;
    let mut build = |start| -> Result<f64> {
        let time_ms = cluster.time_ms(start, "make -s -j8")?;
        let digests = home.run(&["sh", "-c", r#"cd "$0" && sha256sum *.o && rm *.o"#, directory])?.output;
        if *expected.get_or_insert_with(|| digests.clone()) != digests {
            return Err("the objects differ between two builds".into());
        }
        Ok(time_ms)
    };
    // In the first build home knows nothing about the compiler, and the guests lack its pages.
    let first = Sample::from_iter([build(StartMode::Managed)?]);
    let (sources, mut placed) = (lua::files()?, Sample::default());
    let (managed, native) = in_pairs(bench.pick(1, 5), |start| {
        if start == StartMode::Native {
            placed.push(with_free_placement_ms(&sources)?);
        }
        build(start)
    })?;
    let rows = vec![
        Row::new("make -j8 of Lua", Unit::Millis, managed)
            .against("one node", &native)
            .goal(Goal::AtMost(1.0 / 2.5)),
        Row::new("  the first time", Unit::Millis, first).against("one node", &native),
        Row::new("  without homing, in four cgroups", Unit::Millis, placed).against("one node", &native),
    ];
    Ok(Section { name: "Workers: a build that spreads", rows })
}

/// Measures a build on this machine that starts each compiler in the cgroup with the fewest. They have the nodes' quotas.
fn with_free_placement_ms(sources: &[(String, Vec<u8>)]) -> Result<f64> {
    let directory = TempDir::new()?;
    for (name, content) in sources {
        fs::write(directory.path().join(name), content)?;
    }
    fs::write(directory.path().join("place"), PLACE)?;
    let mut groups = Vec::new();
    for number in 0..NODES {
        let group = Group::new(Limit::Cpu(QUOTA_THOUSANDTHS))?;
        std::os::unix::fs::symlink(group.procs_file(), directory.path().join(format!("procs-{number}")))?;
        groups.push(group);
    }
    let started = Instant::now();
    let status =
        Command::new("make").args(["-s", "-j8", "LAUNCHER=bash place"]).current_dir(&directory).status()?;
    if !status.success() {
        return Err(format!("make in four cgroups: {status}").into());
    }
    Ok(started.elapsed().as_secs_f64() * 1000.0)
}

/// Runs its arguments in the cgroup with the fewest commands. Each of those has a file beside the cgroup's `procs-N`.
const PLACE: &str = r#"set -e; shopt -s nullglob
exec 9>lock; flock 9; fewest=1000
for group in procs-?; do
    running=("$group".*)
    if ((${#running[@]} < fewest)); then fewest=${#running[@]} best=$group; fi
done
: >"$best.$$"; exec 9>&-
echo $$ >"$best"; "$@"; rm "$best.$$"
"#;
