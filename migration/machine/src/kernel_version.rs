//! The major and minor version of Linux.

/// Parses a release such as `6.1.0-18-amd64`. A missing number is 0.
#[must_use]
pub fn parse_kernel_version(release: &str) -> (u32, u32) {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse::<u32>().ok());
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

pub(crate) fn kernel_version() -> (u32, u32) {
    parse_kernel_version(&rustix::system::uname().release().to_string_lossy())
}
