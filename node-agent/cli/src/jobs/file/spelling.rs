//! Rewrites the spellings that a job file may use into the one that [`JobFile`](super::JobFile) declares. Keys and
//! values keep their positions, so that errors point into the user's text.

use std::collections::BTreeSet;

use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use super::{JobFileError, error_at_offset};
use crate::tilde;

type Value<'t> = Spanned<DeValue<'t>>;

/// Normalizes the keys and values of `table`, which was parsed from `text`.
pub(super) fn normalize<'t>(text: &'t str, table: DeTable<'t>) -> Result<DeTable<'t>, JobFileError> {
    let mut entries: Vec<_> = table.into_iter().collect();
    // In the order of the file, so that a duplicate is reported where it is repeated.
    entries.sort_by_key(|(key, _)| key.span().start);
    let (mut normalized, mut settings) = (DeTable::new(), BTreeSet::new());
    for (key, mut value) in entries {
        let name = key.get_ref().to_ascii_lowercase().replace('_', "-");
        if !settings.insert(if name == "time" { "time-limit".to_owned() } else { name.clone() }) {
            return Err(error_at_offset(text, key.span().start, &format!("`{name}` is set twice")));
        }
        normalize_value(text, &name, &mut value)?;
        normalized.insert(Spanned::new(key.span(), name.into()), value);
    }
    Ok(normalized)
}

fn normalize_value<'t>(text: &'t str, key: &str, value: &mut Value<'t>) -> Result<(), JobFileError> {
    match key {
        "command" => {
            if let DeValue::Array(words) = value.get_mut() {
                words.iter_mut().for_each(|word| quote(text, word));
                // An argument may be meant for another machine or be no path at all, so it keeps its `~`.
                words.first_mut().map_or(Ok(()), |program| expand_tilde(text, program))?;
            }
        }
        "env" => {
            if let DeValue::Table(variables) = value.get_mut() {
                variables.iter_mut().for_each(|(_, variable)| quote(text, variable));
            }
        }
        "begin" | "job-name" => quote(text, value),
        "time" | "time-limit" | "mem" | "mem-limit" if !value.get_ref().is_str() => {
            quote(text, value);
            if let DeValue::String(amount) = value.get_mut() {
                amount.to_mut().retain(|character| character != '_');
            }
        }
        "array" => join_indices(text, value)?,
        "cpus" | "gpus" | "priority" | "retries" | "env-all" | "no-file-cache" | "no-recovery" | "hold"
        | "append" | "preemptible" => unquote(text, value),
        "after" | "after-any" | "node" | "not-node" | "resource" | "label" => make_list(value),
        "workdir" | "stdin" | "stdout" | "stderr" => expand_tilde(text, value)?,
        _ => {}
    }
    Ok(())
}

/// Replaces a number, a boolean or a time with the string that the user wrote, so that `3.10` does not become `3.1`.
fn quote<'t>(text: &'t str, value: &mut Value<'t>) {
    if !matches!(value.get_ref(), DeValue::String(_) | DeValue::Array(_) | DeValue::Table(_))
        && let Some(written) = text.get(value.span())
    {
        *value.get_mut() = DeValue::String(written.into());
    }
}

/// Replaces a string that contains only an integer or a boolean with that value.
fn unquote<'t>(text: &'t str, value: &mut Value<'t>) {
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric());
    if value.get_ref().as_str().is_some_and(is_word)
        && let Some(written) = text.get(value.span())
        && let Ok(bare) = DeValue::parse(written.trim_matches(['"', '\'']))
        && (bare.get_ref().is_integer() || bare.get_ref().is_bool())
    {
        *value.get_mut() = bare.into_inner();
    }
}

/// Replaces a single value with a list. As on the command line, commas separate the items of a string.
fn make_list<'t>(value: &mut Value<'t>) {
    let span = value.span();
    let items: Vec<DeValue<'t>> = match value.get_ref() {
        DeValue::Array(_) => return,
        DeValue::String(items) => {
            items.split(',').map(|item| DeValue::String(item.trim().to_owned().into())).collect()
        }
        single => vec![single.clone()],
    };
    let list: DeArray<'t> = items.into_iter().map(|item| Spanned::new(span.clone(), item)).collect();
    *value.get_mut() = DeValue::Array(list);
}

