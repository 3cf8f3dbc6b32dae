//! The declaration of a table: where its rows come from, and what each column shows.

use std::cmp::Ordering;
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::data::{Data, Subject};
use crate::format::{
    format_age, format_byte_rate, format_bytes, format_cores, format_count, format_elapsed, format_gain,
};
use crate::text::Text;
use crate::theme::Tone;

/// The [`Column::hide_rank`] of a column that exists only for filters.
pub(crate) const NEVER_SHOWN: u8 = u8::MAX;

/// Declares a table.
#[derive(Debug)]
pub(crate) struct TableSpec {
    pub(crate) title: &'static str,
    /// Shown if there are no rows.
    pub(crate) placeholder: &'static str,
    pub(crate) columns: &'static [Column],
    /// Index of the column that shows how rows are nested.
    pub(crate) tree_column: usize,
    /// Returns a number that changes whenever the rows may have.
    pub(crate) revision: fn(&Data) -> u64,
    /// Returns all rows in their default order.
    pub(crate) rows: fn(&Data, RowOptions) -> Vec<Row>,
    /// Returns what the row with this [`Row::index`] is about.
    pub(crate) subject: for<'a> fn(&'a Data, usize) -> Subject<'a>,
}

/// The state of a table that decides which rows it has.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RowOptions {
    /// Key of the row that is unfolded.
    pub(crate) unfolded: Option<u64>,
    pub(crate) is_filtered: bool,
    pub(crate) is_flat: bool,
}

/// A reference to one item of the [`Data`]. Its cells are formatted only when it is drawn.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Row {
    /// Identifies the item across updates.
    pub(crate) key: u64,
    /// Locates the item in the current data; its meaning is up to the table.
    pub(crate) index: usize,
    /// The `index` of the row under which this one is nested.
    pub(crate) parent: Option<usize>,
    pub(crate) depth: u8,
    /// Bit `n` is set if the row's ancestor at depth `n`, or the row itself, has a later sibling.
    pub(crate) branches: u32,
}

impl Row {
    pub(crate) fn new(key: u64, index: usize, parent: Option<usize>) -> Row {
        Row { key, index, parent, ..Row::default() }
    }

    /// Returns one top-level row for each item of a list, given what identifies the items.
    pub(crate) fn list(identities: impl Iterator<Item = impl Hash>) -> Vec<Row> {
        identities.enumerate().map(|(index, identity)| Row::new(row_key(identity), index, None)).collect()
    }
}

/// Returns the [`Row::key`] for whatever identifies an item.
pub(crate) fn row_key(identity: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    identity.hash(&mut hasher);
    hasher.finish()
}

/// The sizing rule of a column. No column is narrower than its title.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Width {
    Fixed(usize),
    /// As wide as the widest cell drawn so far, up to this maximum.
    Fit(usize),
    /// At least this wide, plus a share of the remaining space.
    Flexible(usize),
}

type ValueOf = for<'a> fn(&'a Data, usize) -> Value<'a>;

/// One column of a table.
#[derive(Debug)]
pub(crate) struct Column {
    pub(crate) title: &'static str,
    /// Explanation for the help page.
    pub(crate) help: &'static str,
    pub(crate) width: Width,
    /// A narrow table hides the column with the highest rank first, and never one of rank 0.
    pub(crate) hide_rank: u8,
    pub(crate) is_right_aligned: bool,
    /// Whether filters look at the column.
    pub(crate) is_filterable: bool,
    /// Returns the value by which a row is sorted and filtered.
    pub(crate) value: ValueOf,
    pub(crate) show: fn(&CellInput<'_>) -> Text,
}

/// The input for formatting one cell.
#[derive(Debug)]
pub(crate) struct CellInput<'a> {
    pub(crate) data: &'a Data,
    pub(crate) index: usize,
    pub(crate) value: Value<'a>,
    pub(crate) width: usize,
}

impl Column {
    /// Creates a left-aligned column.
    pub(crate) const fn text(
        title: &'static str,
        width: Width,
        hide_rank: u8,
        help: &'static str,
        value: ValueOf,
    ) -> Column {
        Column {
            title,
            help,
            width,
            hide_rank,
            is_right_aligned: false,
            is_filterable: true,
            value,
            show: show_value,
        }
    }

    /// Creates a right-aligned column.
    pub(crate) const fn number(
        title: &'static str,
        hide_rank: u8,
        help: &'static str,
        value: ValueOf,
    ) -> Column {
        let column = Column::text(title, Width::Fit(16), hide_rank, help, value);
        Column { is_right_aligned: true, is_filterable: false, ..column }
    }

