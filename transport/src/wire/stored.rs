//! The storage formats of data that is replicated or kept on disk.
//!
//! | format | encoding |
//! |---|---|
//! | 1 | bincode, in which [added](super::added) fields take no bytes |
//! | 2 | a marker, the number of the format, and the [extensible] encoding |
//! | 3, 4 | the same, with further fields, which are omitted while they have their defaults |
//!
//! A reader recognises the format by the marker, and refuses one that is newer than it knows, because it would drop
//! that format's fields.

use derive_more::Display;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strum::FromRepr;

use super::{LARGE_VALUE_BYTES_MAX, WireError, extensible};

/// A storage format. Each includes the fields and variants of the earlier ones.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display, FromRepr,
)]
#[display("{}", self.number())]
#[repr(u8)]
pub enum StorageFormat {
    /// The format of the releases 8a4a5a0 and 162d9ef.
    #[default]
    V1 = 1,
    /// The first format whose types can gain fields.
    V2,
    /// Adds the stored scripts of jobs.
    V3,
    /// Adds suspended tasks that are not saved, or that keep memory and devices, and periodic checkpoints.
    V4,
}

impl StorageFormat {
    /// The newest format that this build reads and writes.
    pub const NEWEST: StorageFormat = StorageFormat::V4;

    /// Returns the number by which the format is known to users and peers.
    #[must_use]
    pub fn number(self) -> u8 {
        self as u8
    }

    /// Returns the newest format that this build shares with a peer that supports the formats up to `number`.
    #[must_use]
    pub fn shared_with(number: u8) -> StorageFormat {
        StorageFormat::from_repr(number.max(1)).unwrap_or(StorageFormat::NEWEST)
    }

    /// Returns format 1 if that keeps all fields of `value`, and otherwise format 2. The caller must check for appended
    /// enum variants, and for the fields of later formats.
    #[must_use]
    pub fn for_fields_of<T: Serialize + DeserializeOwned + PartialEq>(value: &T) -> StorageFormat {
        match without_added_fields(value) {
            Ok(stripped) if stripped != *value => StorageFormat::V2,
            // A value that cannot be encoded fails when it is sent or stored.
            _ => StorageFormat::V1,
        }
    }

    /// Returns the format of encoded data.
    ///
    /// # Errors
    /// [`WireError::UnknownFormat`].
    pub fn of_encoded(bytes: &[u8]) -> Result<StorageFormat, WireError> {
        split_marker(bytes).map(|(format, _)| format)
    }
}

/// Encodes a message in `format`. Format 1 omits its added fields.
///
/// # Errors
/// See [`super::encode`] and [`extensible::encode`].
pub fn encode<T: Serialize + ?Sized>(message: &T, format: StorageFormat) -> Result<Vec<u8>, WireError> {
    if format == StorageFormat::V1 {
        return super::to_vec(message);
    }
    Ok([MARKER, &[format.number()], &extensible::encode(message)?].concat())
}

/// Decodes a message of any known format, within the limits of [`super::decode`].
///
/// # Errors
/// [`WireError::UnknownFormat`]; see also [`super::decode`] and [`extensible::decode`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    match split_marker(bytes)? {
        (StorageFormat::V1, content) => super::decode(content),
        (_, content) => extensible::decode(content),
    }
}

/// Like [`encode`], for a large value such as a snapshot.
///
/// # Errors
/// See [`encode`].
pub fn encode_large<T: Serialize + ?Sized>(value: &T, format: StorageFormat) -> Result<Vec<u8>, WireError> {
    let mut bytes = Vec::new();
    if format == StorageFormat::V1 {
        return super::encode_large(value, &mut bytes).map(|()| bytes);
    }
    bytes.extend_from_slice(MARKER);
    bytes.push(format.number());
    extensible::encode_large(value, &mut bytes, LARGE_CONTENT_BYTES_MAX).map(|()| bytes)
}

/// Decodes a value written by [`encode_large`].
///
/// # Errors
/// See [`decode`].
pub fn decode_large<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    match split_marker(bytes)? {
        (StorageFormat::V1, content) => super::decode_large(content),
        (_, content) => extensible::decode_large(content, LARGE_CONTENT_BYTES_MAX),
    }
}

/// Returns whether encoded data is in a format after the first, known or not.
#[must_use]
pub fn has_marker(bytes: &[u8]) -> bool {
    bytes.starts_with(MARKER)
}

/// Returns how many more bytes `value` takes in format 2 than it would if all its added fields had their defaults.
///
/// # Errors
/// See [`encode_large`].
pub fn added_bytes<T: Serialize + DeserializeOwned + PartialEq>(value: &T) -> Result<usize, WireError> {
    let stripped = without_added_fields(value)?;
    if stripped == *value {
        return Ok(0);
    }
    let length = |value: &T| encode_large(value, StorageFormat::V2).map(|bytes| bytes.len());
    Ok(length(value)?.saturating_sub(length(&stripped)?))
}

