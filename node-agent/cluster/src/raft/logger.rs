//! Forwards the raft crate's `slog` records to `tracing`.

use std::fmt::{Arguments, Write};

use slog::{Drain, KV, Key, Level, Logger, Never, OwnedKVList, Record, Serializer};

pub(super) fn logger() -> Logger {
    Logger::root(TracingDrain, slog::o!())
}

struct TracingDrain;

impl Drain for TracingDrain {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> Result<(), Never> {
        let mut text = LogLine(record.msg().to_string());
        // If a key-value pair cannot be formatted, log the part of the line that was.
        let _ = record.kv().serialize(record, &mut text);
        match record.level() {
            Level::Critical | Level::Error => tracing::error!("raft: {}", text.0),
            Level::Warning => tracing::warn!("raft: {}", text.0),
            // The raft crate logs every election at info level; the agent's own log reports the important changes.
            Level::Info | Level::Debug => tracing::debug!("raft: {}", text.0),
            Level::Trace => tracing::trace!("raft: {}", text.0),
        }
        Ok(())
    }
}

struct LogLine(String);

impl Serializer for LogLine {
    fn emit_arguments(&mut self, key: Key, value: &Arguments<'_>) -> slog::Result {
        write!(self.0, ", {key} {value}").map_err(slog::Error::from)
    }
}
