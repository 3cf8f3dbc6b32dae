//! The fuzzing loop: runs inputs one at a time and checks each for panics, slowness and excessive allocation.

use std::any::Any;
use std::fmt;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::Outcome;
use crate::mutate::{MutationContext, mutate};
use crate::pool::{Entry, Pool};
use crate::random::Random;
use crate::watchdog::Watchdog;

/// Limits for a whole fuzzing run and for each input.
#[derive(Clone, Debug)]
pub struct Budget {
    /// Seed of the random number generator.
    pub seed: u64,
    /// Maximum CPU time. On a busy machine a run takes longer but does the same amount of work.
    pub time: Duration,
    /// Maximum number of inputs.
    pub inputs: u64,
    /// Maximum CPU time for one input.
    pub input_time_max: Duration,
    /// Maximum peak allocation for one input, in bytes.
    pub allocated_max: u64,
    /// File to which each input is written before it runs.
    pub trace: Option<PathBuf>,
}

/// Statistics of a fuzzing run that found no failure.
#[derive(Clone, Debug)]
pub struct FuzzStats {
    /// Number of inputs run, including those of the corpus.
    pub inputs: u64,
    /// CPU time used.
    pub time: Duration,
    /// Number of inputs that the target accepted.
    pub accepted: u64,
    /// Number of distinct outcomes.
    pub outcomes: usize,
    /// CPU time of the slowest input.
    pub slowest: Duration,
    /// Highest peak allocation of any input, in bytes.
    pub peak_allocated: u64,
}

/// An input that made the target fail.
#[derive(Clone, Debug)]
pub struct Finding {
    /// How the target failed.
    pub kind: FailureKind,
    /// The failing input.
    pub input: Vec<u8>,
    /// Number of inputs run, including this one.
    pub inputs: u64,
}

/// The kinds of failure that the fuzzer detects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The target panicked, with this message.
    Panic(String),
    /// The input took this much CPU time, even when retried.
    Slow(Duration),
    /// The input's peak allocation, in bytes, exceeded the limit.
    Allocated(u64),
    /// The target rejected this corpus file, which is marked as valid.
    Rejected(PathBuf),
    /// The input could not be written to the trace file.
    Trace(io::ErrorKind),
    /// libFuzzer's process failed, with this end of its output.
    Crashed(String),
}

impl fmt::Display for FailureKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FailureKind::Panic(message) => write!(f, "the target panicked: {message}"),
            FailureKind::Slow(time) => write!(f, "one input took {time:?}"),
            FailureKind::Allocated(bytes) => write!(f, "one input had a peak allocation of {bytes} bytes"),
            FailureKind::Rejected(path) => {
                write!(f, "{} is marked as valid, but the target rejected it", path.display())
            }
            FailureKind::Trace(error) => write!(f, "cannot write the input to the trace file: {error}"),
            FailureKind::Crashed(output) => write!(f, "libFuzzer failed:\n{output}"),
        }
    }
}

/// Runs the extreme inputs, the corpus, and then mutations of the corpus.
pub(crate) fn search(
    (corpus, extreme_inputs): (&[Entry], &[Vec<u8>]),
    (dictionary, length_max): (&[&[u8]], usize),
    budget: &Budget,
    watchdog: &Watchdog,
    target: &mut dyn FnMut(&[u8]) -> Outcome,
) -> Result<FuzzStats, Finding> {
    let mut random = Random::new(budget.seed);
    let mut pool = Pool::default();
    let mut runner = Runner { budget, watchdog, target, stats: FuzzStats::default() };
    extreme_inputs.iter().try_for_each(|input| runner.run(input).map(drop))?;
    let started = thread_cpu_time();
    for entry in corpus {
        let observation = runner.run(&entry.input)?;
        if entry.must_be_accepted() && !observation.outcome.accepted {
            return Err(runner.finding(FailureKind::Rejected(entry.path.clone()), &entry.input));
        }
        pool.add_corpus_input(entry.input.clone());
        pool.add_if_new(&entry.input, observation.signature(), &mut random);
    }
    let mut input = Vec::new();
    while runner.stats.inputs < budget.inputs && thread_cpu_time() - started < budget.time {
        input.clear();
        input.extend_from_slice(pool.pick(&mut random));
        let material = MutationContext { other: pool.pick(&mut random), dictionary, length_max };
        mutate(&mut input, &material, &mut random);
        let observation = runner.run(&input)?;
        pool.add_if_new(&input, observation.signature(), &mut random);
    }
    Ok(FuzzStats { time: thread_cpu_time() - started, outcomes: pool.outcomes(), ..runner.stats })
}

