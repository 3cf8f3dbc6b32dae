//! The process filter: conditions such as `user=ana at=bravo`, or plain words to search for in the command.

use protocol::view::Process;

/// Conditions that a process must all meet to be shown; an empty filter shows every process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Filter {
    /// The filter as the user typed it.
    pub(crate) text: String,
    conditions: Vec<(FilterField, String)>,
}

/// The process field that a condition tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
enum FilterField {
    /// A bare word, which matches part of the command or the whole PID.
    #[strum(disabled)]
    Word,
    Pid,
    Command,
    User,
    Home,
    At,
    State,
}

/// Error for a filter that names an unknown field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown filter field `{0}`; use pid, command, user, home, at or state")]
pub(crate) struct UnknownFilterField(String);

impl Filter {
    /// Parses a filter typed by the user: conditions are separated by spaces, alternative values by commas.
    pub(crate) fn parse(text: &str) -> Result<Filter, UnknownFilterField> {
        let conditions = text.split_whitespace().map(parse_condition).collect::<Result<_, _>>()?;
        Ok(Filter { text: text.trim().to_owned(), conditions })
    }

    /// Returns whether `process` meets all conditions.
    pub(crate) fn matches(&self, process: &Process) -> bool {
        self.conditions.iter().all(|(field, values)| {
            values.split(',').any(|value| match field {
                FilterField::Word => command_contains(process, value) || process.pid.to_string() == value,
                FilterField::Pid => process.pid.to_string() == value,
                FilterField::Command => command_contains(process, value),
                FilterField::User => process.user == value,
                FilterField::Home => process.home == value,
                FilterField::At => process.at == value,
                FilterField::State => process.state.label() == value,
            })
        })
    }
}

fn parse_condition(word: &str) -> Result<(FilterField, String), UnknownFilterField> {
    let Some((name, values)) = word.split_once('=') else { return Ok((FilterField::Word, word.to_owned())) };
    Ok((name.parse().map_err(|_| UnknownFilterField(name.to_owned()))?, values.to_owned()))
}

/// Returns whether the command line of `process` contains `part`, ignoring case.
fn command_contains(process: &Process, part: &str) -> bool {
    process.command.to_lowercase().contains(&part.to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;

    #[test]
    fn conditions_are_joined_by_and_values_by_or() {
        let mut process = sample::sample_process(41207, "Blender -b", "alpha", "bravo");
        process.user = "ana".into();
        for (text, expected) in [
            ("", true),
            ("blend", true),
            ("41207", true),
            ("4120", false),
            ("user=ana at=bravo", true),
            ("user=ana at=alpha", false),
            ("user=li,ana", true),
            ("state=away", true),
            ("state=home", false),
            ("home=alpha command=blender", true),
            ("pid=41207", true),
            ("xz", false),
        ] {
            assert_eq!(Filter::parse(text).unwrap().matches(&process), expected, "{text:?}");
        }
    }

    #[test]
    fn the_error_names_the_unknown_field() {
        let error = Filter::parse("user=ana colour=red").unwrap_err();
        assert!(error.to_string().contains("`colour`"), "{error}");
    }
}
