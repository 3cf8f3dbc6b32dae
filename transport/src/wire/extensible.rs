//! The encoding of messages that can gain fields: `MessagePack`, with the same limits as bincode.
//!
//! A struct is an array of its fields, and an enum variant is identified by its name. A reader skips the fields that
//! follow those it knows, and uses the default for missing fields that have `#[serde(default)]`. Fields can therefore
//! be appended and renamed, but not removed or reordered. Variants can be added, but not renamed.

use std::cell::Cell;
use std::fmt;
use std::io::Cursor;

use serde::Serialize;
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::{DECODED_INT_BYTES_MAX, MESSAGE_BYTES_MAX, NESTING_MAX, WireError, bounds};

/// Encodes a message as `MessagePack`.
///
/// # Errors
/// [`WireError::TooLong`] and [`WireError::EncodeExtensible`].
pub fn encode<T: Serialize + ?Sized>(message: &T) -> Result<Vec<u8>, WireError> {
    let bytes = with_msgpack_flag(|| rmp_serde::to_vec(message)).map_err(WireError::EncodeExtensible)?;
    if bytes.len() * (DECODED_INT_BYTES_MAX + 1) > MESSAGE_BYTES_MAX {
        check_size_and_depth(&bytes, MESSAGE_BYTES_MAX)?;
    }
    Ok(bytes)
}

/// Decodes a `MessagePack` message, which must take up all of `bytes`.
///
/// # Errors
/// [`WireError::TooLong`], [`WireError::DecodeExtensible`] and [`WireError::TrailingBytes`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    check_size_and_depth(bytes, MESSAGE_BYTES_MAX)?;
    let mut decoder = rmp_serde::Deserializer::from_read_ref(bytes);
    with_msgpack_flag(|| bounds::limited_seed::<T>().deserialize(&mut decoder))
        .map_err(WireError::DecodeExtensible)
}

/// Appends a large value that takes at most `bytes_max` bytes. It fails unless [`decode_large`] accepts the result.
pub(super) fn encode_large<T: Serialize + ?Sized>(
    value: &T,
    bytes: &mut Vec<u8>,
    bytes_max: usize,
) -> Result<(), WireError> {
    let start = bytes.len();
    with_msgpack_flag(|| rmp_serde::encode::write(&mut *bytes, value))
        .map_err(WireError::EncodeExtensible)?;
    if (bytes.len() - start) * (DECODED_INT_BYTES_MAX + 1) > bytes_max {
        check_large(&bytes[start..], bytes_max)?;
    }
    Ok(())
}

/// Decodes a value written by [`encode_large`]. Its strings and lists are limited only by its total size, and a field
/// that the reader does not know is an error.
pub(super) fn decode_large<T: DeserializeOwned>(bytes: &[u8], bytes_max: usize) -> Result<T, WireError> {
    check_large(bytes, bytes_max)?;
    with_msgpack_flag(|| rmp_serde::from_slice(bytes)).map_err(WireError::DecodeExtensible)
}

fn check_large(bytes: &[u8], bytes_max: usize) -> Result<(), WireError> {
    if bytes.len() > bytes_max {
        return Err(WireError::TooLong);
    }
    // As with bincode, leave room for the eight bytes that each string and list counts.
    check_size_and_depth(bytes, 2 * bytes_max)
}

thread_local! {
    /// Whether this thread is encoding or decoding `MessagePack`. Serde gives a field no way to ask which format
    /// encodes it, and [`added`](super::added) fields must know.
    static IS_IN_MSGPACK: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether this thread is inside [`encode`] or [`decode`].
pub(super) fn is_in_msgpack() -> bool {
    IS_IN_MSGPACK.get()
}

fn with_msgpack_flag<T>(run: impl FnOnce() -> T) -> T {
    /// Guard that restores the previous value of `IS_IN_MSGPACK` even after a panic, because the thread may go on to
    /// run other tasks.
    struct MsgpackFlagGuard(bool);

    impl Drop for MsgpackFlagGuard {
        fn drop(&mut self) {
            IS_IN_MSGPACK.set(self.0);
        }
    }

    let _restore = MsgpackFlagGuard(IS_IN_MSGPACK.replace(true));
    run()
}

/// Checks that `bytes` hold exactly one value within the limits on size and depth, including the fields that the reader
/// will skip. As with bincode, each string and list counts eight bytes more, which bounds the decoded size in memory.
fn check_size_and_depth(bytes: &[u8], size_max: usize) -> Result<(), WireError> {
    if bytes.len() > size_max {
        return Err(WireError::TooLong);
    }
    let mut decoder = rmp_serde::Deserializer::new(Cursor::new(bytes));
    decoder.set_max_depth(MSGPACK_DEPTH_MAX);
    let size = DecodedSizeVisitor.deserialize(&mut decoder).map_err(WireError::DecodeExtensible)?;
    match bytes.len() - usize::try_from(decoder.position()).unwrap_or(bytes.len()) {
        0 if size > size_max => Err(WireError::TooLong),
        0 => Ok(()),
        trailing => Err(WireError::TrailingBytes(trailing)),
    }
}

/// Visits any `MessagePack` value and returns the size that counts against [`MESSAGE_BYTES_MAX`].
struct DecodedSizeVisitor;

impl<'de> DeserializeSeed<'de> for DecodedSizeVisitor {
    type Value = usize;

    fn deserialize<D: Deserializer<'de>>(self, decoder: D) -> Result<usize, D::Error> {
        decoder.deserialize_any(self)
    }
}

