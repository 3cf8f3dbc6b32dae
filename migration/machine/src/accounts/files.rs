//! Reads `/etc/passwd` and `/etc/group`, so that local users are known while the name service has not answered.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Account;

/// Returns the users in the order of the file.
pub(super) fn users() -> Arc<[Account]> {
    static USERS: Mutex<Option<(Instant, Arc<[Account]>)>> = Mutex::new(None);
    let mut cache = USERS.lock();
    let fresh = cache.take().filter(|(read_at, _)| read_at.elapsed() < PASSWD_LIFETIME);
    let read =
        || (Instant::now(), parse_users(&fs::read_to_string("/etc/passwd").unwrap_or_default()).into());
    Arc::clone(&cache.insert(fresh.unwrap_or_else(read)).1)
}

/// Returns a user's primary and supplementary groups.
pub(super) fn groups_of(uid: u32) -> Vec<u32> {
    memberships(uid, &users(), &read_groups())
}

pub(super) fn group_id(name: &str) -> Option<u32> {
    parse_groups(&read_groups()).find(|(group, ..)| *group == name).map(|(_, gid, _)| gid)
}

fn read_groups() -> String {
    fs::read_to_string("/etc/group").unwrap_or_default()
}

fn memberships(uid: u32, users: &[Account], groups: &str) -> Vec<u32> {
    let mut gids = Vec::new();
    for user in users.iter().filter(|user| user.uid == uid) {
        let listed =
            parse_groups(groups).filter(|(.., members)| members.split(',').any(|one| one == user.name));
        gids.push(user.gid);
        gids.extend(listed.map(|(_, gid, _)| gid));
    }
    gids
}

fn parse_users(text: &str) -> Vec<Account> {
    let parse = |line: &str| {
        let [name, _, uid, gid, _, home, _] = line.split(':').collect::<Vec<_>>()[..] else { return None };
        Some(Account { name: name.into(), uid: uid.parse().ok()?, gid: gid.parse().ok()?, home: home.into() })
    };
    text.lines().filter_map(parse).filter(|user| !user.name.is_empty()).collect()
}

/// Returns the name, the gid and the comma-separated members of each group.
fn parse_groups(text: &str) -> impl Iterator<Item = (&str, u32, &str)> {
    text.lines().filter_map(|line| {
        let [name, _, gid, members] = line.split(':').collect::<Vec<_>>()[..] else { return None };
        Some((name, gid.parse().ok()?, members))
    })
}

/// Time for which `/etc/passwd` is not read again, since a listing may ask for the owner of each of its rows.
const PASSWD_LIFETIME: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_membership_comes_from_passwd_or_group() {
        let users = parse_users("ana:x:1000:1000:Ana:/home/ana:/bin/sh\nli:x:1001:990::/:/bin/sh\n+::::::\n");
        let groups = "root:x:0:\nhoming:x:990:bo,ana\ndisk:x:6:anabel\ndamaged:x:7\n";
        assert_eq!(memberships(1000, &users, groups), [1000, 990]);
        assert_eq!(memberships(1001, &users, groups), [990]);
        assert!(memberships(1002, &users, groups).is_empty());
    }
}
