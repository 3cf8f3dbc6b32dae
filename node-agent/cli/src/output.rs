//! Writes to standard output, standard error and the log. All text is [escaped](transport::escape) here, so that no verb can
//! forget it.

use std::fmt;
use std::io::{ErrorKind, IsTerminal, Write};

use machine::exit::{ExitCode, Failure};
use rustix::termios::tcgetwinsize;
use tracing_subscriber::Layer;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::log_file::BoundedLog;
use transport::escape;

use super::OrFail;
use super::args::{Color, CommonArgs};

/// Text that [`print()`] can write to a terminal safely, because its control characters are escaped.
pub(super) trait Printable {
    /// Returns the text with its control characters escaped.
    fn escaped(&self) -> String;
}

/// Newlines in a string are printed as they are, so any part of it that a user controls needs [`escape::line`] first.
impl Printable for String {
    fn escaped(&self) -> String {
        escape::sanitize_lines(self)
    }
}

/// Prints text to standard output.
pub(super) fn print(text: &impl Printable) -> Result<(), Failure> {
    print_bytes(text.escaped().as_bytes())
}

/// Writes bytes to standard output without escaping. It is for data that must stay unchanged, such as the body of a
/// message or a name that the caller has chosen.
pub(super) fn print_bytes(bytes: &[u8]) -> Result<(), Failure> {
    let written = std::io::stdout().write_all(bytes).and_then(|()| std::io::stdout().flush());
    check_written(written, "cannot write to standard output")
}

/// Converts the result of writing a verb's output. If the reader has closed the pipe, as `head` does, the failure has no
/// text, and ends the verb silently.
pub(super) fn check_written(written: std::io::Result<()>, what: &str) -> Result<(), Failure> {
    match written {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => {
            Err(Failure::with_texts(ExitCode::Failed, "", Vec::new()))
        }
        written => written.or_fail(what),
    }
}

/// Prints a table. With `--watch`, it replaces the previous one on the screen.
pub(super) fn print_table(common: &CommonArgs, watch: bool, table: &impl Printable) -> Result<(), Failure> {
    if watch && use_colour(common.color) {
        // Move the cursor to the top left and clear the screen.
        print_bytes(b"\x1b[H\x1b[J")?;
    }
    print(table)
}

pub(super) fn print_json(value: &impl serde::Serialize) -> Result<(), Failure> {
    let text = serde_json::to_string(value).or_fail("cannot print JSON")?;
    print_bytes((escape::sanitize_json(&text) + "\n").as_bytes())
}

/// Prints a verb's result as JSON. Its type needs a doc comment that starts with "Printed by" and names the verbs, from
/// which `docs/reference/json.md` is generated.
pub(super) fn print_versioned(result: &impl serde::Serialize) -> Result<(), Failure> {
    let mut object = serde_json::to_value(result).or_fail("cannot print JSON")?;
    object["v"] = JSON_VERSION.into();
    print_json(&object)
}

const JSON_VERSION: u32 = 1;

/// Prints a verb's result: `json` if `--json` is given, and otherwise `text`.
pub(super) fn print_report(is_json: bool, json: &impl serde::Serialize, text: String) -> Result<(), Failure> {
    if is_json { print_versioned(json) } else { print(&text) }
}

/// Returns the number of columns of the terminal, or `None` if standard output is not a terminal.
pub(super) fn terminal_width() -> Option<usize> {
    let columns = tcgetwinsize(std::io::stdout()).ok()?.ws_col;
    Some(usize::from(if columns == 0 { DEFAULT_TERMINAL_WIDTH } else { columns }))
}

/// The width of a terminal that does not report one, such as a serial line.
pub(super) const DEFAULT_TERMINAL_WIDTH: u16 = 80;

/// Prints one line to standard error, unless `--quiet` is given.
pub(super) fn print_status(common: &CommonArgs, line: &str) {
    if !common.quiet {
        // There is no way to report a failure to write to standard error.
        let _ = writeln!(std::io::stderr(), "{}", escape::line(line));
    }
}

