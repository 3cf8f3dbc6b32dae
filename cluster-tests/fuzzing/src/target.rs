//! A fuzz target: a decoder and its corpus on disk.

use std::env;
use std::fmt::Write;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use test_tier::by_tier;

use crate::Outcome;
use crate::libfuzzer::Search;
use crate::pool::{self, Entry};
use crate::search::{Budget, Finding, FuzzStats, checker, search};
use crate::watchdog::Watchdog;

/// The name, corpus and limits of a decoder to fuzz.
#[derive(Clone, Debug)]
pub struct Target {
    name: &'static str,
    corpus: PathBuf,
    length_max: usize,
    allocated_max: u64,
    dictionary: &'static [&'static [u8]],
    extreme_inputs: Vec<Vec<u8>>,
}

impl Target {
    /// Creates the target whose corpus is in `corpora/NAME`; see [`target!`](macro@crate::target).
    #[must_use]
    pub fn new(corpora: &str, name: &'static str) -> Target {
        Target {
            name,
            corpus: Path::new(corpora).join(name),
            length_max: LENGTH_MAX,
            allocated_max: ALLOCATED_MAX,
            dictionary: &[],
            extreme_inputs: Vec::new(),
        }
    }

    /// Marks a parser of a user's file or argument, together with the expansion of its result. An input can be as long
    /// as an argument, and may take 256 MiB.
    #[must_use]
    pub fn for_user_input(self) -> Target {
        Target { length_max: USER_INPUT_LENGTH_MAX, allocated_max: USER_INPUT_ALLOCATED_MAX, ..self }
    }

    /// Adds inputs that are too long for the corpus. Each runs once within the same limits, and is not mutated.
    #[must_use]
    pub fn extreme_inputs(self, inputs: impl IntoIterator<Item = String>) -> Target {
        Target { extreme_inputs: inputs.into_iter().map(String::into_bytes).collect(), ..self }
    }

    /// Sets the maximum input length in bytes. The default is 4 KiB.
    #[must_use]
    pub fn length_max(self, bytes: usize) -> Target {
        Target { length_max: bytes, ..self }
    }

    /// Sets the maximum peak allocation per input in bytes. The default is [`ALLOCATED_MAX`].
    #[must_use]
    pub fn allocated_max(self, bytes: u64) -> Target {
        Target { allocated_max: bytes, ..self }
    }

