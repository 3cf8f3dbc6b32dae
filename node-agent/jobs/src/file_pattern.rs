//! Expands the placeholders in the file names of Slurm's scripts, as listed in sbatch(1).

use cluster::queue::{Job, OsBytes};

/// The values of the placeholders.
#[derive(Clone, Copy, Debug, Default)]
pub struct PatternValues<'a> {
    /// The number of the job, or of the whole array: `%A`.
    pub job: u64,
    /// The task's index, in an array: `%a`.
    pub index: Option<u32>,
    /// The task's own number: `%j`.
    pub number: u64,
    /// The job's name: `%x`.
    pub name: &'a str,
    /// The owner's name: `%u`.
    pub user: &'a str,
    /// The name of the task's home: `%N`.
    pub node: &'a str,
    /// The number of the step, or `None` for the script itself: `%s`.
    pub step: Option<u32>,
    /// The rank within the step: `%t`.
    pub rank: u32,
}

impl<'a> PatternValues<'a> {
    /// Returns the values for the script of a task whose home is `node`.
    #[must_use]
    pub fn of_task(job: &'a Job, index: u32, node: &'a str) -> PatternValues<'a> {
        PatternValues {
            job: job.id,
            index: job.spec.array.is_some().then_some(index),
            number: job.task_number(index),
            name: job.spec.any_name().unwrap_or_default(),
            user: job.owner.name.as_deref().unwrap_or_default(),
            node,
            step: None,
            rank: 0,
        }
    }

    /// Returns the file name for a pattern. A name that is too long for any file is cut, but stays too long.
    #[must_use]
    pub fn expand(&self, pattern: &[u8]) -> OsBytes {
        if pattern.contains(&b'\\') {
            return pattern.iter().copied().filter(|byte| *byte != b'\\').collect();
        }
        let (mut name, mut rest) = (Vec::new(), pattern);
        while let Some(at) =
            rest.iter().position(|byte| *byte == b'%').filter(|_| name.len() <= PATH_BYTES_MAX)
        {
            name.extend_from_slice(&rest[..at]);
            let digits = rest[at + 1..].iter().take_while(|byte| byte.is_ascii_digit()).count();
            let (placeholder, after) = rest[at..].split_at((digits + 2).min(rest.len() - at));
            let width = String::from_utf8_lossy(&placeholder[1..=digits]).parse().unwrap_or(0);
            let value =
                placeholder.get(digits + 1).and_then(|letter| self.value(*letter, WIDTH_MAX.min(width)));
            name.extend_from_slice(value.as_ref().map_or(placeholder, String::as_bytes));
            rest = after;
        }
        name.extend_from_slice(rest);
        name.truncate(PATH_BYTES_MAX + 1);
        name
    }

    fn value(&self, letter: u8, width: usize) -> Option<String> {
        let padded = |number: u64| format!("{number:0width$}");
        Some(match (letter, self.step) {
            (b'%', _) => "%".to_owned(),
            (b'A', _) => padded(self.job),
            (b'a', _) => padded(self.index.unwrap_or(NO_INDEX).into()),
            (b'J', Some(step)) => format!("{}.{step}", padded(self.number)),
            (b'j' | b'J', _) => padded(self.number),
            (b'N', _) => self.node.to_owned(),
            (b'n', _) => padded(0),
            (b's', Some(step)) => padded(step.into()),
            (b's', None) => "batch".to_owned(),
            (b't', _) => padded(self.rank.into()),
            (b'u', _) => self.user.to_owned(),
            (b'x', _) => self.name.to_owned(),
            _ => return None,
        })
    }
}

/// Returns whether a pattern gives each task of an array its own file.
#[must_use]
pub fn differs_by_task(pattern: &[u8]) -> bool {
    let name = |index: u32| {
        PatternValues { index: Some(index), number: index.into(), ..PatternValues::default() }.expand(pattern)
    };
    name(0) != name(1)
}

/// Slurm's value for `%a` outside an array.
const NO_INDEX: u32 = 4_294_967_294;

const WIDTH_MAX: usize = 10;
const PATH_BYTES_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_have_slurms_meaning() {
        let values = PatternValues {
            job: 6,
            index: Some(2),
            number: 8,
            name: "a%j",
            node: "n1",
            ..Default::default()
        };
        for (pattern, name) in [
            ("%A_%3a.%j", "6_002.8"),
            ("%x.%N.%s.%J", "a%j.n1.batch.8"),
            ("100%%%q%5", "100%%q%5"),
            ("\\%j", "%j"),
            ("%", "%"),
        ] {
            assert_eq!(values.expand(pattern.as_bytes()), name.as_bytes(), "{pattern}");
        }
        assert_eq!(values.expand(&b"%x".repeat(30_000)).len(), PATH_BYTES_MAX + 1);
        assert_eq!([&b"%j"[..], b"%2a", b"%A", b"%%a"].map(differs_by_task), [true, true, false, false]);
    }
}
