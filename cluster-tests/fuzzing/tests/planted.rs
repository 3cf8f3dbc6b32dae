//! Tests that the fuzzer finds planted bugs, each reachable only by a well-formed input.

use std::hint::black_box;
use std::process::Command;
use std::time::Duration;

use fuzzing::{Budget, FailureKind, Finding, FuzzStats, Outcome, target};
use rustix::time::{ClockId, Timespec, clock_gettime};

/// Spins for `time` of CPU time, however loaded the machine is.
fn spin(time: Duration) {
    let now = || clock_gettime(ClockId::ThreadCPUTime);
    let (started, time) = (now(), Timespec::try_from(time).expect("duration should fit in a timespec"));
    while now() - started < time {}
}

fn budget(seed: u64) -> Budget {
    Budget {
        seed,
        time: Duration::from_secs(60),
        inputs: 2_000_000,
        input_time_max: Duration::from_millis(500),
        allocated_max: 1 << 20,
        trace: None,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Plain,
    Slow,
    Allocating,
    Overflowing,
}

/// Parses a format like homing's messages: a variant tag, a length, that many bytes, and a number.
fn parse(input: &[u8]) -> Result<(Kind, &[u8], u32), &'static str> {
    let (variant, rest) = input.split_first().ok_or("empty input")?;
    let kinds = [Kind::Plain, Kind::Slow, Kind::Allocating, Kind::Overflowing];
    let kind = *kinds.get(usize::from(*variant)).ok_or("no such variant")?;
    let (length, rest) = rest.split_first_chunk().ok_or("no length")?;
    let (name, rest) = rest.split_at_checked(u16::from_le_bytes(*length).into()).ok_or("truncated")?;
    let number = rest.try_into().map(u32::from_le_bytes).map_err(|_| "no number")?;
    Ok((kind, name, number))
}

/// Fuzzes `decoder` with five seeds and returns the finding of each.
fn fuzz_with_seeds(decoder: impl Fn(&[u8]) -> Outcome) -> Vec<Finding> {
    let search = |seed| target!("planted").run_with_budget(&budget(seed), &decoder);
    (1..=5).map(|seed| search(seed).expect_err("the fuzzer should find the planted bug")).collect()
}

#[test]
fn finds_a_panic_that_needs_a_specific_variant_and_number() {
    let findings = fuzz_with_seeds(|input| {
        let parsed = parse(input);
        if let Ok((Kind::Overflowing, name, number)) = parsed {
            let length = u32::try_from(name.len()).unwrap_or(u32::MAX);
            let end = number.checked_add(length).expect("a planted overflow");
            return Outcome::accepted(&end);
        }
        Outcome::from_result(&parsed)
    });
    for finding in findings {
        assert_eq!(finding.kind, FailureKind::Panic("a planted overflow".into()));
        assert_eq!(parse(&finding.input).unwrap().0, Kind::Overflowing);
        println!("found after {} inputs", finding.inputs);
        assert!(finding.inputs < 500_000, "{}", finding.inputs);
    }
}

#[test]
fn finds_an_allocation_sized_by_the_input() {
    let findings = fuzz_with_seeds(|input| {
        let parsed = parse(input);
        if let Ok((Kind::Allocating, _, number)) = parsed {
            let buffer = Vec::<u8>::with_capacity(number.min(64 << 20) as usize);
            return Outcome::accepted(&buffer.capacity().min(1));
        }
        Outcome::from_result(&parsed)
    });
    for finding in findings {
        assert!(
            matches!(finding.kind, FailureKind::Allocated(bytes) if bytes > 1 << 20),
            "{:?}",
            finding.kind
        );
        println!("found after {} inputs", finding.inputs);
        assert!(finding.inputs < 500_000, "{}", finding.inputs);
    }
}

#[test]
fn an_input_that_takes_too_long_is_found() {
    let search = target!("planted").run_with_budget(&budget(1), |input| {
        if parse(input).is_ok_and(|(kind, ..)| kind == Kind::Slow) {
            spin(Duration::from_millis(600));
        }
        Outcome::from_result(&parse(input))
    });
    let finding = search.expect_err("the fuzzer should find the slow input");
    assert!(
        matches!(finding.kind, FailureKind::Slow(time) if time > Duration::from_millis(500)),
        "{:?}",
        finding.kind
    );
    assert_eq!(parse(&finding.input).unwrap().0, Kind::Slow);
}

#[test]
fn a_users_input_fails_on_a_panic_on_one_second_and_on_256_mib() {
    let target = target!("planted").for_user_input().extreme_inputs(["extreme".to_owned()]);
    let budget = Budget { inputs: 0, ..target.budget() };
    let failure = |work: fn()| {
        let decoder = |input: &[u8]| Outcome::accepted(&(input == b"extreme").then(work));
        target.run_with_budget(&budget, decoder).err().map(|finding| finding.kind)
    };
    assert_eq!(budget.input_time_max, Duration::from_secs(1));
    assert_eq!(failure(|| panic!("planted")), Some(FailureKind::Panic("planted".into())));
    assert_eq!(failure(|| drop(black_box(Vec::<u8>::with_capacity(256 << 20)))), None);
    let too_much = failure(|| drop(black_box(Vec::<u8>::with_capacity((256 << 20) + 1))));
    assert_eq!(too_much, Some(FailureKind::Allocated((256 << 20) + 1)));
}

