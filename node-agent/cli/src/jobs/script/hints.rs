//! Warnings about flags and directives that have no effect where the user has put them.

use std::path::{Path, PathBuf};

use super::encoding::SHELLS;
use super::header::Header;
use super::read_start;
use crate::jobs::args::SubmitArgs;
use crate::text_file::TextFile;

/// Returns the name and text of the script in a command such as `bash job.sh`, where it is only an argument.
pub(super) fn find_interpreted_script(args: &SubmitArgs, dir: &Path) -> Option<(PathBuf, Vec<u8>)> {
    let (program, arguments) = args.command.split_first()?;
    let program = Path::new(program).file_name()?.to_string_lossy();
    let unversioned = program.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    if !SHELLS.contains(&unversioned) && !OTHER_INTERPRETERS.contains(&unversioned) {
        return None;
    }
    let (name, saved) = arguments.iter().find_map(|word| Some((word, read_start(&dir.join(word))?)))?;
    let decoded = TextFile::decode(&saved).map(|text| text.as_bytes().to_vec());
    Some((name.into(), decoded.unwrap_or(saved)))
}

/// Returns the warnings for the script `name`, which is an argument of `program`.
pub(super) fn for_interpreted_script(
    args: &SubmitArgs,
    program: &Path,
    name: &Path,
    header: &Header,
) -> Vec<String> {
    let program = program.file_name().unwrap_or_default().display();
    let mut warnings = Vec::new();
    for (keyword, directives, flag) in
        [("#HOMING", &header.homing, ""), ("#SBATCH", &header.sbatch, " with --sbatch")]
    {
        if !directives.lines.is_empty() {
            warnings.push(format!(
                "{}: its {keyword} lines are ignored, because it is an argument of {program}; to apply them, start it \
                 with a `#!` line and submit the script itself{flag}",
                name.display()
            ));
        }
    }
    warnings.extend(for_misplaced_wait(args, name));
    warnings
}

/// Returns a warning if `--wait` follows the script's name, and so goes to the script.
pub(super) fn for_misplaced_wait(args: &SubmitArgs, script: &Path) -> Option<String> {
    let is_misplaced = !args.wait && args.command.iter().any(|word| word == "--wait");
    is_misplaced.then(|| {
        format!(
            "--wait is passed to {}; to wait for the job, put it directly after `submit`",
            script.display()
        )
    })
}

const OTHER_INTERPRETERS: [&str; 8] = ["python", "pypy", "perl", "ruby", "Rscript", "julia", "node", "php"];
