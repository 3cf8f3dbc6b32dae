//! The UDP port range that a node may use.

use std::ops::RangeInclusive;
use std::str::FromStr;

/// The UDP port range of a node's wardens.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{}-{}", _0.start(), _0.end())]
pub struct UdpPortRange(pub RangeInclusive<u16>);

/// A text that is not a [`UdpPortRange`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a port range such as 7750-8749")]
pub struct InvalidPortRange {
    text: String,
}

impl FromStr for UdpPortRange {
    type Err = InvalidPortRange;

    fn from_str(text: &str) -> Result<UdpPortRange, InvalidPortRange> {
        let parsed = text.split_once('-').and_then(|(first, last)| {
            let range = first.parse::<u16>().ok()?..=last.parse::<u16>().ok()?;
            (!range.is_empty() && *range.start() > 0).then_some(UdpPortRange(range))
        });
        parsed.ok_or_else(|| InvalidPortRange { text: text.to_owned() })
    }
}
