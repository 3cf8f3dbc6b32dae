//! Parses the system call logs of generated test programs and compares two runs.

use std::collections::BTreeMap;
use std::fmt;

/// The log lines of one run, keyed by program seed, actor and line number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallLog(BTreeMap<[u32; 3], String>);

/// The first point at which an actor behaved differently from the native run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deviation {
    /// Seed of the generated program.
    pub seed: u32,
    /// The actor's log line in the native run.
    pub native: String,
    /// The actor's log line in the other run; `None` if it did not get that far.
    pub other: Option<String>,
}

impl CallLog {
    /// Parses lines of the form `SEED.ACTOR.LINE text`; any other line continues the previous one.
    #[must_use]
    pub fn parse(text: &str) -> CallLog {
        let mut lines = BTreeMap::new();
        for line in text.lines() {
            let (key, entry) = line.split_once(' ').unwrap_or((line, ""));
            let mut numbers = key.split('.').map(str::parse);
            if let (Some(Ok(seed)), Some(Ok(actor)), Some(Ok(number))) =
                (numbers.next(), numbers.next(), numbers.next())
            {
                lines.insert([seed, actor, number], entry.to_owned());
            } else if let Some(mut last) = lines.last_entry() {
                last.get_mut().push_str(line);
            }
        }
        CallLog(lines)
    }

    /// Returns the number of lines.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no lines.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keeps only the lines that `other` has too, since lines that vary between native runs cannot be compared.
    pub fn keep_common(&mut self, other: &CallLog) {
        self.0.retain(|key, entry| other.0.get(key) == Some(entry));
    }

    /// Returns each actor's first deviation in `other`; later ones may be mere consequences of it.
    #[must_use]
    pub fn deviations(&self, other: &CallLog) -> Vec<Deviation> {
        let mut found = Vec::new();
        let mut last = None;
        for (&[seed, actor, number], native) in &self.0 {
            let entry = other.0.get(&[seed, actor, number]);
            if entry != Some(native) && last != Some([seed, actor]) {
                last = Some([seed, actor]);
                found.push(Deviation { seed, native: native.clone(), other: entry.cloned() });
            }
        }
        found
    }
}

impl fmt::Display for Deviation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let other = self.other.as_deref().unwrap_or("nothing");
        write!(f, "program {}\n  natively  {}\n  here      {other}", self.seed, self.native)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_deviation_of_an_actor_is_reported() {
        let native = CallLog::parse("1.0.0 a\n1.0.1 b\n1.0.2 c\n1.2.0 d\n2.0.0 e\n");
        assert_eq!(native.deviations(&native), []);
        let other = CallLog::parse("1.0.0 a\n1.0.1 x\n1.0.2 y\n1.2.0 d\n");
        let seen: Vec<_> = native.deviations(&other).into_iter().map(|one| (one.seed, one.native)).collect();
        assert_eq!(seen, [(1, "b".to_owned()), (2, "e".to_owned())]);
    }

    #[test]
    fn lines_that_vary_natively_are_not_compared() {
        let mut native = CallLog::parse("1.0.0 a\n1.0.1 now 5\n1.0.2 c\n");
        native.keep_common(&CallLog::parse("1.0.0 a\n1.0.1 now 6\n1.0.2 c\n"));
        assert_eq!(native.len(), 2);
        assert_eq!(native.deviations(&CallLog::parse("1.0.0 a\n1.0.1 now 7\n1.0.2 c\n")), []);
    }

    #[test]
    fn the_order_of_the_lines_does_not_matter() {
        let one = CallLog::parse("1.0.0 a\n1.1.0 b\n");
        assert_eq!(one, CallLog::parse("1.1.0 b\n1.0.0 a\n"));
    }
}
