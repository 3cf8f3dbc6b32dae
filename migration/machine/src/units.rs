//! Converts quantities, and formats them for messages.

/// Converts a size or a count, saturating.
#[must_use]
pub fn to_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// Formats an amount of memory in MiB for display.
#[must_use]
pub fn format_mib(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}
