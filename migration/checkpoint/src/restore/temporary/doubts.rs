//! Asks the user before a tree continues without temporary files that it may need.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Obstacle;
use crate::description::{Description, SavedPath};
use crate::restore::{JOURNAL_PREFIX, RestoreError};

/// What a restore does about entries that the tree may need, and that cannot be created again completely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuessedFiles {
    /// It fails with [`RestoreError::GuessedFiles`].
    Refuse,
    /// It fails unless an earlier try in this boot has reported them all.
    OmitReported,
    /// It continues without them.
    Omit,
}

/// The entries that restores have reported in this boot, by the time and the first PID of their checkpoints, and whether they were
/// another user's.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Reported(BTreeSet<((u64, u32), SavedPath, bool)>);

impl Reported {
    /// Fails if the user has yet to agree that the tree continues without these entries.
    pub(super) fn check(
        &mut self,
        tree: &Description,
        mut lacking: Vec<(&SavedPath, Obstacle)>,
        guessed: GuessedFiles,
    ) -> Result<(), RestoreError> {
        let checkpoint = (tree.origin.unix_ms, tree.processes.first().map_or(0, |first| first.pid()));
        lacking.retain(|(path, obstacle)| match guessed {
            GuessedFiles::Omit => false,
            _ => {
                let is_new = self.0.insert((checkpoint, (*path).clone(), *obstacle == Obstacle::Foreign));
                is_new || guessed == GuessedFiles::Refuse
            }
        });
        // The program would use another user's file, so those come first.
        lacking.sort_by_key(|(_, obstacle)| *obstacle != Obstacle::Foreign);
        let mut lines: Vec<String> =
            lacking.iter().map(|(path, obstacle)| format!("{path} ({obstacle})")).collect();
        if lines.len() > NAMED_ENTRIES_MAX {
            let count = lines.len() - 1;
            let summary = match write_list(&lines) {
                Ok(list) => format!("{count} more, which are listed in {}", list.display()),
                Err(_) => format!("{count} more"),
            };
            lines.splice(1.., [summary]);
        }
        if lines.is_empty() { Ok(()) } else { Err(RestoreError::GuessedFiles(lines)) }
    }
}

fn write_list(lines: &[String]) -> io::Result<PathBuf> {
    let mut file = tempfile::Builder::new().prefix(&format!("{JOURNAL_PREFIX}lacks-")).tempfile_in("/tmp")?;
    file.write_all((lines.join("\n") + "\n").as_bytes())?;
    Ok(file.keep()?.1)
}

/// A job's reason has room for this many.
const NAMED_ENTRIES_MAX: usize = 3;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn consent_covers_only_what_has_been_reported() {
        let (tree, mut reported) = (Description::default(), Reported::default());
        let [large, input] = ["/tmp/large", "/tmp/input"].map(|path| SavedPath::from(PathBuf::from(path)));
        let gone = Obstacle::Gone("large");
        for (lacking, is_refused) in [
            (vec![(&large, gone)], true),
            (vec![(&large, gone)], false),
            (vec![(&large, gone), (&input, gone)], true),
            (vec![(&input, Obstacle::Foreign)], true),
            (vec![(&large, gone), (&input, Obstacle::Foreign)], false),
        ] {
            let checked = reported.check(&tree, lacking.clone(), GuessedFiles::OmitReported);
            assert_eq!(checked.is_err(), is_refused, "{lacking:?}");
        }
        assert!(reported.check(&tree, vec![(&large, gone)], GuessedFiles::Refuse).is_err());
    }

    #[test]
    fn a_long_list_is_written_to_a_file() {
        let paths: Vec<SavedPath> =
            (0..40).map(|number| PathBuf::from(format!("/tmp/{number}")).into()).collect();
        let lacking = paths.iter().map(|path| (path, Obstacle::NoDirectory)).collect();
        let checked = Reported::default().check(&Description::default(), lacking, GuessedFiles::Refuse);
        let Err(RestoreError::GuessedFiles(lines)) = checked else { panic!("{checked:?}") };
        let list = lines[1].strip_prefix("39 more, which are listed in ").unwrap();
        let text = fs::read_to_string(list).unwrap();
        fs::remove_file(list).unwrap();
        assert_eq!(text.lines().last(), Some("/tmp/39 (its directory is gone)"));
    }
}
