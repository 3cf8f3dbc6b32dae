//! Converts the values of a job file to the text that the flags take.

use cluster::queue::SpecError;
use job_options::Form;
use toml::Spanned;
use toml::de::DeValue;

use super::{JobFileError, error_at_offset};
use crate::tilde;

type Value<'t> = Spanned<DeValue<'t>>;

/// Returns the program and its arguments. `text` is the whole file.
pub(super) fn command(text: &str, value: &Value<'_>) -> Result<Vec<String>, JobFileError> {
    match value.get_ref() {
        DeValue::String(line) => Ok(["/bin/sh", "-c", line].map(String::from).into()),
        DeValue::Array(words) => {
            let mut command =
                words.iter().map(|word| as_written(text, word)).collect::<Result<Vec<_>, _>>()?;
            // An argument may be meant for another machine or be no path at all, so it keeps its `~`.
            if let Some(program) = command.first_mut() {
                *program = tilde::expand(program).map_err(|error| invalid(text, &words[0], error))?;
            }
            Ok(command)
        }
        _ => Err(invalid(text, value, "`command` must be an array of strings, or one string for the shell")),
    }
}

/// Returns one value for each time that the flag would be given, with its offset in `text`.
pub(super) fn values(
    text: &str,
    form: Form,
    value: &Value<'_>,
) -> Result<Vec<(usize, String)>, JobFileError> {
    let at = value.span().start;
    let single = match (form, value.get_ref()) {
        (Form::Switch, _) => match as_written(text, value)?.as_str() {
            "true" => String::new(),
            "false" => return Ok(Vec::new()),
            _ => return Err(invalid(text, value, "the value must be true or false")),
        },
        (Form::List, DeValue::Array(items)) => {
            return items.iter().map(|item| Ok((item.span().start, as_amount(text, item)?))).collect();
        }
        (Form::List, _) => {
            return Ok(as_amount(text, value)?.split(',').map(|item| (at, item.trim().to_owned())).collect());
        }
        (Form::Variables, DeValue::Table(variables)) => {
            let define = |(key, value): (&Spanned<_>, _)| {
                let name = ToString::to_string(key.get_ref());
                if name.is_empty() || name.contains(['=', '\0']) {
                    return Err(invalid(text, key, SpecError::InvalidEnvName(name)));
                }
                Ok((at, format!("{name}={}", as_written(text, value)?)))
            };
            return variables.iter().map(define).collect();
        }
        (Form::Variables, _) => return Err(invalid(text, value, "the value must be a table")),
        (Form::Indices, DeValue::Integer(_)) => return Err(invalid(text, value, COUNT_OR_INDEX)),
        (Form::Indices, DeValue::Array(items)) => {
            items.iter().map(|item| as_amount(text, item)).collect::<Result<Vec<_>, _>>()?.join(",")
        }
        (Form::Amount, DeValue::String(word))
            if word.starts_with('0')
                && let Some(number) = DeValue::parse(word).ok().and_then(|bare| as_number(&bare)) =>
        {
            number.to_string()
        }
        (Form::Amount, _) => as_amount(text, value)?,
        (Form::Path, DeValue::String(_)) => {
            tilde::expand(&as_written(text, value)?).map_err(|error| invalid(text, value, error))?
        }
        (Form::Word, _) | (_, DeValue::String(_)) => as_written(text, value)?,
        _ => return Err(invalid(text, value, "the value must be a string")),
    };
    Ok(vec![(at, single)])
}

/// Returns a string, or what the user wrote for a number, a boolean or a time, so that `3.10` does not become `3.1`.
fn as_written(text: &str, value: &Value<'_>) -> Result<String, JobFileError> {
    match value.get_ref() {
        DeValue::String(string) if string.contains('\0') => Err(invalid(text, value, NUL_BYTE)),
        DeValue::String(string) => Ok(string.to_string()),
        DeValue::Array(_) | DeValue::Table(_) => Err(invalid(text, value, "expected a single value")),
        _ => Ok(text.get(value.span()).unwrap_or_default().to_owned()),
    }
}

