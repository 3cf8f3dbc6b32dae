//! Runs: a process started by `homing run` or for a job, together with all its descendants.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use cluster::queue::TaskId;
use ipc_home::confinement::ConfinementPolicy;
use machine::config::{self, ConfigError};
use machine::mark::RunMark;
use machine::runs::{LossPolicy, RUN_NESTING_MAX, run_file};
use serde::{Deserialize, Serialize};

/// The runs of this node. Each is saved in a file in the run directory, so that it survives a restart of the agent.
#[derive(Debug)]
pub(crate) struct Runs {
    dir: PathBuf,
    runs: BTreeMap<RunMark, Run>,
}

/// The settings that apply to all processes of a run. Wardens [read](machine::runs) some of them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Run {
    pub(crate) uid: u32,
    /// Start time of the run, in clock ticks. Children that were started earlier do not belong to it.
    pub(crate) since_ticks: u64,
    /// Whether only the first process is managed, not its descendants.
    pub(crate) is_alone: bool,
    pub(crate) is_pinned: bool,
    /// The enclosing run, if this one was started by a process of another run.
    pub(crate) outer: Option<RunMark>,
    pub(crate) attempt: Option<Attempt>,
    pub(crate) on_loss: LossPolicy,
    /// Profile name and directory, if the run is confined.
    confinement: Option<(String, Vec<u8>)>,
    /// CPU time that the run's processes have used at guests.
    #[serde(skip)]
    pub(crate) away_cpu_ms: u64,
    #[serde(skip)]
    empty_since: Option<Instant>,
}

/// The attempt of a job's task that a run executes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub(crate) task: TaskId,
    pub(crate) number: u32,
    /// The task's ID as shown to users, such as `71_3`.
    pub(crate) label: String,
    /// PID and start time of the process that supervises the attempt and adopts its orphans.
    pub(crate) subreaper: Option<(u32, u64)>,
    /// CPU time of the earlier attempts that this process has supervised, in clock ticks.
    #[serde(default)]
    pub(crate) earlier_reaped_ticks: u64,
    /// Whether the task's program has exited, so that the run consists only of the processes that it has left running.
    pub(crate) is_over: bool,
    /// The devices of its home that the task holds, such as `2 GPUs`.
    #[serde(default)]
    pub(crate) devices: Option<String>,
}

impl Run {
    pub(crate) fn new(uid: u32, since_ticks: u64) -> Run {
        Run { uid, since_ticks, ..Run::default() }
    }

    pub(crate) fn confine(&mut self, policy: &ConfinementPolicy) {
        self.confinement =
            Some((policy.profile.name().into(), policy.start_dir.as_os_str().as_bytes().into()));
    }
}

impl Runs {
    /// Reads the runs that an earlier agent left.
    ///
    /// # Errors
    /// If the directory cannot be created, or a file in it is unusable.
    pub(crate) fn load(dir: PathBuf) -> Result<Runs, ConfigError> {
        let entries = fs::create_dir_all(&dir).and_then(|()| fs::read_dir(&dir));
        let entries = entries.map_err(|source| ConfigError::Read { path: dir.clone(), source })?;
        let paths = entries.flatten().map(|entry| entry.path());
        let files = paths.filter(|path| path.extension().is_some_and(|extension| extension == "json"));
        let runs = files.filter_map(|file| config::read_json::<(RunMark, Run)>(&file).transpose());
        Ok(Runs { runs: runs.collect::<Result<_, _>>()?, dir })
    }

