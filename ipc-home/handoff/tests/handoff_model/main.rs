//! Model check of the migration handoff protocol.
//!
//! The state machines are the ones that the wardens run: home's placement and reply cache, and each guest's handoff
//! state. The model adds a program that passes one of two arguments in each call, an unreliable network, crashes, false
//! failure detection, and migration commands and timeouts at any moment. Variants add a second thread, post-copy (a
//! body runs before its memory has arrived), and driver operations that take time.
#![allow(clippy::unwrap_used, reason = "test code may unwrap")]

mod adoption;
mod body;
mod check;
mod coverage;
mod explore;
mod home;
mod transitions;
mod weaken;
mod world;

use explore::{SearchResult, SearchScope, explore};
use weaken::Weakening;
use world::{Budget, World};

const FULL: Budget = Budget {
    threads: 1,
    calls: 1,
    epochs: 3,
    guest_crashes: 1,
    home_crashes: 1,
    false_suspicions: 1,
    corruptions: 0,
    failures: None,
    is_postcopy: false,
    has_recovery: false,
    points: 0,
};

/// A budget small enough for the liveness check that every family terminates.
const SMALL: Budget = Budget { epochs: 2, corruptions: 1, ..FULL };

const THREADS: Budget = Budget { threads: 2, epochs: 2, false_suspicions: 0, ..FULL };

const POSTCOPY: Budget = Budget { calls: 2, epochs: 2, is_postcopy: true, ..FULL };

const RECOVERY: Budget = Budget { epochs: 2, has_recovery: true, ..FULL };

const POINTS: Budget = Budget { epochs: 1, home_crashes: 0, points: 2, ..RECOVERY };

/// A budget in which driver operations and disk writes take time, and one of them fails.
const SLOW: Budget =
    Budget { calls: 0, epochs: 2, guest_crashes: 0, home_crashes: 0, failures: Some(1), ..FULL };

const SLOW_CALL: Budget = Budget { calls: 1, epochs: 1, ..SLOW };

const SAFETY: SearchScope = SearchScope { states_max: 20_000_000, liveness: false };
/// Scope for variants that are too large to search exhaustively.
const BOUNDED: SearchScope = SearchScope { states_max: 40_000, liveness: false };
const LIVENESS: SearchScope = SearchScope { states_max: 20_000_000, liveness: true };

fn run(budget: Budget, weakening: Option<Weakening>, scope: SearchScope) -> SearchResult {
    let result = explore(&World::new(budget, weakening), scope);
    let SearchResult { states, transitions, depth, is_exhaustive, .. } = result;
    println!(
        "{budget:?}, weakening {weakening:?}: {states} states, {transitions} transitions, depth \
         {depth}, exhaustive: {is_exhaustive}"
    );
    result
}

fn assert_no_violation(budget: Budget, scope: SearchScope) {
    let result = run(budget, None, scope);
    if let Some((violation, trace)) = result.violation {
        panic!("{violation}\n{}", trace.join("\n"));
    }
    assert!(result.is_exhaustive);
}

/// Asserts that there is no violation within the scope's state limit.
fn assert_no_violation_in_scope(budget: Budget, scope: SearchScope) {
    let result = run(budget, None, scope);
    if let Some((violation, trace)) = result.violation {
        panic!("{violation}\n{}", trace.join("\n"));
    }
    assert!(result.is_exhaustive || result.states > scope.states_max);
}

/// Disables one protocol rule and asserts that the search finds a violation.
fn assert_weakening_is_detected(budget: Budget, weakening: Weakening, scope: SearchScope) {
    let (violation, trace) = run(budget, Some(weakening), scope)
        .violation
        .expect("the search must find a violation when a rule is disabled");
    println!("{violation}\n  {}", trace.join("\n  "));
}

#[test]
fn one_call_and_three_epochs_are_safe_with_full_event_coverage() {
    assert_no_violation(FULL, SAFETY);
    assert_no_violation_in_scope(SLOW, BOUNDED);
    assert_no_violation_in_scope(SLOW_CALL, BOUNDED);
    coverage::assert_full_coverage();
}

#[test]
fn every_family_can_terminate() {
    assert_no_violation(SMALL, LIVENESS);
}

