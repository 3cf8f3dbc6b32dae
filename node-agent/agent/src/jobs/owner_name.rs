//! Keeps a new job away from the nodes where its user ID belongs to another user.
//!
//! Every node must choose the same home for a task, so the result is stored in the job, as excluded nodes. A node that
//! does not answer now [refuses the task](jobs::reconcile) when it is to start there.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::StorageFormat;
use cluster::queue::{Home, JobSpec, Submission};
use machine::accounts::fetch_user_name;
use machine::exit::{ExitCode, Failure};
use protocol::api::UserMismatch;

use super::{Context, Jobs};
use crate::peers::users::NameComparison;

impl Jobs {
    /// Adds the owner's name to a submission, and excludes the possible homes that have another name for the user ID.
    pub(super) fn check_owner_name(
        &self,
        context: &Context<'_>,
        mut submission: Submission,
    ) -> impl Future<Output = Result<Submission, Failure>> + use<> {
        let members = context.peers.members.iter().map(|member| &member.name).chain([&self.me.name]);
        let homes: Vec<String> = members.filter(|name| submission.spec.allows_home(name)).cloned().collect();
        let comparison = NameComparison::with_nodes(context.peers, |node| submission.spec.allows_home(node));
        let starts_here = matches!(&submission.spec.home, Home::Node(home) if *home == self.me.name);
        let may_store_name = self.raft.format().max(submission.spec.required_format()) >= StorageFormat::V2;
        async move {
            let uid = submission.owner.uid;
            let name = match fetch_user_name(uid).await {
                Ok(name) => name,
                Err(_) if starts_here => return Ok(submission),
                Err(error) => {
                    let failure = Failure::new(ExitCode::Failed, "cannot submit", error);
                    return Err(
                        failure.with_advice(format!("try again when this works: getent passwd {uid}"))
                    );
                }
            };
            submission.owner.name = may_store_name.then(|| name.as_str().into());
            let names = BTreeMap::from([(uid, name)]);
            let mismatches = comparison.find_mismatches(&names, COMPARISON_TIMEOUT).await;
            exclude_nodes(&mut submission.spec, &homes, &mismatches).map(|()| submission)
        }
    }
}

/// Excludes the nodes of `mismatches` from a job. Fails if none of its possible `homes` is left.
fn exclude_nodes(spec: &mut JobSpec, homes: &[String], mismatches: &[UserMismatch]) -> Result<(), Failure> {
    let is_excluded = |node: &String| mismatches.iter().any(|mismatch| mismatch.node == *node);
    if !mismatches.is_empty() && homes.iter().all(is_excluded) {
        let why = mismatches.iter().map(|UserMismatch { uid, name, node, name_there }| {
            format!("uid {uid} is {name} here, but {name_there} at {node}")
        });
        let summary = "cannot submit: the job would run as another user";
        let advice = "choose another home, or give each user the same UID on all machines";
        return Err(Failure::with_texts(ExitCode::NotAllowed, summary, why.collect()).with_advice(advice));
    }
    spec.nodes = spec.nodes.iter().filter(|node| !is_excluded(node)).cloned().collect();
    let excluded = mismatches.iter().map(|mismatch| &mismatch.node);
    spec.not_nodes = spec.not_nodes.iter().chain(excluded).cloned().collect();
    Ok(())
}

/// Time for which a node that does not answer delays a submission.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(3);