    /// Returns whether a user may start another run.
    pub(crate) fn has_capacity_for(&self, uid: u32) -> bool {
        self.runs.values().filter(|run| run.uid == uid && run.attempt.is_none()).count() < RUNS_PER_USER_MAX
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    pub(crate) fn get(&self, mark: RunMark) -> Option<&Run> {
        self.runs.get(&mark)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (RunMark, &Run)> {
        self.runs.iter().map(|(mark, run)| (*mark, run))
    }

    /// Returns the run with this mark, inserting `new` if there is none. Nothing is saved until it is
    /// [updated](Runs::update).
    pub(crate) fn get_or_insert(&mut self, mark: RunMark, new: Run) -> &mut Run {
        self.runs.entry(mark).or_insert(new)
    }

    /// Changes a run and saves it immediately.
    pub(crate) fn update(&mut self, mark: RunMark, change: impl FnOnce(&mut Run)) {
        if let Some(run) = self.runs.get_mut(&mark) {
            change(run);
            if let Err(error) = config::write_json(&run_file(&self.dir, mark), &(mark, run)) {
                tracing::warn!("cannot save a run's settings, so an agent restart will lose them: {error}");
            }
        }
    }

    /// Iterates over a run and the runs of the same user that enclose it, innermost first.
    pub(crate) fn enclosing_runs(&self, mark: RunMark) -> impl Iterator<Item = (RunMark, &Run)> {
        let first = self.get(mark).map(|run| (mark, run));
        let outer = |(_, inner): &(RunMark, &Run)| {
            let run = self.get(inner.outer?).filter(|outer| outer.uid == inner.uid)?;
            Some((inner.outer?, run))
        };
        std::iter::successors(first, outer).take(RUN_NESTING_MAX)
    }

    /// Returns the mark and the attempt of the job's run that is or encloses the run `mark`, if there is one.
    pub(crate) fn attempt(&self, mark: RunMark) -> Option<(RunMark, &Attempt)> {
        self.enclosing_runs(mark).find_map(|(mark, run)| Some((mark, run.attempt.as_ref()?)))
    }

    pub(crate) fn is_pinned(&self, mark: RunMark) -> bool {
        self.enclosing_runs(mark).any(|(_, run)| run.is_pinned)
    }

    /// Excludes a run from load balancing, or includes it again together with the runs that enclose it.
    pub(crate) fn pin(&mut self, mark: RunMark, is_pinned: bool) {
        let marks =
            self.enclosing_runs(mark).take(if is_pinned { 1 } else { RUN_NESTING_MAX }).map(|(mark, _)| mark);
        for mark in marks.collect::<Vec<_>>() {
            self.update(mark, |run| run.is_pinned = is_pinned);
        }
    }

    pub(crate) fn confinement_policy(&self, mark: RunMark) -> Option<ConfinementPolicy> {
        let (profile, directory) = self.enclosing_runs(mark).find_map(|(_, run)| run.confinement.as_ref())?;
        let start_dir = OsStr::from_bytes(directory).into();
        Some(ConfinementPolicy { profile: profile.parse().ok()?, start_dir })
    }

    /// Adds CPU time that was used at a guest to the job that a run belongs to.
    pub(crate) fn add_away_cpu(&mut self, mark: RunMark, cpu_ms: u64) {
        let job = self.attempt(mark).map(|(job, _)| job);
        if let Some(run) = job.and_then(|job| self.runs.get_mut(&job)) {
            run.away_cpu_ms = run.away_cpu_ms.saturating_add(cpu_ms);
        }
    }

    /// Forgets the runs that have had no process for a while.
    pub(crate) fn remove_empty(&mut self, in_use: impl Iterator<Item = RunMark>, now: Instant) {
        let alive: HashSet<RunMark> =
            in_use.flat_map(|mark| self.enclosing_runs(mark)).map(|(mark, _)| mark).collect();
        let ended = self.runs.extract_if(.., |mark, run| {
            run.empty_since = (!alive.contains(mark)).then(|| run.empty_since.unwrap_or(now));
            // A job's limits also apply to its unmanaged processes, which keep its supervising process alive.
            let subreaper = run.attempt.as_ref().and_then(|attempt| attempt.subreaper);
            run.empty_since.is_some_and(|since| now.duration_since(since) >= EMPTY_RUN_TTL)
                && !subreaper.is_some_and(|(pid, start_ticks)| machine::procfs::is_alive(pid, start_ticks))
        });
        for (mark, _) in ended {
            // The run of a job may never have had a file.
            let _ = fs::remove_file(run_file(&self.dir, mark));
        }
    }
}

/// Maximum number of runs per user, not counting jobs. Twice the limit on processes leaves space for runs that have
/// just ended.
const RUNS_PER_USER_MAX: usize = 2 * super::managed::PROCESSES_PER_USER_MAX;

/// How long a run without processes is remembered. A scan of `/proc` can miss a daemon that is forking at that moment,
/// so a few more scans are allowed.
const EMPTY_RUN_TTL: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use ipc_home::confinement::Profile;

    use super::*;

    #[test]
    fn inner_run_inherits_pin_and_confinement_from_same_user() {
        let dir = tempfile::tempdir().unwrap();
        let mut runs = Runs::load(dir.path().join("runs")).unwrap();
        let [outer, inner, foreign] = [1, 2, 3].map(|pid| RunMark::new(pid, 7));
        let policy =
            ConfinementPolicy { profile: Profile::Files, start_dir: OsStr::from_bytes(b"/tmp/\xff").into() };
        runs.get_or_insert(outer, Run::new(1000, 0)).confine(&policy);
        runs.get_or_insert(inner, Run::new(1000, 0)).outer = Some(outer);
        runs.get_or_insert(foreign, Run::new(1001, 0)).outer = Some(outer);
        [inner, foreign].into_iter().for_each(|mark| runs.update(mark, |_| {}));
        runs.pin(outer, true);
        let mut runs = Runs::load(dir.path().join("runs")).unwrap();
        assert_eq!((runs.is_pinned(inner), runs.confinement_policy(inner)), (true, Some(policy)));
        assert_eq!((runs.is_pinned(foreign), runs.confinement_policy(foreign)), (false, None));
        runs.pin(foreign, false);
        assert!(runs.is_pinned(outer));
        let now = Instant::now();
        runs.remove_empty([inner].into_iter(), now);
        assert!(runs.get(foreign).is_some());
        runs.remove_empty([inner].into_iter(), now + EMPTY_RUN_TTL);
        assert_eq!(runs.iter().map(|(mark, _)| mark).collect::<Vec<_>>(), [outer, inner]);
        assert_eq!(fs::read_dir(dir.path().join("runs")).unwrap().count(), 2);
    }
}
