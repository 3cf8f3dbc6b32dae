//! `homing dev --demo` without a terminal.

use crate::support::{Ground, eventually};

/// The workers spread to all nodes automatically and make progress there. Ctrl-C ends the demo, which prints their
/// output.
pub(crate) fn workers_spread() {
    let ground = Ground::new();
    let mut dev = ground.ready_dev(&["--nodes", "3", "--demo", "--for", "10m"]);
    let interface = ground.interface();
    let has_gone_on = || results_on_all_nodes(&dev.said()).windows(2).any(|pair| pair[0] < pair[1]);
    assert!(eventually(has_gone_on), "{}", dev.said());
    dev.interrupt();
    assert_eq!(dev.finish(), 0, "{}", dev.said());
    let output = dev.said();
    let moves: Vec<&str> = output.lines().filter(|line| line.contains(": moved ")).collect();
    assert!(moves.len() >= 2 && moves.iter().all(|line| line.contains("by itself")), "{output}");
    assert_ends_with_correct_totals(&output);
    ground.assert_nothing_left(&interface);
}

pub(crate) fn ends_at_its_time_limit() {
    let ground = Ground::new();
    let mut dev = ground.dev(&["--nodes", "2", "--demo", "--for", "1s"]);
    assert_eq!(dev.finish(), 0, "{}", dev.said());
    assert_ends_with_correct_totals(&dev.said());
    assert!(eventually(|| ground.left().is_empty()), "leftovers: {:#?}", ground.left());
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
    let below = number_after(lines.next().unwrap(), " primes below ").unwrap_or_else(|| panic!("{output}"));
    let totals: Vec<&str> = lines.take_while(|line| line.starts_with("worker ")).collect();
    assert_eq!(totals.len(), workers, "{output}");
    let found: usize = totals.iter().map(|line| number_after(line, ": ").unwrap()).sum();
    assert!(found > 0, "{output}");
    assert_eq!(found, count_primes(below), "{output}");
}

fn number_after(text: &str, prefix: &str) -> Option<usize> {
    text.split_once(prefix)?.1.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

fn count_primes(below: usize) -> usize {
    let mut is_composite = vec![false; below];
    for factor in 2..=below.isqrt() {
        (factor * factor..below).step_by(factor).for_each(|multiple| is_composite[multiple] = true);
    }
    is_composite.iter().skip(2).filter(|&&is_composite| !is_composite).count()
}
