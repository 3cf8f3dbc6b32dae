//! What the command line says, and where.

use std::io::{IsTerminal, Write};

use machine::exit::{ExitCode, Failure};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use super::args::{Color, Common};

/// Prints data.
pub(super) fn print(text: &str) -> Result<(), Failure> {
    print_bytes(text.as_bytes())
}

pub(super) fn print_bytes(bytes: &[u8]) -> Result<(), Failure> {
    let written = std::io::stdout().write_all(bytes).and_then(|()| std::io::stdout().flush());
    written.map_err(|error| Failure::new(ExitCode::Failed, "cannot write to standard output", error))
}

/// Prints a table. One that is watched replaces the one before.
pub(super) fn print_table(common: &Common, is_watched: bool, table: &str) -> Result<(), Failure> {
    if is_watched && colourful(common.color) {
        // Home and clear.
        print("\x1b[H\x1b[J")?;
    }
    print(table)
}

pub(super) fn print_json(value: &impl serde::Serialize) -> Result<(), Failure> {
    let text = serde_json::to_string(value)
        .map_err(|error| Failure::new(ExitCode::Failed, "cannot print JSON", error))?;
    print(&(text + "\n"))
}

/// Talks, unless told to be quiet.
pub(super) fn talk(common: &Common, text: &str) {
    if !common.quiet {
        // With standard error gone there is nobody to talk to.
        let _ = writeln!(std::io::stderr(), "{text}");
    }
}

/// Whether standard output shall have colours.
pub(super) fn colourful(color: Color) -> bool {
    let set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    match color {
        Color::Always => true,
        Color::Never => false,
        Color::Auto => {
            let dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
            std::io::stdout().is_terminal() && !set("NO_COLOR") && !dumb
        }
    }
}

pub(super) fn start_logging(verbose: bool, quiet: bool) {
    let level = match (verbose, quiet) {
        (true, _) => "debug,quinn=info,rustls=info",
        (_, true) => "warn",
        _ => "info,quinn=warn",
    };
    let asked = std::env::var("HOMING_LOG").ok().and_then(|text| text.parse::<Targets>().ok());
    let filter = asked.or_else(|| level.parse().ok()).unwrap_or_default();
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(false)
        // A log that takes no more, for instance on a full disk, would end whoever writes to it.
        .log_internal_errors(false);
    tracing_subscriber::registry().with(lines.with_filter(filter)).init();
}
