//! Filters: conditions on columns, such as `user=ana at=bravo`, or plain words to search for in all of them.

use itertools::Itertools;

use super::spec::{Column, Value, Width};
use crate::data::Data;

/// Conditions that a row must all meet to be shown.
#[derive(Clone, Debug, Default)]
pub(crate) struct Filter {
    /// The filter as the user typed it.
    pub(crate) text: String,
    /// The index of a column, or `None` for any, and the alternative values in lower case.
    conditions: Vec<(Option<usize>, Vec<String>)>,
}

/// Error for a filter that names an unknown field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown filter field `{name}`; use {known}")]
pub(crate) struct UnknownFilterField {
    name: String,
    known: String,
}

impl Filter {
    /// Parses a filter typed by the user: conditions are separated by spaces, alternative values by commas.
    pub(crate) fn parse(text: &str, columns: &[Column]) -> Result<Filter, UnknownFilterField> {
        let mut conditions = Vec::new();
        for word in text.split_whitespace() {
            let (column, values) = match word.split_once('=') {
                Some((name, values)) => (Some(find_column(name, columns)?), values),
                None => (None, word),
            };
            let values: Vec<String> =
                values.split(',').filter(|value| !value.is_empty()).map(str::to_lowercase).collect();
            // A condition that is still being typed hides nothing.
            if !values.is_empty() {
                conditions.push((column, values));
            }
        }
        Ok(Filter { text: text.trim().to_owned(), conditions })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// Returns whether the row with this index meets all conditions.
    pub(super) fn matches(&self, columns: &[Column], data: &Data, index: usize) -> bool {
        let has = |column: &Column, wanted: &[String], is_search: bool| {
            let value = (column.value)(data, index);
            wanted.iter().any(|wanted| value_matches(value, wanted, is_search))
        };
        self.conditions.iter().all(|(column, wanted)| match column.map(|column| &columns[column]) {
            Some(column) => has(column, wanted, matches!(column.width, Width::Flexible(_))),
            None => columns.iter().any(|column| column.is_filterable && has(column, wanted, true)),
        })
    }
}

/// Returns the names that filters can use with these columns.
pub(crate) fn field_names(columns: &[Column]) -> String {
    columns.iter().filter_map(Column::field_name).join(", ").to_lowercase()
}

fn find_column(name: &str, columns: &[Column]) -> Result<usize, UnknownFilterField> {
    let is_named =
        |column: &Column| column.field_name().is_some_and(|field| field.eq_ignore_ascii_case(name));
    let unknown = || UnknownFilterField { name: name.to_owned(), known: field_names(columns) };
    columns.iter().position(is_named).ok_or_else(unknown)
}

/// A search matches any part of a text. Otherwise one of its words must match, or be a task of the wanted job.
fn value_matches(value: Value<'_>, wanted: &str, is_search: bool) -> bool {
    match value {
        Value::Id(id) => wanted.parse::<u32>() == Ok(id),
        Value::Text(text) if text.is_ascii() => text_matches(text, wanted, is_search),
        Value::Text(text) => text_matches(&text.to_lowercase(), wanted, is_search),
        _ => false,
    }
}

fn text_matches(text: &str, wanted: &str, is_search: bool) -> bool {
    if is_search {
        return text
            .as_bytes()
            .windows(wanted.len())
            .any(|part| part.eq_ignore_ascii_case(wanted.as_bytes()));
    }
    let is_task =
        |word: &str| word.split_once('_').is_some_and(|(job, _)| job == wanted && job.parse::<u64>().is_ok());
    text.split(' ').any(|word| word.eq_ignore_ascii_case(wanted) || is_task(word))
}
