//! Warnings about flags and directives that have no effect where the user has put them.

use std::path::Path;

use super::encoding::SHELLS;
use super::header::Header;
use super::read_start;
use crate::cli::jobs::args::SubmitArgs;
use crate::cli::text_file::TextFile;

/// Returns the warnings for a command such as `bash job.sh`, whose script is only an argument.
pub(super) fn for_interpreted_script(args: &SubmitArgs, dir: &Path) -> Vec<String> {
    let Some((program, arguments)) = args.command.split_first() else { return Vec::new() };
    let program = Path::new(program).file_name().unwrap_or_default().to_string_lossy();
    let unversioned = program.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    if !SHELLS.contains(&unversioned) && !OTHER_INTERPRETERS.contains(&unversioned) {
        return Vec::new();
    }
    let script = arguments.iter().find_map(|word| Some((Path::new(word), read_start(&dir.join(word))?)));
    let Some((name, saved)) = script else { return Vec::new() };
    let decoded = TextFile::decode(&saved);
    let header = Header::parse(decoded.as_ref().map_or(saved.as_slice(), TextFile::as_bytes));
    let mut warnings = Vec::new();
    for (keyword, lines, flag) in
        [("#HOMING", &header.homing, ""), ("#SBATCH", &header.sbatch, " with --sbatch")]
    {
        if !lines.is_empty() {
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
