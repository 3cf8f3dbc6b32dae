//! Measures the build of a real project on four nodes, compared with one node, a placement that costs nothing, and distcc.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::Instant;

use cluster_tests::lab::{Group, Limit, Program, RunningProgram, User};
use cluster_tests::support::wait_for;
use tempfile::TempDir;

use super::containers::{Containers, NODES, StartMode};
use super::{QUOTA_THOUSANDTHS, in_pairs};
use crate::fixture::{Bench, Result};
use crate::lua;
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let cluster = Containers::new(bench, Some(QUOTA_THOUSANDTHS))?;
    lua::install(&cluster.nodes()[0], User::Worker.home())?;
    cluster.write("timed", TIMED)?;
    let _servers = start_distcc(&cluster)?;
    let mut builds = Builds { cluster: &cluster, digests: None };
    // In the first build home knows nothing about the compiler, and the guests lack its pages.
    let first = Sample::from_iter([builds.time_ms(StartMode::Managed, "")?]);
    let (sources, mut free, mut distcc) = (lua::files()?, Sample::default(), Sample::default());
    let (managed, native) = in_pairs(bench.pick(1, 5), |start| {
        if start == StartMode::Native {
            free.push(with_free_placement_ms(&sources)?);
            distcc.push(builds.time_ms(start, "distcc")?);
        }
        builds.time_ms(start, "")
    })?;
    let time = |what, times: &Sample| Row::new(what, Unit::Millis, times.clone());
    let mut rows = vec![
        time("make -j8 of Lua", &managed).against("one node", &native),
        time("  the same", &managed).against("free placement", &free).goal(Goal::AtMost(1.6)),
        time("  the first time", &first).against("one node", &native),
        time("  with distcc", &distcc).against("free placement", &free),
        time("  with free placement, in four cgroups", &free).against("one node", &native),
    ];
    let native_cost = builds.home_cost(StartMode::Native, "")?;
    for (name, start, launcher) in
        [("homing", StartMode::Managed, ""), ("distcc", StartMode::Native, "distcc")]
    {
        let (mut costs, mut shares) = (Sample::default(), Sample::default());
        for _ in 0..bench.pick(1, 3) {
            let (placed, cost_ms) = builds.home_cost(start, launcher)?.of_placed_compiles(&native_cost);
            shares.push(100.0 * placed as f64 / native_cost.ms_by_source.len() as f64);
            costs.push(cost_ms / placed.max(1) as f64);
        }
        rows.push(Row::new(format!("compiles that {name} places"), Unit::Percent, shares));
        let goal = (start == StartMode::Managed).then_some(Goal::AtMost(45.0));
        rows.push(Row { goal, ..time("  home's CPU time for each", &costs) });
    }
    Ok(Section { name: "Workers: a build that spreads", rows })
}

/// Builds on the first node, which must all give the same objects.
struct Builds<'a> {
    cluster: &'a Containers,
    digests: Option<String>,
}

impl Builds<'_> {
    /// Runs a build whose compilers are started by `launcher`.
    fn time_ms(&mut self, start: StartMode, launcher: &str) -> Result<f64> {
        let time_ms =
            self.cluster.time_ms(start, &format!("make -s -j8 DISTCC_FALLBACK=0 LAUNCHER='{launcher}'"))?;
        let digests = self.shell("sha256sum *.o && rm *.o")?;
        if *self.digests.get_or_insert_with(|| digests.clone()) != digests {
            return Err("the objects differ between two builds".into());
        }
        Ok(time_ms)
    }

    fn home_cost(&mut self, start: StartMode, launcher: &str) -> Result<HomeCost> {
        let before_ms = self.cluster.home_cpu_ms()?;
        self.time_ms(start, &format!("bash timed {launcher}"))?;
        let total_ms = self.cluster.home_cpu_ms()? - before_ms;
        let parse = |line: &str| -> Result<(String, f64)> {
            let (source, times) = line.split_once(' ').ok_or("a compile has no times")?;
            let seconds = times.split(' ').map(str::parse::<f64>).sum::<std::result::Result<f64, _>>()?;
            Ok((source.to_owned(), seconds * 1000.0))
        };
        let ms_by_source = self.shell("cat times && rm times")?.lines().map(parse).collect::<Result<_>>()?;
        Ok(HomeCost { total_ms, ms_by_source })
    }

    fn shell(&self, script: &str) -> Result<String> {
        let script = format!("cd {} && {script}", User::Worker.home());
        Ok(self.cluster.nodes()[0].run(&["sh", "-c", &script])?.text())
    }
}

/// The CPU time that one build has used at home.
struct HomeCost {
    /// The time of the whole node, including make, the agent and the wardens.
    total_ms: f64,
    /// The time of each compile's own processes.
    ms_by_source: BTreeMap<String, f64>,
}

impl HomeCost {
    /// Returns the number of compiles that did most of their work elsewhere, and all CPU time but that of the others.
    fn of_placed_compiles(&self, native: &HomeCost) -> (usize, f64) {
        let pairs = self.ms_by_source.values().zip(native.ms_by_source.values());
        let stayed: Vec<f64> =
            pairs.filter(|(ms, native_ms)| **ms > *native_ms / 2.0).map(|(ms, _)| *ms).collect();
        (self.ms_by_source.len() - stayed.len(), self.total_ms - stayed.iter().sum::<f64>())
    }
}

/// Starts a server on each guest, and gives every node two of the eight compiles.
fn start_distcc(cluster: &Containers) -> Result<Vec<RunningProgram>> {
    let (home, guests) = cluster.nodes().split_first().ok_or("the cluster has no nodes")?;
    let hosts: String = guests.iter().map(|guest| format!("{}/2 ", guest.address())).collect();
    let configure =
        format!("distcc --version && mkdir -p .distcc && echo {hosts} localhost/2 >.distcc/hosts");
    cluster.time_ms(StartMode::Native, &format!("sh -c '{configure}'"))?;
    let mut servers = Vec::new();
    for guest in guests {
        let (client, address) = (home.address(), guest.address());
        let flags = format!("--daemon --no-detach --log-stderr --jobs 2 --listen {address} --allow {client}");
        let server = guest.exec(&Program::new("distccd").args(&flags.split(' ').collect::<Vec<_>>()))?;
        wait_for("distccd to listen", || {
            home.run(&["bash", "-c", &format!(": </dev/tcp/{address}/3632")]).is_ok()
        });
        servers.push(server);
    }
    Ok(servers)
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

/// Runs a compiler, and appends its source file and its CPU seconds at home to the file `times`.
const TIMED: &str = r#"TIMEFORMAT="${!#} %3U %3S"
{ time "$@" 2>&1; } 2>>times
"#;