/// Returns a function that runs one input within the limits, for another search than [`search`].
pub(crate) fn checker<'a>(
    budget: &'a Budget,
    watchdog: &'a Watchdog,
    target: &'a mut dyn FnMut(&[u8]) -> Outcome,
) -> impl FnMut(&[u8]) -> Result<(), Finding> {
    let mut runner = Runner { budget, watchdog, target, stats: FuzzStats::default() };
    move |input| runner.run(input).map(drop)
}

/// The outcome and allocation counts of one input.
struct Observation {
    outcome: Outcome,
    allocations: u64,
    allocated_total: u64,
}

impl Observation {
    /// Returns a hash that groups similar inputs. The allocation count approximates how far the decoder got.
    fn signature(&self) -> u64 {
        let order = |number: u64| number.checked_ilog2().map_or(0, |order| order + 1);
        let allocations =
            if self.allocations < 32 { self.allocations } else { 32 + u64::from(order(self.allocations)) };
        let mut hasher = DefaultHasher::new();
        (self.outcome.class, self.outcome.accepted, allocations, order(self.allocated_total))
            .hash(&mut hasher);
        hasher.finish()
    }
}

struct Runner<'a> {
    budget: &'a Budget,
    watchdog: &'a Watchdog,
    target: &'a mut dyn FnMut(&[u8]) -> Outcome,
    stats: FuzzStats,
}

impl Runner<'_> {
    fn run(&mut self, input: &[u8]) -> Result<Observation, Finding> {
        self.stats.inputs += 1;
        if let Some(trace) = &self.budget.trace
            && let Err(error) = fs::write(trace, input)
        {
            return Err(self.finding(FailureKind::Trace(error.kind()), input));
        }
        let (observation, mut time) = self.run_once(input)?;
        // Interrupts can make any input slow once, so retry before reporting it.
        for _ in 0..RETRIES {
            if time > self.budget.input_time_max {
                time = time.min(self.run_once(input)?.1);
            }
        }
        self.stats.slowest = self.stats.slowest.max(time);
        self.stats.accepted += u64::from(observation.outcome.accepted);
        if time > self.budget.input_time_max {
            Err(self.finding(FailureKind::Slow(time), input))
        } else {
            Ok(observation)
        }
    }

    fn run_once(&mut self, input: &[u8]) -> Result<(Observation, Duration), Finding> {
        let mut outcome = Err("the target did not run".to_owned());
        let target = &mut self.target;
        self.watchdog.input_started(input);
        let started = thread_cpu_time();
        let memory = allocation_counter::measure(|| {
            // A panic ends the run, so any inconsistent state that it leaves is never observed.
            outcome =
                catch_unwind(AssertUnwindSafe(|| target(input))).map_err(|panic| panic_message(&*panic));
        });
        let time = thread_cpu_time() - started;
        self.watchdog.input_finished();
        self.stats.peak_allocated = self.stats.peak_allocated.max(memory.bytes_max);
        let outcome = outcome.map_err(|message| self.finding(FailureKind::Panic(message), input))?;
        if memory.bytes_max > self.budget.allocated_max {
            return Err(self.finding(FailureKind::Allocated(memory.bytes_max), input));
        }
        let observation =
            Observation { outcome, allocations: memory.count_total, allocated_total: memory.bytes_total };
        Ok((observation, time))
    }

    fn finding(&self, kind: FailureKind, input: &[u8]) -> Finding {
        Finding { kind, input: input.to_vec(), inputs: self.stats.inputs }
    }
}

impl Default for FuzzStats {
    fn default() -> FuzzStats {
        FuzzStats {
            inputs: 0,
            time: Duration::ZERO,
            accepted: 0,
            outcomes: 0,
            slowest: Duration::ZERO,
            peak_allocated: 0,
        }
    }
}

/// Returns the CPU time of the calling thread.
fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "(no panic message)".to_owned())
}

/// Number of retries for an input that seems slow.
const RETRIES: u32 = 2;