    /// Creates the column `USER`, by which the table can be limited to the viewer's own rows.
    pub(crate) const fn user(hide_rank: u8, value: ValueOf) -> Column {
        Column::text("USER", Width::Fit(14), hide_rank, "the owner", value).shown_as(show_user)
    }

    /// Replaces the default format of the column's values.
    pub(crate) const fn shown_as(mut self, show: fn(&CellInput<'_>) -> Text) -> Column {
        self.show = show;
        self
    }

    /// Formats a number in a way of its own, such as a bar, and leaves the column out of filters.
    pub(crate) const fn drawn_as(mut self, show: fn(&CellInput<'_>) -> Text) -> Column {
        self.is_filterable = false;
        self.shown_as(show)
    }

    /// Returns the name of the column in filters, in upper case: the leading letters of its title.
    pub(crate) fn field_name(&self) -> Option<&'static str> {
        let name = self.title.split(|character: char| !character.is_ascii_alphabetic()).next();
        name.filter(|name| !name.is_empty() && self.is_filterable)
    }

    pub(crate) fn cell(&self, data: &Data, index: usize, width: usize) -> Text {
        (self.show)(&CellInput { data, index, value: (self.value)(data, index), width })
    }
}

fn show_value(cell: &CellInput<'_>) -> Text {
    Text::plain(cell.value.format())
}

fn show_user(cell: &CellInput<'_>) -> Text {
    match cell.value {
        Value::Text(user) if cell.data.is_viewer(user) => {
            Text::new(user, Tone::Strong).and(" (you)", Tone::Dim)
        }
        _ => show_value(cell),
    }
}

/// The content of a cell, before it is formatted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Value<'a> {
    None,
    Text(&'a str),
    /// A number that names something, and therefore sorts upwards.
    Id(u32),
    Whole(u64),
    /// A number that is shown without decimals.
    Rounded(f32),
    Cores(f32),
    Percent(u32),
    /// A speed in percent of another, which is shown as a factor.
    GainPercent(u32),
    Bytes(u64),
    PerSecond(f32),
    BytesPerSecond(f32),
    Milliseconds(u64),
    /// A duration that is still growing.
    ElapsedMs(u64),
}

impl<'a> Value<'a> {
    pub(crate) fn optional_text(text: Option<&'a str>) -> Value<'a> {
        text.filter(|text| !text.is_empty()).map_or(Value::None, Value::Text)
    }

    pub(crate) fn format(self) -> String {
        match self {
            Value::None => String::new(),
            Value::Text(text) => text.to_owned(),
            Value::Id(id) => id.to_string(),
            Value::Whole(number) => number.to_string(),
            Value::Rounded(number) => format!("{number:.0}"),
            Value::Cores(cores) => format_cores(cores),
            Value::Percent(percent) => format!("{percent}%"),
            Value::GainPercent(percent) => format_gain(percent),
            Value::Bytes(bytes) => format_bytes(bytes),
            Value::PerSecond(rate) => format_count(rate),
            Value::BytesPerSecond(rate) => format_byte_rate(rate),
            Value::Milliseconds(duration) => format_age(duration),
            Value::ElapsedMs(duration) => format_elapsed(duration),
        }
    }

    /// Returns a key that puts the largest amount first, names in natural order, and empty cells last.
    pub(super) fn sort_key(self) -> SortKey<'a> {
        let (number, text) = match self {
            Value::None => (f64::INFINITY, ""),
            Value::Text(text) => (0.0, text),
            Value::Id(id) => (f64::from(id), ""),
            Value::Percent(amount) | Value::GainPercent(amount) => (-f64::from(amount), ""),
            Value::Whole(amount)
            | Value::Bytes(amount)
            | Value::Milliseconds(amount)
            | Value::ElapsedMs(amount) => (-(amount as f64), ""),
            Value::Rounded(amount)
            | Value::Cores(amount)
            | Value::PerSecond(amount)
            | Value::BytesPerSecond(amount) => (-f64::from(amount), ""),
        };
        SortKey(number, natural_key(text))
    }
}

/// The place of a [`Value`] in a sorted column.
#[derive(Debug)]
pub(super) struct SortKey<'a>(f64, (&'a str, usize, &'a str));

impl SortKey<'_> {
    pub(super) fn compare(&self, other: &Self) -> Ordering {
        self.0.total_cmp(&other.0).then_with(|| self.1.cmp(&other.1))
    }
}

/// Returns a key by which `n2` sorts before `n10`.
pub(crate) fn natural_key(name: &str) -> (&str, usize, &str) {
    let stem = name.trim_end_matches(|character: char| character.is_ascii_digit());
    (stem, name.len() - stem.len(), &name[stem.len()..])
}
