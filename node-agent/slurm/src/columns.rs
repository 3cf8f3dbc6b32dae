//! The format strings of `squeue` and `sinfo`.

use std::fmt::Write;

use cluster::queue::limits::Limit;
use itertools::Itertools;
use transport::escape;

use crate::getopt::{Given, OptionError};

/// A property of a row of type `R`.
pub(crate) struct Field<R> {
    /// Its letter in `--format`, or a space if it has none.
    pub(crate) letter: char,
    /// Its name in `--Format`.
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    pub(crate) kind: FieldKind,
    pub(crate) value: fn(&R) -> String,
}

/// Where the value of a field comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldKind {
    Plain,
    /// A user has chosen it.
    Text,
    /// A user has chosen it, and only that user and root may read it.
    PrivateText,
    /// The value is computed from all the nodes in a row of `sinfo`.
    Sum,
}

impl<R> Field<R> {
    pub(crate) const fn new(
        letter: char,
        name: &'static str,
        title: &'static str,
        kind: FieldKind,
        value: fn(&R) -> String,
    ) -> Field<R> {
        Field { letter, name, title, kind, value }
    }
}

/// A parsed format string.
pub(crate) struct Layout<R: 'static> {
    prefix: String,
    columns: Vec<Column<R>>,
    /// The characters by which a reader may split a line.
    separators: Vec<char>,
}

struct Column<R: 'static> {
    field: &'static Field<R>,
    /// The exact width, or 0 for that of the value.
    width: usize,
    is_right_aligned: bool,
    suffix: String,
}

impl<R> Layout<R> {
    /// Parses the value of `--format` or `--Format`.
    pub(crate) fn of_option(fields: &'static [Field<R>], given: &Given) -> Result<Layout<R>, OptionError> {
        given.check(FORMAT_BYTES, given.text()?.len())?;
        let parsed = match given.name {
            "Format" => Layout::with_names(fields, given.text()?),
            _ => Layout::with_letters(fields, given.text()?),
        };
        let layout =
            parsed.map_err(|field| given.invalid(format!("the field `{field}` is not supported")))?;
        given.check(COLUMNS, layout.columns.len()).map(|()| layout)
    }

    /// Parses a format such as `%.18i %j`. The error is the unknown field.
    pub(crate) fn with_letters(fields: &'static [Field<R>], format: &str) -> Result<Layout<R>, String> {
        let mut parts = format.split('%');
        let prefix = parts.next().unwrap_or_default().to_owned();
        let columns = parts.map(|part| {
            let (is_right_aligned, width, rest) = split_width(part);
            let mut rest = rest.chars();
            let letter = rest.next().filter(|letter| *letter != ' ' && !part.starts_with("all"));
            let field = fields.iter().find(|field| Some(field.letter) == letter).ok_or(format!("%{part}"))?;
            Ok(Column {
                field,
                width: width.unwrap_or(0),
                is_right_aligned,
                suffix: rest.as_str().to_owned(),
            })
        });
        Ok(Layout::new(prefix, columns.collect::<Result<_, String>>()?))
    }

    /// Parses a format such as `JobID:.8,Name:|`, and skips empty items as Slurm does. The error is the unknown field.
    fn with_names(fields: &'static [Field<R>], format: &str) -> Result<Layout<R>, String> {
        let columns = format.split(',').filter(|part| !part.is_empty()).map(|part| {
            let (name, size) = part.split_once(':').unwrap_or((part, "20"));
            let (is_right_aligned, width, suffix) = split_width(size);
            let field = fields.iter().find(|field| field.name.eq_ignore_ascii_case(name)).ok_or(name)?;
            Ok(Column { field, width: width.unwrap_or(0), is_right_aligned, suffix: suffix.to_owned() })
        });
        Ok(Layout::new(String::new(), columns.collect::<Result<_, String>>()?))
    }

    fn new(prefix: String, columns: Vec<Column<R>>) -> Layout<R> {
        let literals =
            columns.iter().flat_map(|column| column.suffix.chars().chain((column.width > 0).then_some(' ')));
        let separators = literals.filter(|c| columns.len() > 1 && !c.is_alphanumeric()).unique().collect();
        Layout { prefix, columns, separators }
    }