fn without_added_fields<T: Serialize + DeserializeOwned>(value: &T) -> Result<T, WireError> {
    super::decode_large(&encode_large(value, StorageFormat::V1)?)
}

/// Splits encoded data into its format and its content.
fn split_marker(bytes: &[u8]) -> Result<(StorageFormat, &[u8]), WireError> {
    match bytes.strip_prefix(MARKER) {
        None => Ok((StorageFormat::V1, bytes)),
        Some([2, content @ ..]) => Ok((StorageFormat::V2, content)),
        Some([3, content @ ..]) => Ok((StorageFormat::V3, content)),
        Some([4, content @ ..]) => Ok((StorageFormat::V4, content)),
        Some(rest) => Err(WireError::UnknownFormat(rest.first().copied().unwrap_or_default())),
    }
}

/// Maximum size of a large value in any format. `MessagePack` takes up to twice the space of bincode, because it needs
/// two bytes for a list item above 127.
pub const LARGE_BYTES_MAX: usize = 2 * LARGE_VALUE_BYTES_MAX;

const LARGE_CONTENT_BYTES_MAX: usize = LARGE_BYTES_MAX - MARKER.len() - 1;

/// The start of data in every format after the first. No bincode integer starts with 0xff, and each stored type starts
/// with an integer, or with a 16-byte ID and then an integer. Data of format 1 therefore never has the marker, and
/// releases that know only format 1 fail to decode data that has it.
const MARKER: &[u8] = b"\xffhoming storage \xff";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{self, ITEMS_MAX, added};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        job: u64,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        job: u64,
        #[serde(default, with = "added")]
        gpus: Vec<u8>,
    }

    #[test]
    fn only_a_value_that_uses_an_added_field_needs_format_2() {
        let (plain, extended) = (New { job: 7, gpus: vec![] }, New { job: 7, gpus: vec![0, 1] });
        assert_eq!(StorageFormat::for_fields_of(&plain), StorageFormat::V1);
        assert_eq!(StorageFormat::for_fields_of(&extended), StorageFormat::V2);
        assert_eq!((added_bytes(&plain).unwrap(), added_bytes(&extended).unwrap()), (0, 2));
        assert_eq!(encode(&plain, StorageFormat::V1).unwrap(), [7]);
        let bytes = encode(&extended, StorageFormat::V2).unwrap();
        assert_eq!(bytes, b"\xffhoming storage \xff\x02\x92\x07\x92\x00\x01");
        assert_eq!(encode_large(&extended, StorageFormat::V2).unwrap(), bytes);
        assert_eq!(decode::<New>(&bytes).unwrap(), extended);
        assert_eq!(decode_large::<New>(&bytes).unwrap(), extended);
    }

    #[test]
    fn data_without_a_later_field_opens_in_every_format() {
        for format in [StorageFormat::V1, StorageFormat::V2, StorageFormat::V3, StorageFormat::V4] {
            let bytes = encode(&Old { job: 7 }, format).unwrap();
            assert_eq!(StorageFormat::of_encoded(&bytes).unwrap(), format);
            assert_eq!(decode::<New>(&bytes).unwrap(), New { job: 7, gpus: vec![] });
            assert_eq!(decode_large::<New>(&bytes).unwrap(), New { job: 7, gpus: vec![] });
        }
    }

    #[test]
    fn a_reader_refuses_a_newer_format() {
        assert!(wire::decode::<u64>(&MARKER[..1]).is_err());
        assert!(wire::decode::<([u8; 16], u64)>(MARKER).is_err());
        let newer = [MARKER, &[5, 0x91, 7]].concat();
        assert!(matches!(decode::<Old>(&newer), Err(WireError::UnknownFormat(5))));
        assert!(matches!(decode_large::<Old>(&newer), Err(WireError::UnknownFormat(5))));
        assert!(decode::<Old>(MARKER).is_err());
    }

    #[test]
    fn only_a_large_value_may_exceed_the_limits_of_a_message() {
        let long = vec![200_u8; ITEMS_MAX + 1];
        let bytes = encode_large(&long, StorageFormat::V2).unwrap();
        assert!(decode::<Vec<u8>>(&bytes).is_err());
        assert!(decode_large::<Vec<u8>>(&bytes).unwrap() == long);
        let four_billion_items = [MARKER, &[2, 0xdd, 255, 255, 255, 255]].concat();
        assert!(decode_large::<Vec<u8>>(&four_billion_items).is_err());
        assert!(decode_large::<Vec<u8>>(&[bytes, vec![0]].concat()).is_err());
    }
}
