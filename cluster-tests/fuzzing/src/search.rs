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
use crate::mutate::{Material, mutate};
use crate::pool::{Entry, Pool};
use crate::random::Random;
use crate::watch::Watch;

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
pub struct Ran {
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
    pub allocated: u64,
}

/// An input that made the target fail.
#[derive(Clone, Debug)]
pub struct Finding {
    /// How the target failed.
    pub flaw: Flaw,
    /// The failing input.
    pub input: Vec<u8>,
    /// Number of inputs run, including this one.
    pub inputs: u64,
}

/// The kinds of failure that the fuzzer detects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// The target panicked, with this message.
    Panic(String),
    /// The input took this much CPU time, even when retried.
    Slow(Duration),
    /// The input's peak allocation, in bytes, exceeded the limit.
    Allocated(u64),
    /// The target rejected this corpus file, which is marked as valid.
    Refused(PathBuf),
    /// The input could not be written to the trace file.
    Trace(io::ErrorKind),
}

impl fmt::Display for Flaw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Flaw::Panic(message) => write!(f, "the target panicked: {message}"),
            Flaw::Slow(time) => write!(f, "one input took {time:?}"),
            Flaw::Allocated(bytes) => write!(f, "one input had a peak allocation of {bytes} bytes"),
            Flaw::Refused(path) => write!(f, "{} is marked as valid, but the target rejected it", path.display()),
            Flaw::Trace(error) => write!(f, "cannot write the input to the trace file: {error}"),
        }
    }
}

/// Runs the corpus, then mutations of it.
pub(crate) fn search(
    corpus: &[Entry],
    (words, length_max): (&[&[u8]], usize),
    budget: &Budget,
    watch: &Watch,
    target: &mut dyn FnMut(&[u8]) -> Outcome,
) -> Result<Ran, Finding> {
    let began = processor_time();
    let mut random = Random::new(budget.seed);
    let mut pool = Pool::default();
    let mut trial = Trial { budget, watch, target, ran: Ran::default() };
    for entry in corpus {
        let heard = trial.run(&entry.input)?;
        if entry.must_be_accepted() && !heard.outcome.accepted {
            return Err(trial.finding(Flaw::Refused(entry.path.clone()), &entry.input));
        }
        pool.keep(entry.input.clone());
        pool.offer(&entry.input, heard.signature(), &mut random);
    }
    let mut input = Vec::new();
    while trial.ran.inputs < budget.inputs && processor_time() - began < budget.time {
        input.clear();
        input.extend_from_slice(pool.pick(&mut random));
        let material = Material { other: pool.pick(&mut random), words, length_max };
        mutate(&mut input, &material, &mut random);
        let heard = trial.run(&input)?;
        pool.offer(&input, heard.signature(), &mut random);
    }
    Ok(Ran { time: processor_time() - began, outcomes: pool.outcomes(), ..trial.ran })
}

/// The outcome and allocation counts of one input.
struct Heard {
    outcome: Outcome,
    allocations: u64,
    allocated_total: u64,
}

impl Heard {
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

struct Trial<'a> {
    budget: &'a Budget,
    watch: &'a Watch,
    target: &'a mut dyn FnMut(&[u8]) -> Outcome,
    ran: Ran,
}

impl Trial<'_> {
    fn run(&mut self, input: &[u8]) -> Result<Heard, Finding> {
        self.ran.inputs += 1;
        if let Some(trace) = &self.budget.trace
            && let Err(error) = fs::write(trace, input)
        {
            return Err(self.finding(Flaw::Trace(error.kind()), input));
        }
        let (heard, mut time) = self.once(input)?;
        // Interrupts can make any input slow once, so retry before reporting it.
        for _ in 0..RETRIES {
            if time > self.budget.input_time_max {
                time = time.min(self.once(input)?.1);
            }
        }
        self.ran.slowest = self.ran.slowest.max(time);
        self.ran.accepted += u64::from(heard.outcome.accepted);
        if time > self.budget.input_time_max { Err(self.finding(Flaw::Slow(time), input)) } else { Ok(heard) }
    }

    fn once(&mut self, input: &[u8]) -> Result<(Heard, Duration), Finding> {
        let mut outcome = Err("the target did not run".to_owned());
        let target = &mut self.target;
        self.watch.begin(input);
        let began = processor_time();
        let memory = allocation_counter::measure(|| {
            // A panic ends the run, so any inconsistent state that it leaves is never observed.
            outcome = catch_unwind(AssertUnwindSafe(|| target(input))).map_err(|panic| message(&*panic));
        });
        let time = processor_time() - began;
        self.watch.end();
        self.ran.allocated = self.ran.allocated.max(memory.bytes_max);
        let outcome = outcome.map_err(|message| self.finding(Flaw::Panic(message), input))?;
        if memory.bytes_max > self.budget.allocated_max {
            return Err(self.finding(Flaw::Allocated(memory.bytes_max), input));
        }
        let heard = Heard { outcome, allocations: memory.count_total, allocated_total: memory.bytes_total };
        Ok((heard, time))
    }

    fn finding(&self, flaw: Flaw, input: &[u8]) -> Finding {
        Finding { flaw, input: input.to_vec(), inputs: self.ran.inputs }
    }
}

impl Default for Ran {
    fn default() -> Ran {
        Ran {
            inputs: 0,
            time: Duration::ZERO,
            accepted: 0,
            outcomes: 0,
            slowest: Duration::ZERO,
            allocated: 0,
        }
    }
}

/// Returns the CPU time of the calling thread.
fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "(no panic message)".to_owned())
}

/// Number of retries for an input that seems slow.
const RETRIES: u32 = 2;