    /// Uses these fields in place of those that have the same names.
    pub(crate) fn replace_fields(&mut self, fields: &'static [Field<R>]) {
        for column in &mut self.columns {
            column.field =
                fields.iter().find(|field| field.name == column.field.name).unwrap_or(column.field);
        }
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = &'static Field<R>> {
        self.columns.iter().map(|column| column.field)
    }

    pub(crate) fn header(&self) -> String {
        self.line(|field| field.title.to_owned())
    }

    pub(crate) fn row(&self, row: &R) -> String {
        self.line(|field| match field.kind {
            FieldKind::Plain | FieldKind::Sum => (field.value)(row),
            FieldKind::Text | FieldKind::PrivateText => one_field(&(field.value)(row), &self.separators),
        })
    }

    fn line(&self, value: impl Fn(&Field<R>) -> String) -> String {
        let mut output = self.prefix.clone();
        for &Column { field, width, is_right_aligned, ref suffix } in &self.columns {
            let text = value(field);
            // Writing to a string cannot fail.
            let _ = match (width, is_right_aligned) {
                (0, _) => output.write_str(&text),
                (_, true) => write!(output, "{text:>width$.width$}"),
                (_, false) => write!(output, "{text:width$.width$}"),
            };
            output.push_str(suffix);
        }
        output + "\n"
    }
}

/// Splits `[.][WIDTH]REST`.
fn split_width(text: &str) -> (bool, Option<usize>, &str) {
    let size = text.strip_prefix('.');
    let (is_right_aligned, text) = (size.is_some(), size.unwrap_or(text));
    let (digits, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    (is_right_aligned, digits.parse::<usize>().ok().map(|width| width.min(WIDTH_MAX)), rest)
}

/// Returns a user's text so that it adds neither a line nor a field to output that has these separators.
pub(crate) fn one_field(text: &str, separators: &[char]) -> String {
    let splits_at_spaces = separators.iter().any(|c| c.is_whitespace());
    let filler = if separators.contains(&'_') { "" } else { "_" };
    // Python also ends a line at Unicode's separators.
    let is_separator = |c: char| {
        separators.contains(&c)
            || splits_at_spaces && c.is_whitespace()
            || matches!(c, '\u{2028}' | '\u{2029}')
    };
    escape::line(text).replace(is_separator, filler)
}

pub(crate) const WIDTH_MAX: usize = 4096;

/// The fields of a line, or the keys by which lines are sorted. Each is paid for in every row.
pub(crate) const COLUMNS: Limit = Limit { max: 256, what: "fields" };

/// The length of a format string, or of a delimiter.
pub(crate) const FORMAT_BYTES: Limit = Limit { max: 4096, what: "bytes in a format or delimiter" };

#[cfg(test)]
mod tests {
    use super::*;

    const FIELDS: &[Field<&str>] = &[
        Field::new('i', "JobID", "JOBID", FieldKind::Plain, |_| "7_1".to_owned()),
        Field::new('j', "Name", "NAME", FieldKind::Text, |name| (*name).to_owned()),
    ];

    fn line(layout: Result<Layout<&'static str>, String>, name: &'static str) -> String {
        layout.unwrap().row(&name)
    }

    #[test]
    fn columns_are_cut_and_padded() {
        assert_eq!(line(Layout::with_letters(FIELDS, "x%.5i %2j."), "abc"), "x  7_1 ab.\n");
        assert_eq!(line(Layout::with_names(FIELDS, "jobid:4,Name:|"), "abc"), "7_1 abc|\n");
        assert_eq!(line(Layout::with_names(FIELDS, "JobID:|,,Name:|,"), "abc"), "7_1|abc|\n");
        assert_eq!(Layout::with_letters(FIELDS, "%i %5z").err().unwrap(), "%5z");
    }

    #[test]
    fn a_name_adds_no_line_or_field() {
        for (format, separator) in [("%j|%i", '|'), ("%j %i", ' '), ("%j,%i", ',')] {
            let text = line(Layout::with_letters(FIELDS, format), "a|b c,d\ne\u{2028}");
            assert_eq!((text.lines().count(), text.split(separator).count()), (1, 2), "{text}");
        }
        assert_eq!(line(Layout::with_letters(FIELDS, "%j"), "a|b c"), "a|b c\n");
    }
}
