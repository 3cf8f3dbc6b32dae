//! Writes the facts and the verdict of each decision to the file that `HOMING_DECISIONS` names, one JSON object per line.
//! The tests of `farm` replay such recordings. This is for developers: the file has no size limit.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use policy::balance::facts::{Facts, Restraint};
use policy::balance::{Tunables, Verdict};

#[derive(Debug)]
pub(super) struct Recorder(File);

impl Recorder {
    pub(super) fn from_environment() -> Option<Recorder> {
        let created = Recorder::create(std::env::var_os("HOMING_DECISIONS")?.as_ref());
        created.inspect_err(|error| tracing::warn!(%error, "cannot create the file HOMING_DECISIONS")).ok()
    }

    /// The file describes the processes of all users, so it must be a new one that only root can read.
    fn create(path: &Path) -> std::io::Result<Recorder> {
        File::options().write(true).create_new(true).mode(0o600).open(path).map(Recorder)
    }

    /// Writes one decision. It includes only the tunables that the agent measures, because a replay takes the others from the code.
    pub(super) fn write(
        &self,
        pid: u32,
        facts: Facts<'_>,
        restraints: &[Restraint],
        tunables: &Tunables,
        verdict: Verdict,
    ) {
        let line = serde_json::json!({
            "pid": pid, "verdict": verdict.code(), "target": verdict.target(), "facts": facts, "restraints": restraints,
            "bandwidth_mib_s": tunables.bandwidth_mib_s, "base_freeze_s": tunables.base_freeze_s,
        });
        // A full disk must not disturb the run, and a replay rejects a partial line.
        let _ = (&self.0).write_all(format!("{line}\n").as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use policy::balance::{Cause, decide};

    use super::*;

    #[test]
    fn decisions_go_only_to_a_new_private_file() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link, elsewhere] = ["decisions", "link", "elsewhere"].map(|name| dir.path().join(name));
        let (facts, tunables) =
            (Facts::Requested { cause: Cause::Drain, is_away: false }, Tunables::default());
        let verdict = decide(facts, &[Restraint::Pinned], &tunables);
        Recorder::create(&file).unwrap().write(7, facts, &[Restraint::Pinned], &tunables, verdict);
        let line: serde_json::Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
        assert_eq!([&line["verdict"], &line["facts"]["Requested"]["cause"]], ["pinned", "Drain"]);
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);

        symlink(&elsewhere, &link).unwrap();
        assert!(Recorder::create(&file).is_err() && Recorder::create(&link).is_err() && !elsewhere.exists());
    }
}
