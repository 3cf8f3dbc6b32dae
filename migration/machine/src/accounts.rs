//! The users and groups of this machine, from all sources of nsswitch.conf(5).
//!
//! A lookup may wait for a directory server indefinitely, so it runs on a thread of its own and its answer is
//! cached. The functions differ in how they wait for it:
//!
//! | function | waits | for |
//! |---|---|---|
//! | `async` | up to 2 s, without blocking | tasks of an event loop |
//! | `look_up_*` | up to 2 s, blocking | the command line |
//! | any other | never; it uses the last answer, or else `/etc/passwd` and `/etc/group` | event loops, after [`load_user`] |

use std::collections::BTreeMap;
use std::ffi::CString;
use std::path::PathBuf;

use nix::errno::Errno;
use nix::unistd::{Gid, Group, Uid, User, getgrouplist};

mod cache;
mod files;

pub use cache::NoAnswer;
use cache::{Cache, Query, query_async, query_blocking, query_now};

/// Returns the user's name, or the uid as text if no name is known yet.
#[must_use]
pub fn user_name(uid: u32) -> String {
    known_user_name(uid).ok().flatten().unwrap_or_else(|| uid.to_string())
}

/// Returns the user's name, or `None` if the user has none on this machine.
///
/// # Errors
/// If the name service has not answered yet.
pub fn known_user_name(uid: u32) -> Result<Option<String>, NoAnswer> {
    query_now(|query| name_of(query, uid))
}

/// Returns the user's name, or the uid as text if the user has no name on this machine.
#[must_use]
pub fn look_up_user_name(uid: u32) -> String {
    query_blocking(|query| name_of(query, uid)).ok().flatten().unwrap_or_else(|| uid.to_string())
}

/// Returns the user's name, or the uid as text if the user has no name on this machine.
///
/// # Errors
/// If the name service does not answer.
pub async fn fetch_user_name(uid: u32) -> Result<String, NoAnswer> {
    Ok(query_async(|query| name_of(query, uid)).await?.unwrap_or_else(|| uid.to_string()))
}

/// Returns the names of those users that have one, and about whom the name service answers.
pub async fn fetch_user_names(uids: &[u32]) -> BTreeMap<u32, String> {
    let names = |query: &mut Query| -> BTreeMap<u32, String> {
        uids.iter().filter_map(|uid| Some((*uid, name_of(query, *uid).ok()??))).collect()
    };
    query_async(names).await
}

/// Looks up a user's name and membership in `group`, so that the functions that never wait have current answers.
pub async fn load_user(uid: u32, group: &str) {
    query_async(|query| drop((name_of(query, uid), is_member(query, uid, group)))).await;
}

/// Returns the users of `/etc/passwd`. A directory server's users are not listed, because there may be very many.
#[must_use]
pub fn local_user_ids() -> Vec<u32> {
    files::users().iter().map(|user| user.uid).collect()
}

/// Returns the uid of the user with this name, if there is one.
#[must_use]
pub fn look_up_user_id(name: &str) -> Option<u32> {
    look_up_by_name(name).map(|user| user.uid)
}

/// Returns the home directory of the user with this name, if there is one.
#[must_use]
pub fn look_up_home_directory(name: &str) -> Option<PathBuf> {
    look_up_by_name(name).map(|user| user.home)
}

/// Returns the user's home directory, or `None` if the user does not exist on this machine.
///
/// # Errors
/// If the name service has not answered yet.
pub fn home_directory(uid: u32) -> Result<Option<PathBuf>, NoAnswer> {
    Ok(query_now(|query| account_of(query, uid))?.map(|user| user.home))
}

/// Returns whether a user is known to belong to a group, as the primary or a supplementary group.
#[must_use]
pub fn is_in_group(uid: u32, group: &str) -> bool {
    query_now(|query| is_member(query, uid, group))
}

/// Filters `gids` to the groups that a user is known to be allowed on this machine. A group that exists here is allowed
/// only to its members, because some groups, such as `disk`, are equivalent to root.
#[must_use]
pub fn allowed_groups(uid: u32, gids: &[u32]) -> Vec<u32> {
    let local = files::groups_of(uid);
    let is_allowed =
        |gid: &u32| local.contains(gid) || query_now(|query| is_group_allowed(query, uid, *gid)) == Ok(true);
    gids.iter().copied().filter(is_allowed).collect()
}

/// Returns whether [`allowed_groups`] has an answer about this group, and does not drop it for lack of one.
#[must_use]
pub fn is_group_checked(uid: u32, gid: u32) -> bool {
    files::groups_of(uid).contains(&gid) || query_now(|query| is_group_allowed(query, uid, gid)).is_ok()
}

/// Like [`allowed_groups`], but waits for current answers.
///
/// # Errors
/// If the name service does not answer.
pub async fn fetch_allowed_groups(uid: u32, gids: &[u32]) -> Result<Vec<u32>, NoAnswer> {
    let local = files::groups_of(uid);
    let check_all = |query: &mut Query| -> Vec<Result<bool, NoAnswer>> {
        gids.iter()
            .map(|gid| if local.contains(gid) { Ok(true) } else { is_group_allowed(query, uid, *gid) })
            .collect()
    };
    let verdicts = query_async(check_all).await.into_iter().collect::<Result<Vec<bool>, NoAnswer>>()?;
    Ok(gids.iter().zip(verdicts).filter_map(|(gid, is_allowed)| is_allowed.then_some(*gid)).collect())
}

/// Returns the groups that a user has after logging in.
#[must_use]
pub fn look_up_groups(uid: u32) -> Vec<u32> {
    query_blocking(|query| GROUPS_OF_USER.get(query, &uid)).unwrap_or_else(|NoAnswer| files::groups_of(uid))
}

