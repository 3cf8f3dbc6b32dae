//! Decides whether a job's owner may run it on this node.

use cluster::queue::JobOwner;
use machine::accounts::{NoAnswer, fetch_allowed_groups, fetch_user_name};
use transport::text::Text;

/// Why a node does not run a job as its owner.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OwnerRefusal {
    #[error("it would run as root, and was submitted at another node")]
    Root,
    #[error("uid {uid} is not in group {gid} there, and it was submitted at another node")]
    NotInGroup { uid: u32, gid: u32 },
    #[error("uid {uid} is {local} there, but {submitter} where the job was submitted")]
    OtherUser { uid: u32, submitter: Text, local: Text },
}

/// Returns why this node must not run a job of `owner`, if there is a reason. `is_origin` is whether the job was
/// submitted here, and `is_restricted` whether it must not gain root or foreign groups.
pub(crate) async fn check(
    owner: &JobOwner,
    is_origin: bool,
    is_restricted: bool,
) -> Result<Option<OwnerRefusal>, NoAnswer> {
    let (uid, gid) = (owner.uid, owner.gid);
    if is_restricted && uid == 0 {
        return Ok(Some(OwnerRefusal::Root));
    }
    if let Some(submitter) = owner.name.clone().filter(|_| !is_origin) {
        let local = Text::from(fetch_user_name(uid).await?);
        // A user ID that has no name here belongs to no other user.
        if local != submitter && local != Text::from(uid.to_string()) {
            return Ok(Some(OwnerRefusal::OtherUser { uid, submitter, local }));
        }
    }
    let is_outsider = is_restricted && fetch_allowed_groups(uid, &[gid]).await?.is_empty();
    Ok(is_outsider.then_some(OwnerRefusal::NotInGroup { uid, gid }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_job_is_refused_only_where_its_uid_has_another_name() {
        for (uid, name, is_origin, is_refused) in [
            (0, Some("eve"), false, true),
            (0, Some("0"), false, true),
            (0, Some("root"), false, false),
            (0, Some("eve"), true, false),
            (0, None, false, false),
            (4_200_001, Some("eve"), false, false),
        ] {
            let owner = JobOwner { uid, gid: uid, groups: vec![], name: name.map(Text::from) };
            assert_eq!(check(&owner, is_origin, false).await.unwrap().is_some(), is_refused, "{owner:?}");
        }
    }
}