/// Like [`as_written`], but returns an integer such as `5_400` in plain decimal digits.
fn as_amount(text: &str, value: &Value<'_>) -> Result<String, JobFileError> {
    as_number(value).map_or_else(|| as_written(text, value), |number| Ok(number.to_string()))
}

fn as_number(value: &Value<'_>) -> Option<u64> {
    value
        .get_ref()
        .as_integer()
        .and_then(|number| i128::from_str_radix(number.as_str(), number.radix()).ok()?.try_into().ok())
}

fn invalid<T>(text: &str, place: &Spanned<T>, message: impl ToString) -> JobFileError {
    error_at_offset(text, place.span().start, message)
}

const COUNT_OR_INDEX: &str =
    "a number could be a count or an index: write \"0-9\" for ten tasks, or \"9\" for one";
const NUL_BYTE: &str = "a string must not contain a NUL byte";

#[cfg(test)]
mod tests {
    use job_options::Draft;

    use super::super::parse;
    use super::super::tests::command;

    fn parse_keys(keys: &str) -> Draft {
        parse(&format!("command = 'a'\n{keys}\n")).unwrap_or_else(|error| panic!("{keys}: {error}"))
    }

    #[test]
    fn amounts_need_no_quotes_and_counts_may_have_them() {
        for keys in ["time-limit = 5400", "time_limit = 5_400", "TIME_LIMIT = '90m'", "time-limit = 01:30:00"]
        {
            assert_eq!(parse_keys(keys).spec.time_limit_ms, Some(5_400_000));
        }
        let file = parse_keys("mem = 2_097_152\ncpus = \"2\"\nenv_all = true\narray = [1, 3, 5]");
        assert_eq!((file.memory_bytes, file.cpus), (Some(2_097_152), Some(2)));
        assert_eq!(file.spec.array, "1-5:2".parse().ok());
        assert!(
            file.inherits_all
                && !parse_keys("").inherits_all
                && !parse_keys("env_all = 'false'").inherits_all
        );
        assert_eq!(parse_keys("no_file_cache = true").variables, [b"HOMING_FILE_CACHE=off"]);
        assert!(file.variables.is_empty());
        assert_eq!(parse_keys("cpus = '0x10'").cpus, Some(16));
    }

    #[test]
    fn variables_and_arguments_keep_their_spelling() {
        let file = parse_keys("[env]\nmy_n = 4\nPY = 3.10\nON = true\nDAY = 2024-01-02");
        assert_eq!(file.variables, ["DAY=2024-01-02", "ON=true", "PY=3.10", "my_n=4"].map(str::as_bytes));
        let file = parse("command = ['sleep', 0.50, '~/a']").unwrap();
        assert_eq!(file.spec.program, command(&["sleep", "0.50", "~/a"]));
    }

    #[test]
    fn a_single_value_is_a_list() {
        let file = parse_keys("after = 1\nafter_any = 'a, 2'\nnode = 'alpha'\nnot_node = 'bravo'");
        assert_eq!((&file.nodes, file.not_nodes.len()), (&vec!["alpha".to_owned()], 1));
        let job = file.into_job("/".as_ref(), std::iter::empty()).unwrap();
        assert_eq!(job.after, ["1"]);
        assert_eq!(job.after_any, ["a", "2"]);
    }

    #[test]
    fn paths_may_start_at_a_home_directory() {
        let home = machine::accounts::look_up_home_directory("root").unwrap();
        let path = home.join("a").display().to_string();
        let file = parse("command = ['~root/a']\nstdout = '~root/a'").unwrap();
        assert_eq!(file.spec.program, command(&[&path]));
        assert_eq!(file.spec.setting.stdout, Some(path.into_bytes()));
    }
}
