//! Asks the user before a tree continues without a file, or a state of one, that it may need.

use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use twox_hash::XxHash3_64;

use super::files::file_error;
use super::temporary::Lacking;
use crate::description::Boot;
use crate::restore::{JOURNAL_PREFIX, RestoreError};

/// What a restore does about entries that the tree may need, and that cannot be created again completely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuessedFiles<'a> {
    /// It fails with [`RestoreError::GuessedFiles`]. The receipt covers no lock, because the user may never read that error.
    Refuse,
    /// It fails unless the error with this receipt has reported them all in this boot.
    OmitReported(&'a str),
    /// It continues without them.
    Omit,
}

/// Why a file cannot be restored as it was. The text of an omission is the reason why it has no items.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("it now belongs to another user")]
    Foreign,
    #[error("it was another user's directory, and has been created again without the files that it had")]
    Emptied,
    #[error("it could not be searched for files that the program may need")]
    Unsearched,
    #[error("a mount on or in it, perhaps another user's, prevents its restore")]
    Hidden,
    #[error("its directory is gone")]
    NoDirectory,
    #[error("it was {0}, and is now another checkpoint's version")]
    Replaced(&'static str),
    #[error("it is gone, and was {0}")]
    Gone(&'static str),
    #[error(
        "only a part of it, or an older state, was saved; the rest was too large, unreadable or another user's"
    )]
    Partial,
    #[error(
        "the program is reading it; the same names remain, but a position from telldir(3) is now invalid"
    )]
    OtherPositions,
    #[error("it is as last saved, and the reboot may have lost a later change")]
    Outdated,
    #[error("it has been deleted, perhaps by a cleaner")]
    Deleted,
    #[error("it was too large to be saved whole, and has lost or gained files, perhaps through a cleaner")]
    Changed,
    #[error("it was deleted or renamed, and has been created again as it was last saved")]
    Recreated,
    #[error("the program held its lock; another may have taken that since, and changed what it protects")]
    Unlocked,
    #[error("the program's mapping of it may have held a lock, which can now end sooner or later")]
    LockOfMapping,
    #[error("it has another inode now; SQLite refuses to write to such a database")]
    OtherInode,
    #[error("it is not the one that the program was using, but has taken its name")]
    OtherFile,
    #[error("it lacks a System V object that the program has used, and another may get that ID")]
    IpcObject,
}

impl Obstacle {
    /// Returns whether no file can show the user what another program has done meanwhile.
    fn is_invisible(self) -> bool {
        matches!(self, Obstacle::Unlocked | Obstacle::LockOfMapping)
    }
}

impl From<Obstacle> for io::Error {
    fn from(obstacle: Obstacle) -> io::Error {
        let advice = match obstacle {
            Obstacle::NoDirectory => "; create that again, as a login may do",
            Obstacle::Replaced(_) => "; move that away and put the right one back",
            Obstacle::Gone(_) => "; put it back, or an empty file if the program does not need it",
            Obstacle::Hidden => "; unmount that",
            _ => "",
        };
        io::Error::other(format!("{obstacle}{advice}"))
    }
}

