//! Formatting of error chains.

use std::error::Error;

/// Formats an error and all its causes as one line.
#[must_use]
pub fn error_chain(error: &dyn Error) -> String {
    let causes = std::iter::successors(Some(error), |&error| error.source().map(|cause| cause as &dyn Error));
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