    /// Sets the dictionary: tokens of the input format that random mutation would rarely produce.
    #[must_use]
    pub fn dictionary(self, dictionary: &'static [&'static [u8]]) -> Target {
        Target { dictionary, ..self }
    }

    /// Supplies named valid inputs, which are written to the corpus if `HOMING_FUZZ_CORPUS=write` is set.
    ///
    /// # Panics
    /// If writing the corpus fails.
    #[must_use]
    pub fn valid_inputs<N: Into<String>>(self, inputs: impl FnOnce() -> Vec<(N, Vec<u8>)>) -> Target {
        if env::var("HOMING_FUZZ_CORPUS").is_ok_and(|mode| mode == "write") {
            let inputs: Vec<_> = inputs().into_iter().map(|(name, input)| (name.into(), input)).collect();
            pool::write(&self.corpus, &inputs).expect("cannot write the corpus");
        }
        self
    }

    /// Fuzzes `decoder` for the time set in the environment and prints statistics to standard output.
    ///
    /// # Panics
    /// If an input panics, takes too long or allocates too much, or if the corpus is missing.
    pub fn run(self, mut decoder: impl FnMut(&[u8]) -> Outcome) {
        let budget = self.budget();
        println!("{}: seed {}, fuzzing for {:?}", self.name, budget.seed, budget.time);
        limit_address_space();
        let stuck = self.clone();
        // A stuck thread cannot be interrupted, so abort the process.
        let watchdog = Watchdog::start(HANG_TIMEOUT, move |input| {
            eprintln!(
                "{}",
                stuck.report(&format!("one input did not finish within {HANG_TIMEOUT:?}"), input)
            );
            std::process::abort();
        });
        let result = if cfg!(fuzzing_libfuzzer) {
            self.run_libfuzzer(&budget, decoder)
        } else {
            self.search(&budget, &watchdog, &mut decoder).map(|stats| self.format_stats(&stats))
        };
        match result {
            Ok(statistics) => println!("{statistics}"),
            Err(finding) => {
                let problem = format!("{} (input {} of seed {})", finding.kind, finding.inputs, budget.seed);
                panic!("{}", self.report(&problem, &finding.input));
            }
        }
    }

    /// Fuzzes `decoder` within the given budget.
    ///
    /// # Errors
    /// Returns the first failing input.
    ///
    /// # Panics
    /// If the corpus is missing.
    pub fn run_with_budget(
        &self,
        budget: &Budget,
        mut decoder: impl FnMut(&[u8]) -> Outcome,
    ) -> Result<FuzzStats, Finding> {
        self.search(budget, &Watchdog::start(HANG_TIMEOUT, |_| {}), &mut decoder)
    }

    /// Lets libFuzzer search for the budget's time, and returns its statistics.
    ///
    /// # Errors
    /// Returns the first failing input.
    ///
    /// # Panics
    /// If the corpus is missing, or if libFuzzer cannot be started.
    pub fn run_libfuzzer(
        &self,
        budget: &Budget,
        mut decoder: impl FnMut(&[u8]) -> Outcome,
    ) -> Result<String, Finding> {
        // libFuzzer takes 0 seconds for no limit, and has its own check for hangs.
        let (seconds, watchdog) = (budget.time.as_secs().max(1), Watchdog::start(HANG_TIMEOUT, |_| {}));
        let Target { dictionary, length_max, .. } = *self;
        let search =
            Search { corpus: &self.read_corpus(), dictionary, length_max, seconds, seed: budget.seed };
        // Targets in different crates can have the same name.
        let binary = env::current_exe().unwrap_or_default();
        let test = findings_dir().join(binary.file_name().unwrap_or_default());
        let dir = test.join(std::thread::current().name().unwrap_or_default()).join(self.name);
        search.run(&dir, checker(budget, &watchdog, &mut decoder)).expect("cannot start libFuzzer")
    }

    fn read_corpus(&self) -> Vec<Entry> {
        let corpus = pool::read(&self.corpus).unwrap_or_default();
        assert!(!corpus.is_empty(), "no corpus in {}", self.corpus.display());
        corpus
    }

    fn search(
        &self,
        budget: &Budget,
        watchdog: &Watchdog,
        decoder: &mut dyn FnMut(&[u8]) -> Outcome,
    ) -> Result<FuzzStats, Finding> {
        let corpus = self.read_corpus();
        search((&corpus, &self.extreme_inputs), (self.dictionary, self.length_max), budget, watchdog, decoder)
    }

    /// Returns the budget of [`Target::run`].
    #[must_use]
    pub fn budget(&self) -> Budget {
        let number = |name: &str| env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
        let seconds = number("HOMING_FUZZ_S").or(by_tier(None, Some(FULL_RUN_S), Some(ENDURANCE_RUN_S)));
        let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs());
        // A gate must give the same result each time. An endurance run searches for new failures.
        let seed = number("HOMING_FUZZ_SEED").unwrap_or(by_tier(1, 1, unix_time));
        let trace =
            env::var_os("HOMING_FUZZ_TRACE").map(|_| findings_dir().join(format!("{}-trace", self.name)));
        if trace.is_some() {
            let _ = fs::create_dir_all(findings_dir());
        }
        Budget {
            seed,
            time: seconds.map_or(DEFAULT_RUN_TIME, Duration::from_secs),
            inputs: u64::MAX,
            input_time_max: INPUT_TIME_MAX,
            allocated_max: self.allocated_max,
            trace,
        }
    }

    fn format_stats(&self, stats: &FuzzStats) -> String {
        let FuzzStats { inputs, time, accepted, outcomes, slowest, peak_allocated } = stats;
        let seconds = time.as_secs_f64();
        let per_s = if seconds > 0.0 { *inputs as f64 / seconds } else { 0.0 };
        format!(
            "{}: {inputs} inputs in {seconds:.1} s ({per_s:.0}/s), {accepted} accepted, {outcomes} \
             distinct outcomes, slowest input {slowest:?}, peak allocation {peak_allocated} bytes",
            self.name
        )
    }

    /// Saves the input to a file and returns a report that explains how to reproduce the failure.
    fn report(&self, problem: &str, input: &[u8]) -> String {
        let mut hasher = DefaultHasher::new();
        input.hash(&mut hasher);
        let path = findings_dir().join(format!("{}-{:016x}", self.name, hasher.finish()));
        let written = fs::create_dir_all(findings_dir()).and_then(|()| fs::write(&path, input));
        let mut text = format!("{}: {problem}\n  input of {} bytes", self.name, input.len());
        let _ = match written {
            Ok(()) => write!(text, ": {}", path.display()),
            Err(error) => write!(text, ", which cannot be written to {}: {error}", path.display()),
        };
        if input.len() <= SHOWN_BYTES_MAX {
            let digits: String = input.iter().map(|byte| format!("{byte:02x}")).collect();
            let _ = write!(text, "\n  in hexadecimal: {digits}");
        }
        let _ = write!(
            text,
            "\n  to reproduce, copy it to {}: every run starts with the files in that directory",
            self.corpus.display()
        );
        text
    }
}

/// Returns the directory for failing inputs. It is in the build directory, so the files are temporary.
fn findings_dir() -> PathBuf {
    let binary = env::current_exe().unwrap_or_default();
    binary.parent().and_then(Path::parent).map_or_else(env::temp_dir, Path::to_owned).join("fuzz")
}

/// Limits the address space, so that a huge allocation aborts the process instead of exhausting the machine's memory.
fn limit_address_space() {
    let Rlimit { maximum, .. } = getrlimit(Resource::As);
    let limit = Rlimit {
        current: Some(maximum.map_or(ADDRESS_SPACE_MAX, |hard_limit| hard_limit.min(ADDRESS_SPACE_MAX))),
        maximum,
    };
    // If this fails, a stricter limit is already in place.
    let _ = setrlimit(Resource::As, limit);
}

/// Default maximum input length, in bytes.
const LENGTH_MAX: usize = 4096;

/// Default maximum peak allocation per input, in bytes: 16 MiB.
pub const ALLOCATED_MAX: u64 = 16 * 1024 * 1024;

/// Address space limit of the whole process, in bytes.
const ADDRESS_SPACE_MAX: u64 = 4 << 30;

/// Maximum CPU time for one input.
const INPUT_TIME_MAX: Duration = Duration::from_secs(1);

/// An input that runs this long is treated as a hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);

/// CPU time per target in a default run.
const DEFAULT_RUN_TIME: Duration = Duration::from_millis(200);

const USER_INPUT_ALLOCATED_MAX: u64 = 256 << 20;

/// The longest argument that Linux passes to a program.
const USER_INPUT_LENGTH_MAX: usize = 128 << 10;

/// CPU seconds per target in the higher tiers.
const FULL_RUN_S: u64 = 10;
const ENDURANCE_RUN_S: u64 = 600;

/// Inputs up to this length are also printed in hexadecimal.
const SHOWN_BYTES_MAX: usize = 256;