/// Fails if the user has yet to agree that the tree continues without these entries. It then lets `copy` put the deleted ones
/// into a directory.
pub(super) fn check(
    mut lacking: Lacking,
    guessed: GuessedFiles<'_>,
    copy: impl FnOnce(&Lacking) -> io::Result<PathBuf>,
) -> Result<(), RestoreError> {
    let boot = XxHash3_64::oneshot(format!("{:?}", Boot::current()).as_bytes());
    let earlier: Vec<&str> = match guessed {
        GuessedFiles::Refuse => Vec::new(),
        GuessedFiles::OmitReported(receipt) => receipt.split(' ').collect(),
        GuessedFiles::Omit => return Ok(()),
    };
    let (mut is_agreed, mut receipt) = (true, Vec::new());
    // A receipt for any entry must not cover those that a mount hid when it was given.
    let hidden = lacking.iter().filter(|(_, obstacle)| *obstacle == Obstacle::Hidden);
    let any_name: String = hidden.map(|(path, _)| format!("\0{path}")).collect();
    // Consent to one obstacle covers neither another user's file in that place, nor a later deletion, nor its lock. A mount hides the others.
    for (class, only) in (0..).zip([
        None,
        Some(Obstacle::Foreign),
        Some(Obstacle::Deleted),
        Some(Obstacle::Recreated),
        Some(Obstacle::Hidden),
        Some(Obstacle::Unlocked),
        Some(Obstacle::LockOfMapping),
        Some(Obstacle::OtherInode),
    ]) {
        let word = |name: &[u8]| format!("{:08x}", XxHash3_64::oneshot_with_seed(boot ^ class, name) >> 32);
        let is_reported = |word: &String| earlier.contains(&word.as_str());
        let (any, mut words) = (word(any_name.as_bytes()), Vec::new());
        for (path, obstacle) in &lacking {
            let (word, applies) = (
                word(path.as_path().as_os_str().as_bytes()),
                only.map_or(*obstacle != Obstacle::Hidden, |only| *obstacle == only),
            );
            is_agreed &= !applies || is_reported(&word) || is_reported(&any);
            // Otherwise another user could hold the job by taking and releasing names.
            if applies || is_reported(&word) {
                words.push(word);
            }
        }
        if guessed == GuessedFiles::Refuse && only.is_some_and(Obstacle::is_invisible) {
            continue;
        }
        // All other entries exist by now, so a later try lacks hardly any that this one does not.
        receipt.extend(if words.len() > RECEIPT_WORDS_MAX || is_reported(&any) { vec![any] } else { words });
    }
    if is_agreed {
        return Ok(());
    }
    // The program would use another user's file, so those come first.
    lacking.sort_by_key(|(_, obstacle)| *obstacle != Obstacle::Foreign);
    let mut lines: Vec<String> =
        lacking.iter().map(|(path, obstacle)| format!("{path} ({obstacle})")).collect();
    if lines.iter().map(String::len).sum::<usize>() > NAMED_BYTES_MAX
        && let Ok(list) = write_list(&lines)
    {
        let foreign = lacking.iter().filter(|(_, obstacle)| *obstacle == Obstacle::Foreign).count();
        let warning = if foreign == 0 { String::new() } else { format!(" (other users now own {foreign})") };
        lines = vec![format!("the {} entries that {} lists{warning}", lines.len(), list.display())];
    }
    if lacking.iter().any(|(_, obstacle)| *obstacle == Obstacle::Deleted) {
        let copies = copy(&lacking).map_err(file_error(
            "copy its deleted temporary files to",
            "/var/tmp, /tmp or /dev/shm".as_ref(),
        ))?;
        lines.last_mut().into_iter().for_each(|line| *line += &format!("; {} has copies", copies.display()));
    }
    Err(RestoreError::GuessedFiles { lines, receipt: receipt.join(" ") })
}

fn write_list(lines: &[String]) -> io::Result<PathBuf> {
    let mut file = tempfile::Builder::new().prefix(&format!("{JOURNAL_PREFIX}lacks-")).tempfile_in("/tmp")?;
    file.write_all((lines.join("\n") + "\n").as_bytes())?;
    Ok(file.keep()?.1)
}

/// A job's reason has room for this many.
const NAMED_BYTES_MAX: usize = 250;

