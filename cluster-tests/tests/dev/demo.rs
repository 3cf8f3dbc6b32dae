//! `homing dev --demo` without a terminal.

use crate::dev::support::{DevEnv, eventually};

/// The workers spread to all nodes automatically and make progress there, and outlive one of them. Ctrl-C ends the
/// demo, which prints their output.
pub(crate) fn workers_spread() {
    let dev_env = DevEnv::new();
    let mut dev = dev_env.start_dev_and_wait(&["--nodes", "3", "--demo", "--for", "10m"]);
    let interface = dev_env.interface();
    let has_progressed = || results_on_all_nodes(&dev.output()).windows(2).any(|pair| pair[0] < pair[1]);
    assert!(eventually(has_progressed), "{}", dev.output());
    for text in ["cutting the power of n3", "recovery from the loss of n3"] {
        assert!(eventually(|| dev.output().contains(text)), "{}", dev.output());
    }
    dev.interrupt();
    assert_eq!(dev.finish(), 0, "{}", dev.output());
    let output = dev.output();
    let moves: Vec<&str> = output.lines().filter(|line| line.contains(": moved ")).collect();
    assert!(
        moves.len() >= 2 && moves.iter().all(|line| line.contains(", because ") && line.len() < 120),
        "{output}"
    );
    assert!(output.trim_end().ends_with(" and a power cut at n3"), "{output}");
    assert_ends_with_correct_totals(&output);
    dev_env.assert_nothing_left(&interface);
}

pub(crate) fn ends_at_its_time_limit() {
    let dev_env = DevEnv::new();
    let mut dev = dev_env.start_dev(&["--nodes", "2", "--demo", "--for", "1s"]);
    assert_eq!(dev.finish(), 0, "{}", dev.output());
    assert_ends_with_correct_totals(&dev.output());
    assert!(eventually(|| dev_env.leftovers().is_empty()), "leftovers: {:#?}", dev_env.leftovers());
}

/// Returns the result count of each status line that shows workers at all three nodes.
fn results_on_all_nodes(output: &str) -> Vec<usize> {
    let is_spread = |line: &&str| ["n1", "n2", "n3"].iter().all(|node| line.contains(&format!(" at {node}")));
    let lines = output.lines().filter(|line| line.contains("  workers: ")).filter(is_spread);
    lines.filter_map(|line| number_after(line, "; ")).collect()
}

/// Asserts that the workers' totals precede the last line and add up to the number of primes below the bound in that
/// line.
fn assert_ends_with_correct_totals(output: &str) {
    let workers = number_after(output, "a shell script starts ").unwrap();
    let mut lines = output.lines().rev();
    let bound = number_after(lines.next().unwrap(), " primes below ").unwrap_or_else(|| panic!("{output}"));
    let totals: Vec<&str> = lines.take_while(|line| line.starts_with("worker ")).collect();
    assert_eq!(totals.len(), workers, "{output}");
    let found: usize = totals.iter().map(|line| number_after(line, ": ").unwrap()).sum();
    assert!(found > 0, "{output}");
    assert_eq!(found, count_primes(bound), "{output}");
}

fn number_after(text: &str, prefix: &str) -> Option<usize> {
    text.split_once(prefix)?.1.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

fn count_primes(bound: usize) -> usize {
    let mut is_composite = vec![false; bound];
    for factor in 2..=bound.isqrt() {
        (factor * factor..bound).step_by(factor).for_each(|multiple| is_composite[multiple] = true);
    }
    is_composite.iter().skip(2).filter(|&&is_composite| !is_composite).count()
}
