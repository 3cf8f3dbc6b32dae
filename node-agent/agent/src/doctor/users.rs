//! Checks that user IDs mean the same on all nodes, and adapts the checks to a caller who is not root.

use itertools::Itertools;
use protocol::api::UserMismatch;

use super::Check;

/// Returns the check of the user IDs that have another name on some node.
#[must_use]
pub fn check_user_names(mismatches: &[UserMismatch]) -> Check {
    if mismatches.is_empty() {
        return Check::ok("users", "no UID of a user has another name on a reachable node");
    }
    let listed =
        mismatches.iter().take(LISTED_MISMATCHES_MAX).map(|UserMismatch { uid, name, node, name_there }| {
            format!("uid {uid} is {name} here, but {name_there} at {node}")
        });
    let more = (mismatches.len() > LISTED_MISMATCHES_MAX).then(|| "and more".to_owned());
    let fix = "give each user the same UID on all machines; until then, their jobs are refused there";
    Check::note("users", listed.chain(more).join("; "), fix)
}

/// Replaces the checks that test the privileges of the calling process, which say nothing about an agent that runs as
/// root.
#[must_use]
pub fn without_privileged_checks(mut checks: Vec<Check>) -> Vec<Check> {
    checks.retain(|check| !PRIVILEGED_CHECKS.contains(&check.name));
    let detail = "only root can check capabilities, cgroups and directories, and run the self-test";
    checks.push(Check::note("root", detail, "sudo homing doctor"));
    checks
}

const PRIVILEGED_CHECKS: [&str; 5] =
    ["own filter", "capabilities", "cgroups", "run directory", "state directory"];

const LISTED_MISMATCHES_MAX: usize = 10;