/// A receipt for more entries covers any. It must fit into a message to a job's parent.
const RECEIPT_WORDS_MAX: usize = 50;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::description::SavedPath;

    fn check<'a>(
        lacking: impl IntoIterator<Item = (&'a SavedPath, Obstacle)>,
        guessed: GuessedFiles<'_>,
    ) -> Result<(), RestoreError> {
        let lacking = lacking.into_iter().map(|(path, obstacle)| (path.clone(), obstacle));
        super::check(lacking.collect(), guessed, |_| Ok("/copies".into()))
    }

    fn refusal(paths: &[SavedPath], guessed: GuessedFiles<'_>) -> Option<(Vec<String>, String)> {
        match check(paths.iter().map(|path| (path, Obstacle::NoDirectory)), guessed).err()? {
            RestoreError::GuessedFiles { lines, receipt } => Some((lines, receipt)),
            other => panic!("{other}"),
        }
    }

    fn paths(count: u32) -> Vec<SavedPath> {
        (0..count).map(|number| PathBuf::from(format!("/tmp/{number}")).into()).collect()
    }

    #[test]
    fn consent_covers_only_what_has_been_reported() {
        let (_, receipt) = refusal(&paths(2), GuessedFiles::Refuse).unwrap();
        let is_refused = |count| refusal(&paths(count), GuessedFiles::OmitReported(&receipt)).is_some();
        assert_eq!([1, 2, 3].map(is_refused), [false, false, true]);
    }

    #[test]
    fn consent_to_a_lost_lock_needs_a_report_that_the_user_has_asked_for() {
        let paths = paths(1);
        let receipt = |guessed| match check([(&paths[0], Obstacle::Unlocked)], guessed) {
            Err(RestoreError::GuessedFiles { receipt, .. }) => Some(receipt),
            other => other.map(|()| None).unwrap(),
        };
        let unseen = receipt(GuessedFiles::Refuse).unwrap();
        let seen = receipt(GuessedFiles::OmitReported(&unseen)).unwrap();
        assert_eq!(receipt(GuessedFiles::OmitReported(&seen)), None);
    }

    #[test]
    fn a_name_that_another_user_takes_is_reported_once_more() {
        let (paths, mut receipt, gone) = (paths(2), String::new(), Obstacle::NoDirectory);
        let tries =
            [[gone, gone], [Obstacle::Foreign, gone], [gone, Obstacle::Foreign], [Obstacle::Foreign, gone]];
        let refusals = tries.map(|obstacles| {
            let checked = check(paths.iter().zip(obstacles), GuessedFiles::OmitReported(&receipt));
            let Err(RestoreError::GuessedFiles { receipt: new, .. }) = checked else { return false };
            receipt = new;
            true
        });
        assert_eq!(refusals, [true, true, true, false]);
    }

    #[test]
    fn a_deletion_is_reported_after_another_obstacle_of_the_same_entry() {
        let paths = paths(1);
        let (_, receipt) = refusal(&paths, GuessedFiles::Refuse).unwrap();
        let error =
            check([(&paths[0], Obstacle::Deleted)], GuessedFiles::OmitReported(&receipt)).unwrap_err();
        assert_eq!(
            error.to_string(),
            "it may need /tmp/0 (it has been deleted, perhaps by a cleaner); /copies has copies"
        );
        let RestoreError::GuessedFiles { receipt, .. } = error else { panic!("{error}") };
        check([(&paths[0], Obstacle::Deleted)], GuessedFiles::OmitReported(&receipt)).unwrap();
    }

    #[test]
    fn consent_to_a_long_list_ends_when_a_mount_is_removed() {
        let (paths, mut receipt) = (paths(60), String::new());
        let refusals =
            [Obstacle::Hidden, Obstacle::Hidden, Obstacle::Outdated, Obstacle::Outdated].map(|first| {
                let obstacles = std::iter::once(first).chain(std::iter::repeat(Obstacle::Outdated));
                let checked = check(paths.iter().zip(obstacles), GuessedFiles::OmitReported(&receipt));
                let Err(RestoreError::GuessedFiles { lines, receipt: new }) = checked else { return false };
                fs::remove_file(lines[0].split(' ').nth(4).unwrap()).unwrap();
                receipt = new;
                true
            });
        assert_eq!(refusals, [true, false, true, false]);
    }

    #[test]
    fn the_summary_of_a_long_list_mentions_other_users_files() {
        let paths = paths(40);
        let lacking = paths.iter().zip([Obstacle::NoDirectory, Obstacle::Foreign].into_iter().cycle());
        let refusal = check(lacking, GuessedFiles::Refuse);
        let Err(RestoreError::GuessedFiles { lines, .. }) = refusal else { panic!("{refusal:?}") };
        fs::remove_file(lines[0].split(' ').nth(4).unwrap()).unwrap();
        assert!(lines[0].ends_with("(other users now own 20)"), "{lines:?}");
    }

    #[test]
    fn a_long_list_is_written_to_a_file() {
        let (lines, receipt) = refusal(&paths(400), GuessedFiles::Refuse).unwrap();
        let list = lines[0].split(' ').nth(4).unwrap();
        let text = fs::read_to_string(list).unwrap();
        fs::remove_file(list).unwrap();
        assert_eq!(text.lines().last(), Some("/tmp/399 (its directory is gone)"));
        assert_eq!(refusal(&paths(400), GuessedFiles::OmitReported(&receipt)), None);
    }
}
