//! The header of a script: its `#!` line, and the `#HOMING` and `#SBATCH` lines before its first command.

use slurm::batch::{Directives, script};

/// The job options in the header of a script.
#[derive(Debug, Default)]
pub(super) struct Header {
    /// The program of the `#!` line and its argument, if there is one.
    pub(super) interpreter: Vec<Vec<u8>>,
    pub(super) homing: Directives,
    pub(super) sbatch: Directives,
    lacks_srun: bool,
}

impl Header {
    /// Parses the start of a file. A compiled program has an empty header.
    pub(super) fn parse(text: &[u8]) -> Header {
        if text.starts_with(b"\x7fELF") {
            return Header::default();
        }
        Header {
            interpreter: script::interpreter(text),
            homing: Directives::find(text, "#HOMING"),
            sbatch: Directives::find(text, "#SBATCH"),
            lacks_srun: script::lacks_srun(text),
        }
    }

    /// Returns whether the script has any `#SBATCH` line, even one that comes too late.
    pub(super) fn is_for_slurm(&self) -> bool {
        !self.sbatch.lines.is_empty() || self.sbatch.late_line.is_some()
    }

    /// Returns warnings about lines that will not have the effect that their author expects.
    pub(super) fn warnings(&self, applies_sbatch: bool) -> Vec<String> {
        let mut warnings: Vec<String> = self.homing.warnings().collect();
        if applies_sbatch {
            warnings.extend(self.lacks_srun.then(|| script::SRUN_ADVICE.to_owned()));
        } else if !self.sbatch.lines.is_empty() {
            warnings.push("its #SBATCH lines are ignored; to apply them, submit it with --sbatch".to_owned());
        }
        warnings
    }
}
