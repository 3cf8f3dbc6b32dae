//! Rewrites Slurm's placeholders in file names as homing's, which every release knows.

use cluster::queue::limits::PATH_BYTES;
use machine::accounts::look_up_user_name;

/// The values for Slurm's placeholders in file names.
pub(super) struct FileNames<'a> {
    pub(super) job_name: &'a str,
    pub(super) is_array: bool,
}

impl FileNames<'_> {
    /// Rewrites a file name with homing's placeholders. Warns of those that have no exact equivalent.
    pub(super) fn translate(&self, pattern: &str, warnings: &mut Vec<String>) -> String {
        let (mut name, mut rest) = (String::new(), pattern);
        // A name that is too long is refused later, however much longer it would get.
        while let Some((before, after)) = rest.split_once('%').filter(|_| name.len() <= PATH_BYTES.max) {
            name.push_str(before);
            let unpadded = after.trim_start_matches(|c: char| c.is_ascii_digit());
            let mut characters = unpadded.chars();
            let letter = characters.next();
            rest = characters.as_str();
            let written = &after[..after.len() - rest.len()];
            if unpadded.len() < after.len() {
                warnings.push(format!("the padding in %{written} is ignored"));
            }
            name.push_str(&match letter {
                // Slurm gives each task of an array a job number of its own.
                Some('j' | 'J') if self.is_array => "%j_%a".to_owned(),
                Some('j' | 'J' | 'A') => "%j".to_owned(),
                Some('a') => "%a".to_owned(),
                Some('x') => self.job_name.replace('%', "%%"),
                Some('u') => look_up_user_name(rustix::process::geteuid().as_raw()).replace('%', "%%"),
                Some('%') | None => "%%".to_owned(),
                Some(_) => {
                    warnings.push(format!("%{written} in a file name is ignored"));
                    format!("%%{written}")
                }
            });
        }
        name + rest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_translated() {
        let mut ignored = Vec::new();
        for (pattern, is_array, expected) in [
            ("%x-%j.out", false, "a%%b-%j.out"),
            ("%j.out", true, "%j_%a.out"),
            ("%A/%3a%%", true, "%j/%a%%"),
            ("%N.%ä%", false, "%%N.%%ä%%"),
        ] {
            let names = FileNames { job_name: "a%b", is_array };
            assert_eq!(names.translate(pattern, &mut ignored), expected);
        }
        let expected = ["the padding in %3a", "%N in a file name", "%ä in a file name"];
        assert_eq!(ignored, expected.map(|what| format!("{what} is ignored")));
    }
}