/// Returns the group's name, or the gid as text if the group has no name on this machine.
#[must_use]
pub fn look_up_group_name(gid: u32) -> String {
    query_blocking(|query| GROUP_BY_ID.get(query, &gid)).ok().flatten().unwrap_or_else(|| gid.to_string())
}

/// A user's entry in the user database.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Account {
    name: String,
    uid: u32,
    gid: u32,
    home: PathBuf,
}

impl From<User> for Account {
    fn from(user: User) -> Account {
        Account { name: user.name, uid: user.uid.as_raw(), gid: user.gid.as_raw(), home: user.dir }
    }
}

fn account_of(query: &mut Query, uid: u32) -> Result<Option<Account>, NoAnswer> {
    let local = || files::users().iter().find(|user| user.uid == uid).cloned();
    USER_BY_ID.get(query, &uid).or_else(|error| local().map(Some).ok_or(error))
}

fn name_of(query: &mut Query, uid: u32) -> Result<Option<String>, NoAnswer> {
    Ok(account_of(query, uid)?.map(|user| user.name))
}

fn look_up_by_name(name: &str) -> Option<Account> {
    let (key, local) = (name.to_owned(), || files::users().iter().find(|user| user.name == name).cloned());
    query_blocking(|query| USER_BY_NAME.get(query, &key)).unwrap_or_else(|NoAnswer| local())
}

fn is_member(query: &mut Query, uid: u32, group: &str) -> bool {
    let gid = GROUP_BY_NAME.get(query, &group.to_owned()).unwrap_or_else(|NoAnswer| files::group_id(group));
    let groups = GROUPS_OF_USER.get(query, &uid).unwrap_or_else(|NoAnswer| files::groups_of(uid));
    gid.is_some_and(|gid| groups.contains(&gid))
}

fn is_group_allowed(query: &mut Query, uid: u32, gid: u32) -> Result<bool, NoAnswer> {
    let (groups, name) = (GROUPS_OF_USER.get(query, &uid), GROUP_BY_ID.get(query, &gid));
    Ok(groups?.contains(&gid) || (gid != 0 && name?.is_none()))
}

static USER_BY_ID: Cache<u32, Option<Account>> = Cache::new(read_user);

static USER_BY_NAME: Cache<String, Option<Account>> =
    Cache::new(|name| Ok(found(User::from_name(&name))?.map(Account::from)));

static GROUP_BY_NAME: Cache<String, Option<u32>> =
    Cache::new(|name| Ok(found(Group::from_name(&name))?.map(|group| group.gid.as_raw())));

static GROUP_BY_ID: Cache<u32, Option<String>> =
    Cache::new(|gid| Ok(found(Group::from_gid(Gid::from_raw(gid)))?.map(|group| group.name)));

static GROUPS_OF_USER: Cache<u32, Vec<u32>> = Cache::new(read_login_groups);

fn read_user(uid: u32) -> Result<Option<Account>, NoAnswer> {
    Ok(found(User::from_uid(Uid::from_raw(uid)))?.map(Account::from))
}

fn read_login_groups(uid: u32) -> Result<Vec<u32>, NoAnswer> {
    let Some(user) = read_user(uid)? else { return Ok(Vec::new()) };
    let name = CString::new(user.name).map_err(|_| NoAnswer)?;
    let groups = getgrouplist(&name, Gid::from_raw(user.gid)).map_err(|_| NoAnswer)?;
    Ok(groups.into_iter().map(Gid::as_raw).collect())
}

/// Separates a missing entry from a failed lookup. Some NSS modules report the former as an error; see getpwnam(3).
fn found<T>(result: nix::Result<Option<T>>) -> Result<Option<T>, NoAnswer> {
    match result {
        Ok(entry) => Ok(entry),
        Err(Errno::ENOENT | Errno::ESRCH | Errno::EBADF | Errno::EPERM) => Ok(None),
        Err(_) => Err(NoAnswer),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNKNOWN_ID: u32 = 4_200_001;

    #[test]
    fn a_user_has_the_groups_that_id_reports() {
        for uid in local_user_ids().into_iter().chain([UNKNOWN_ID]) {
            let id = std::process::Command::new("id").args(["-G", &uid.to_string()]).output().unwrap();
            let id = String::from_utf8(id.stdout).unwrap();
            let mut expected: Vec<u32> = id.split_whitespace().map(|gid| gid.parse().unwrap()).collect();
            let mut groups = look_up_groups(uid);
            [&mut expected, &mut groups].into_iter().for_each(|groups| groups.sort_unstable());
            assert_eq!(groups, expected, "{uid}");
        }
    }

    #[tokio::test]
    async fn an_existing_group_is_allowed_only_to_its_members() {
        let gids = [0, 1, UNKNOWN_ID];
        assert_eq!(fetch_allowed_groups(UNKNOWN_ID, &gids).await, Ok(vec![UNKNOWN_ID]));
        assert_eq!(allowed_groups(UNKNOWN_ID, &gids), [UNKNOWN_ID]);
        assert_eq!(fetch_allowed_groups(0, &[0]).await, Ok(vec![0]));
        assert!(is_in_group(0, "root") && !is_in_group(UNKNOWN_ID, "root"));
    }

    #[tokio::test]
    async fn users_are_found_by_name_and_by_number() {
        assert_eq!(["root", "", "no\0body"].map(look_up_user_id), [Some(0), None, None]);
        assert_eq!(fetch_user_names(&[0, UNKNOWN_ID]).await, BTreeMap::from([(0, "root".to_owned())]));
        assert_eq!(known_user_name(UNKNOWN_ID), Ok(None));
    }
}