#[test]
fn two_threads_are_safe() {
    assert_no_violation(THREADS, SAFETY);
}

#[test]
fn postcopy_is_safe() {
    assert_no_violation(POSTCOPY, SAFETY);
}

#[test]
fn epochs_are_never_reused() {
    assert_weakening_is_detected(FULL, Weakening::EpochsAreReused, SAFETY);
}

#[test]
fn stale_bodies_are_fenced() {
    assert_weakening_is_detected(FULL, Weakening::NoFencing, SAFETY);
}

#[test]
fn replies_are_cached() {
    assert_weakening_is_detected(FULL, Weakening::RepliesAreForgotten, SAFETY);
}

#[test]
fn the_source_is_frozen() {
    assert_weakening_is_detected(FULL, Weakening::SourceKeepsRunning, SAFETY);
}

#[test]
fn the_received_image_is_verified() {
    assert_weakening_is_detected(SMALL, Weakening::CorruptionIsAccepted, SAFETY);
}

#[test]
fn resuming_needs_a_new_epoch() {
    assert_weakening_is_detected(SMALL, Weakening::StaleRequestsAreObeyed, LIVENESS);
}

#[test]
fn no_rollback_after_a_call() {
    assert_weakening_is_detected(FULL, Weakening::RollbackAfterCalls, SAFETY);
}

#[test]
fn the_source_is_kept_until_the_target_runs() {
    assert_weakening_is_detected(SMALL, Weakening::SourceDiscardsEarly, LIVENESS);
}

#[test]
fn warden_incarnations_are_distinguished() {
    assert_weakening_is_detected(FULL, Weakening::IncarnationIsIgnored, SAFETY);
}

#[test]
fn pending_calls_migrate_with_the_body() {
    assert_weakening_is_detected(FULL, Weakening::PendingCallsAreLost, SAFETY);
}

#[test]
fn each_thread_has_its_own_reply_cache() {
    assert_weakening_is_detected(THREADS, Weakening::RepliesAreShared, SAFETY);
}

#[test]
fn replies_go_to_the_calling_thread() {
    assert_weakening_is_detected(THREADS, Weakening::RepliesAreMisrouted, SAFETY);
}

#[test]
fn every_thread_is_frozen() {
    assert_weakening_is_detected(THREADS, Weakening::OneThreadKeepsRunning, SAFETY);
}

#[test]
fn no_body_outlives_its_warden() {
    assert_weakening_is_detected(POSTCOPY, Weakening::BodyOutlivesWarden, SAFETY);
}

#[test]
fn home_keeps_the_memory_until_postcopy_completes() {
    assert_weakening_is_detected(POSTCOPY, Weakening::MemoryIsDroppedEarly, SAFETY);
}

#[test]
fn only_a_complete_body_migrates_again() {
    assert_weakening_is_detected(POSTCOPY, Weakening::CapturedWithMissingPages, SAFETY);
}

#[test]
fn memory_of_a_resumed_process_is_not_served() {
    assert_weakening_is_detected(POSTCOPY, Weakening::MemoryIsServedAfterResume, SAFETY);
}

#[test]
fn a_covered_family_is_recovered_safely() {
    assert_no_violation(RECOVERY, LIVENESS);
    assert_no_violation_in_scope(Budget { has_recovery: true, ..SLOW_CALL }, BOUNDED);
}

#[test]
fn no_recovery_after_an_effect() {
    assert_weakening_is_detected(RECOVERY, Weakening::RecoveryIgnoresEffects, SAFETY);
}

#[test]
fn recovery_needs_a_new_epoch() {
    assert_weakening_is_detected(RECOVERY, Weakening::RecoveryKeepsEpoch, SAFETY);
}

#[test]
fn later_recovery_points_are_safe() {
    assert_no_violation(POINTS, LIVENESS);
    assert_no_violation_in_scope(Budget { epochs: 3, points: 1, ..POINTS }, BOUNDED);
    assert_no_violation_in_scope(Budget { has_recovery: true, points: 1, ..SLOW_CALL }, BOUNDED);
}

#[test]
fn a_point_includes_every_effect() {
    assert_weakening_is_detected(POINTS, Weakening::PointOmitsCall, SAFETY);
}
