//! Formats quantities for messages.

/// Formats an amount of memory in MiB for display.
#[must_use]
pub fn format_mib(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}
