//! The users and groups of this machine.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::sys::accounts::login_groups;

/// Returns the user's name, or the uid as text if the user has no name on this machine.
#[must_use]
pub fn user_name(uid: u32) -> String {
    // Cache the names, because this is called for every process and job.
    static USER_NAME_CACHE: Mutex<Option<(Instant, HashMap<u32, String>)>> = Mutex::new(None);
    let mut cache = USER_NAME_CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    let fresh = cache.take().filter(|(read_at, _)| read_at.elapsed() < PASSWD_CACHE_TTL);
    let (_, names) = cache.insert(fresh.unwrap_or_else(|| (Instant::now(), user_names())));
    names.get(&uid).cloned().unwrap_or_else(|| uid.to_string())
}

/// Returns the names of all users in `/etc/passwd`, by uid.
#[must_use]
pub fn user_names() -> HashMap<u32, String> {
    let mut names = HashMap::new();
    for user in split_entries(&read_passwd()) {
        if let Some(uid) = id_of_entry(&user) {
            // If a uid has several names, the first one wins.
            names.entry(uid).or_insert_with(|| user[0].to_owned());
        }
    }
    names
}

/// Returns the uid of the local user with this name, if there is one.
#[must_use]
pub fn user_id(name: &str) -> Option<u32> {
    id_of_entry(&split_entries(&read_passwd()).find(|user| user[0] == name && !name.is_empty())?)
}

/// Returns the user's home directory, if the user exists on this machine.
#[must_use]
pub fn home_directory(uid: u32) -> Option<PathBuf> {
    split_entries(&read_passwd()).find(|user| id_of_entry(user) == Some(uid))?.get(5).map(PathBuf::from)
}

/// Returns whether a user belongs to a local group, as the primary or a supplementary group.
#[must_use]
pub fn is_in_group(uid: u32, group: &str) -> bool {
    is_member(uid, group, &read_passwd(), &read_group_file())
}

/// Filters `gids` to the groups that a user may have on this machine. A locally known group is allowed only to its
/// members, because some groups, such as `disk`, are equivalent to root.
#[must_use]
pub fn allowed_groups(uid: u32, gids: &[u32]) -> Vec<u32> {
    let (passwd, groups) = (read_passwd(), read_group_file());
    gids.iter().copied().filter(|gid| is_group_allowed(uid, *gid, &passwd, &groups)).collect()
}

/// Returns the groups that a user has after logging in, also those from LDAP or another source of nsswitch.conf(5). It
/// may wait for a directory server, so an event loop must not call it.
#[must_use]
pub fn groups_of(uid: u32) -> Vec<u32> {
    static GROUP_CACHE: Mutex<BTreeMap<u32, (Instant, Vec<u32>)>> = Mutex::new(BTreeMap::new());
    let cache = || GROUP_CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    cache().retain(|_, (read_at, _)| read_at.elapsed() < PASSWD_CACHE_TTL);
    if let Some((_, groups)) = cache().get(&uid) {
        return groups.clone();
    }
    let groups = login_groups(uid).unwrap_or_default();
    cache().insert(uid, (Instant::now(), groups.clone()));
    groups
}

fn is_group_allowed(uid: u32, gid: u32, passwd: &str, groups: &str) -> bool {
    let known: Vec<_> = split_entries(groups).filter(|group| id_of_entry(group) == Some(gid)).collect();
    if known.is_empty() {
        return gid != 0;
    }
    known.iter().any(|group| is_member(uid, group[0], passwd, groups))
}

fn is_member(uid: u32, group: &str, passwd: &str, groups: &str) -> bool {
    let Some(group) = split_entries(groups).find(|entry| entry[0] == group && entry.len() == 4) else {
        return false;
    };
    let mut users = split_entries(passwd).filter(|user| user.len() == 7 && id_of_entry(user) == Some(uid));
    users.any(|user| user[3] == group[2] || group[3].split(',').any(|member| member == user[0]))
}

fn read_passwd() -> String {
    fs::read_to_string("/etc/passwd").unwrap_or_default()
}

fn read_group_file() -> String {
    fs::read_to_string("/etc/group").unwrap_or_default()
}

/// Splits the text of `/etc/passwd` or `/etc/group` into entries, each of which has at least one field.
fn split_entries(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| line.split(':').collect())
}

/// Returns the uid of an entry of `/etc/passwd`, or the gid of an entry of `/etc/group`.
fn id_of_entry(fields: &[&str]) -> Option<u32> {
    fields.get(2)?.parse().ok()
}

/// Lifetime of the user name cache. A newly added user is resolved after this time.
const PASSWD_CACHE_TTL: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_membership_comes_from_passwd_or_group() {
        let passwd =
            "root:x:0:0::/root:/bin/sh\nana:x:1000:1000:Ana:/home/ana:/bin/sh\nli:x:1001:990::/:/bin/sh\n";
        let is_in = |uid, groups: &str| is_member(uid, "homing", passwd, groups);
        let groups = "root:x:0:\nhoming:x:990:bo,ana\n";
        assert!(is_in(1000, groups) && is_in(1001, groups));
        assert!(!is_in(0, groups) && !is_in(1002, groups) && !is_in(1000, "root:x:0:ana\n"));
        assert!(!is_in(1000, "homing:x:990\n") && !is_in(1000, "homing-admins:x:990:ana\n"));
    }

    #[test]
    fn a_user_has_the_groups_that_id_reports() {
        for uid in user_names().into_keys().chain([4_200_001]) {
            let id = std::process::Command::new("id").args(["-G", &uid.to_string()]).output().unwrap();
            let id = String::from_utf8(id.stdout).unwrap();
            let mut expected: Vec<u32> = id.split_whitespace().map(|gid| gid.parse().unwrap()).collect();
            let mut groups = groups_of(uid);
            [&mut expected, &mut groups].into_iter().for_each(|groups| groups.sort_unstable());
            assert_eq!(groups, expected, "{uid}");
        }
    }

    #[test]
    fn a_local_group_is_allowed_only_to_its_members() {
        let passwd = "ana:x:1000:1000:Ana:/home/ana:/bin/sh\n";
        let is_allowed = |gid| {
            is_group_allowed(1000, gid, passwd, "root:x:0:\ndisk:x:6:bo\nvideo:x:44:ana\nana:x:1000:\n")
        };
        assert!(is_allowed(1000) && is_allowed(44) && is_allowed(7000));
        assert!(!is_allowed(0) && !is_allowed(6) && !is_group_allowed(1000, 0, "", ""));
    }
}