/// Prints a failure that does not end the command, unless `--quiet` is given.
pub(super) fn warn(common: &CommonArgs, failure: &Failure) {
    if !common.quiet {
        print_failure(failure);
    }
}

/// Makes `failure` the command's result. An earlier failure is printed now, since only the last one is printed at exit.
pub(super) fn print_and_replace_failure(
    common: &CommonArgs,
    result: &mut Result<(), Failure>,
    failure: Failure,
) {
    if let Err(earlier) = std::mem::replace(result, Err(failure)) {
        warn(common, &earlier);
    }
}

/// Prints a failure to standard error, unless it has no text.
pub(super) fn print_failure(failure: &Failure) {
    if failure.what.is_empty() && failure.why.is_empty() {
        return;
    }
    let escaped = Failure {
        what: escape::line(&failure.what),
        why: failure.why.iter().map(|why| escape::line(why)).collect(),
        next: failure.next.as_deref().map(escape::line),
        ..*failure
    };
    // There is no way to report a failure to write to standard error.
    let _ = writeln!(std::io::stderr(), "homing: {escaped}");
}

/// Asks a question on the terminal. Returns whether the answer is yes.
pub(super) fn confirm(question: &str) -> bool {
    // If standard error is closed, the user cannot see the question and will not answer yes.
    let _ = write!(std::io::stderr(), "{} [y/N] ", escape::line(question));
    let mut answer = String::new();
    let read = std::io::stdin().read_line(&mut answer);
    read.is_ok() && matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

/// Returns whether to use colours on standard output.
pub(super) fn use_colour(color: Color) -> bool {
    let is_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
        || std::env::var_os("TERM").is_some_and(|term| term == "dumb");
    color == Color::Always || color == Color::Auto && std::io::stdout().is_terminal() && !is_disabled
}

pub(super) fn start_logging(verbose: bool, quiet: bool) {
    log_to(BoxMakeWriter::new(std::io::stderr), verbose, quiet);
}

/// Logs warnings to a standard error of bounded size, unless root has asked for a log with `HOMING_LOG`.
pub(super) fn start_bounded_logging() {
    match std::env::var_os("HOMING_LOG") {
        Some(_) => start_logging(false, true),
        None => log_to(BoxMakeWriter::new(|| BoundedLog(std::io::stderr().lock())), false, true),
    }
}

fn log_to(writer: BoxMakeWriter, verbose: bool, quiet: bool) {
    let level = match (verbose, quiet) {
        (true, _) => "debug,quinn=info,rustls=info",
        (_, true) => "warn",
        _ => "info,quinn=warn",
    };
    let env_filter = std::env::var("HOMING_LOG").ok().and_then(|text| text.parse::<Targets>().ok());
    let filter = env_filter.or_else(|| level.parse().ok()).unwrap_or_default();
    let lines = tracing_subscriber::fmt::layer()
        .fmt_fields(EscapingLogFormatter)
        .with_writer(writer)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(false)
        // Otherwise a failed write to the log, for instance on a full disk, would crash the process.
        .log_internal_errors(false);
    tracing_subscriber::registry().with(lines.with_filter(filter)).init();
}

/// Formats the message and the fields of a log entry as one escaped line.
struct EscapingLogFormatter;

impl<'writer> FormatFields<'writer> for EscapingLogFormatter {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape::line(&text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_closed_pipe_fails_without_a_message() {
        let failure = |kind: ErrorKind| check_written(Err(kind.into()), "cannot write").unwrap_err();
        let closed = failure(ErrorKind::BrokenPipe);
        assert_eq!((closed.code, closed.to_string()), (ExitCode::Failed, String::new()));
        assert!(failure(ErrorKind::StorageFull).to_string().starts_with("cannot write: "));
    }
}