/// Replaces a list of task indices with the string that `--array` takes.
fn join_indices(text: &str, value: &mut Value<'_>) -> Result<(), JobFileError> {
    let indices: Option<Vec<String>> = match value.get_ref() {
        DeValue::Integer(_) => {
            let message =
                "a number could be a count or an index: write \"0-9\" for ten tasks, or \"9\" for one";
            return Err(error_at_offset(text, value.span().start, message));
        }
        DeValue::Array(items) => {
            items.iter().map(|item| item.get_ref().as_integer().map(ToString::to_string)).collect()
        }
        _ => None,
    };
    if let Some(indices) = indices {
        *value.get_mut() = DeValue::String(indices.join(",").into());
    }
    Ok(())
}

fn expand_tilde(text: &str, value: &mut Value<'_>) -> Result<(), JobFileError> {
    let at = value.span().start;
    if let DeValue::String(path) = value.get_mut() {
        *path = tilde::expand(path).map_err(|error| error_at_offset(text, at, &error.to_string()))?.into();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::{CommandLine, JobFile, JobRef, NodeName, parse};

    fn parse_keys(keys: &str) -> JobFile {
        parse(&format!("command = 'a'\n{keys}\n")).unwrap_or_else(|error| panic!("{keys}: {error}"))
    }

    #[test]
    fn amounts_need_no_quotes_and_counts_may_have_them() {
        for keys in ["time-limit = 5400", "time_limit = 5_400", "TIME_LIMIT = '90m'", "time-limit = 01:30:00"]
        {
            assert_eq!(parse_keys(keys).time_limit.map(|limit| limit.0), Some(Duration::from_secs(5400)));
        }
        let file = parse_keys("mem = 2_097_152\ncpus = \"2\"\nenv_all = true\narray = [1, 3, 5]");
        assert_eq!((file.mem.map(|mem| mem.0), file.cpus), ("2097152".parse().ok(), Some(2)));
        assert_eq!(file.array.map(|array| array.0), "1-5:2".parse().ok());
        assert!(file.env_all && !parse_keys("").env_all);
        assert!(parse_keys("no_file_cache = true").no_file_cache && !file.no_file_cache);
    }

    #[test]
    fn variables_and_arguments_keep_their_spelling() {
        let file = parse_keys("[env]\nmy_n = 4\nPY = 3.10\nON = true\nDAY = 2024-01-02");
        let env: Vec<String> = file.env.iter().map(|(key, value)| format!("{}={}", key.0, value.0)).collect();
        assert_eq!(env, ["DAY=2024-01-02", "ON=true", "PY=3.10", "my_n=4"]);
        let words = ["sleep", "0.50", "~/a"].map(String::from).to_vec();
        assert_eq!(parse("command = ['sleep', 0.50, '~/a']").unwrap().command, CommandLine::Words(words));
    }

    #[test]
    fn a_single_value_is_a_list() {
        let file = parse_keys("after = 1\nafter_any = 'a, 2'\nnode = 'alpha'\nnot_node = 'bravo'");
        assert_eq!(file.after, [JobRef("1".into())]);
        assert_eq!(file.after_any, [JobRef("a".into()), JobRef("2".into())]);
        assert_eq!((file.node, file.not_node.len()), (vec![NodeName("alpha".into())], 1));
    }

    #[test]
    fn paths_may_start_at_a_home_directory() {
        let home = machine::accounts::look_up_home_directory("root").unwrap();
        let path = home.join("a").display().to_string();
        let file = parse("command = ['~root/a']\nstdout = '~root/a'").unwrap();
        assert_eq!(file.stdout.unwrap().into_inner().0, path);
        assert_eq!(file.command, CommandLine::Words(vec![path]));
    }
}
