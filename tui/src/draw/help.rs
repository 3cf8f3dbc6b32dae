//! The help page of the current view: the keys that apply, and what each column means.

use crate::app::App;
use crate::app::navigate::Page;
use crate::keys::{KEY_BINDINGS, NAVIGATION_HELP};
use crate::table::filter::field_names;
use crate::table::spec::NEVER_SHOWN;
use crate::text::{Text, wrap};
use crate::theme::Tone;

/// Width of the keys and column titles, including the gap after them. A longer one gets a line of its own.
const TERM_WIDTH: usize = 11;

/// Returns the lines of the help page, wrapped to `width`.
pub(super) fn help_lines(app: &App, width: usize) -> Vec<Text> {
    let shows_log = matches!(app.page, Some(Page::Log(_)));
    let heading = if shows_log {
        "Keys for the log, which shows standard output and then standard error"
    } else {
        "Keys for the selected row; the columns are explained below"
    };
    let mut lines = vec![Text::new(heading, Tone::Strong)];
    for binding in
        KEY_BINDINGS.iter().filter(|binding| !binding.help.is_empty() && app.offer(binding.action).is_some())
    {
        explain(&mut lines, &binding.key.to_string(), binding.help, width);
    }
    if shows_log {
        explain(&mut lines, "Up Down", "scroll; also k j, PgUp PgDn, Home, the wheel", width);
        explain(&mut lines, "End", "go to the end, and follow new output", width);
        return lines;
    }
    for (keys, help) in NAVIGATION_HELP {
        explain(&mut lines, keys, help, width);
    }
    let others = app.focus.tab().panes().filter(|pane| *pane != app.focus);
    for spec in std::iter::once(app.focus).chain(others).map(|pane| app.table(pane).spec) {
        lines.extend([Text::default(), Text::new(format!("Columns of {}", spec.title), Tone::Strong)]);
        for column in spec.columns.iter().filter(|column| column.hide_rank != NEVER_SHOWN) {
            explain(&mut lines, column.title, column.help, width);
        }
        explain(&mut lines, "/", &format!("filters by {}", field_names(spec.columns)), width);
    }
    lines
}

fn explain(lines: &mut Vec<Text>, mut term: &str, help: &str, width: usize) {
    if term.chars().count() >= TERM_WIDTH {
        lines.push(Text::new(term, Tone::Heading));
        term = "";
    }
    for line in wrap(help, width.saturating_sub(TERM_WIDTH)) {
        lines.push(Text::new(format!("{term:<TERM_WIDTH$}"), Tone::Heading).and(line, Tone::Plain));
        term = "";
    }
}
