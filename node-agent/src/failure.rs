//! Converts errors into the failures that the user sees.

use machine::exit::{ExitCode, Failure};

/// Converts the error of a `Result` into a [`Failure`].
pub(crate) trait OrFail<T> {
    /// Converts an error into a failure with exit code 1. `what` names the operation that failed, and the error with
    /// its causes is the reason.
    fn or_fail(self, what: impl Into<String>) -> Result<T, Failure>;
}

impl<T, E: std::error::Error> OrFail<T> for Result<T, E> {
    fn or_fail(self, what: impl Into<String>) -> Result<T, Failure> {
        self.map_err(|error| Failure::from_error(ExitCode::Failed, what, &error))
    }
}