#[test]
fn reports_a_valid_corpus_file_that_is_rejected() {
    let reject_all = |_: &[u8]| Outcome::refused(&"everything");
    let finding = target!("planted")
        .run_with_budget(&budget(1), reject_all)
        .expect_err("the fuzzer should report the rejected corpus file");
    assert!(matches!(finding.kind, FailureKind::Rejected(_)));
}

#[test]
fn a_correct_decoder_passes_and_runs_are_reproducible_by_seed() {
    let run_with_seed = |seed| -> FuzzStats {
        let budget = Budget { inputs: 20_000, ..budget(seed) };
        target!("planted")
            .run_with_budget(&budget, |input| Outcome::from_result(&parse(input)))
            .expect("the fuzzer should find no failure")
    };
    let (first, second, other) = (run_with_seed(1), run_with_seed(1), run_with_seed(2));
    assert_eq!(first.inputs, 20_000);
    assert_eq!((first.accepted, first.peak_allocated), (second.accepted, second.peak_allocated));
    assert_ne!(first.accepted, other.accepted);
    assert!(first.accepted > 100 && first.outcomes >= 5, "{first:?}");
}

fn allocates_more_than_the_machine_has() {
    target!("planted").run(|input| {
        let parsed = parse(input);
        if let Ok((Kind::Allocating, ..)) = parsed {
            return Outcome::accepted(&Vec::<u8>::with_capacity(1 << 40).capacity());
        }
        Outcome::from_result(&parsed)
    });
}

#[test]
fn a_huge_allocation_aborts_and_leaves_its_input_in_the_trace_file() {
    // The test runs itself in a child process, which aborts.
    if std::env::var_os("HOMING_FUZZ_TRACE").is_some() {
        return allocates_more_than_the_machine_has();
    }
    let test_binary = std::env::current_exe().unwrap();
    let mut command = Command::new(&test_binary);
    command.args([
        "--exact",
        "a_huge_allocation_aborts_and_leaves_its_input_in_the_trace_file",
        "--nocapture",
    ]);
    let output = command.env("HOMING_FUZZ_S", "20").env("HOMING_FUZZ_TRACE", "1").output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && stderr.contains("memory allocation of 1099511627776 bytes"),
        "{stderr}"
    );
    let trace = test_binary.ancestors().nth(2).unwrap().join("fuzz/planted-trace");
    assert_eq!(parse(&std::fs::read(trace).unwrap()).unwrap().0, Kind::Allocating);
}

#[cfg(fuzzing_libfuzzer)]
mod with_libfuzzer {
    use super::*;

    /// Checks that each of five seeds finds an input of this kind, for which `bug` fails with `message`.
    fn assert_found(kind: Kind, message: &str, bug: fn(&[u8], u32)) {
        let decoder = |input: &[u8]| {
            let parsed = parse(input);
            parsed.iter().filter(|fields| fields.0 == kind).for_each(|(_, name, number)| bug(name, *number));
            Outcome::accepted(&parsed.is_ok())
        };
        for seed in 1..=5 {
            let budget = Budget { time: Duration::from_secs(300), ..budget(seed) };
            let finding = target!("planted").run_libfuzzer(&budget, decoder).unwrap_err();
            assert!(finding.kind.to_string().contains(message), "{}", finding.kind);
            assert_eq!(parse(&finding.input).unwrap().0, kind);
        }
    }

    #[test]
    fn finds_an_overflow() {
        assert_found(Kind::Overflowing, "a planted overflow", |name, number| {
            number.checked_add(name.len().try_into().unwrap()).expect("a planted overflow");
        });
    }

    #[test]
    fn finds_an_allocation_sized_by_the_input() {
        assert_found(Kind::Allocating, "peak allocation", |_, number| {
            black_box(Vec::<u8>::with_capacity(number.min(64 << 20) as usize));
        });
    }

    #[test]
    fn keeps_the_input_whose_allocation_aborts_the_process() {
        assert_found(Kind::Allocating, "memory allocation of 1099511627776 bytes", |_, _| {
            black_box(Vec::<u8>::with_capacity(1 << 40));
        });
    }

    #[test]
    fn a_correct_decoder_passes() {
        let budget = Budget { time: Duration::from_secs(1), ..budget(1) };
        let statistics =
            target!("planted").run_libfuzzer(&budget, |input| Outcome::from_result(&parse(input)));
        assert!(statistics.unwrap().contains("DONE"));
    }
}