macro_rules! count_as_one_byte {
    ($($method:ident($($type:ty)?))*) => {
        $(fn $method<E: Error>(self $(, _: $type)?) -> Result<usize, E> {
            Ok(1)
        })*
    };
}

impl<'de> Visitor<'de> for DecodedSizeVisitor {
    type Value = usize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any MessagePack value except an extension type")
    }

    count_as_one_byte! { visit_unit() visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) }

    fn visit_str<E: Error>(self, text: &str) -> Result<usize, E> {
        self.visit_bytes(text.as_bytes())
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<usize, E> {
        Ok(DECODED_INT_BYTES_MAX + bytes.len())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<usize, A::Error> {
        let mut size = DECODED_INT_BYTES_MAX;
        while let Some(item) = items.next_element_seed(DecodedSizeVisitor)? {
            size += item;
        }
        Ok(size)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<usize, A::Error> {
        let mut size = DECODED_INT_BYTES_MAX;
        while let Some((key, value)) = entries.next_entry_seed(DecodedSizeVisitor, DecodedSizeVisitor)? {
            size += key + value;
        }
        Ok(size)
    }
}

/// Maximum depth of arrays and maps. Structs are arrays too, which [`NESTING_MAX`] does not count.
const MSGPACK_DEPTH_MAX: usize = 2 * NESTING_MAX as usize;

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::wire::{self, ITEMS_MAX, STRING_BYTES_MAX, added};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        pid: u32,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        pid: u32,
        #[serde(default, with = "added")]
        names: Vec<String>,
    }

    #[test]
    fn an_added_field_takes_no_bytes_in_bincode() {
        let (message, mut bytes) = ((New { pid: 7, names: vec!["a".into()] }, 9_u8), Vec::new());
        assert_eq!(encode(&message).unwrap(), [0x92, 0x92, 7, 0x91, 0xa1, b'a', 9]);
        wire::encode(&message, &mut bytes).unwrap();
        assert_eq!(bytes, [7, 9]);
        assert_eq!(wire::decode::<(New, u8)>(&bytes).unwrap(), (New { pid: 7, names: vec![] }, 9));
    }

    #[test]
    fn the_limits_apply() {
        assert!(matches!(decode::<u8>(&[7, 7]), Err(WireError::TrailingBytes(1))));
        assert!(matches!(encode(&"x".repeat(MESSAGE_BYTES_MAX)), Err(WireError::TooLong)));
        assert!(decode::<String>(&encode(&"x".repeat(STRING_BYTES_MAX + 1)).unwrap()).is_err());
        assert!(decode::<Vec<u8>>(&encode(&vec![0_u8; ITEMS_MAX + 1]).unwrap()).is_err());
        let four_gibibytes = [0xc6, 255, 255, 255, 255];
        assert!(decode::<Old>(&four_gibibytes).is_err());
        // One byte each on the wire, 24 in memory.
        let empty_strings = rmp_serde::to_vec(&vec![vec![""; ITEMS_MAX]; 3]).unwrap();
        assert!(matches!(decode::<Vec<Vec<String>>>(&empty_strings), Err(WireError::TooLong)));
    }

    #[test]
    fn a_skipped_field_cannot_nest_without_limit() {
        let nested = |depth| [vec![0x92, 7], vec![0x91; depth], vec![0]].concat();
        assert_eq!(decode::<Old>(&nested(8)).unwrap(), Old { pid: 7 });
        assert!(decode::<Old>(&nested(MESSAGE_BYTES_MAX / 2)).is_err());
    }
}
