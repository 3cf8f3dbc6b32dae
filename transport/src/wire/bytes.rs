//! Serde helper for large byte fields: `#[serde(with = "transport::wire::bytes")]`. The bytes are encoded like any
//! other list, but the item limit does not apply.

use std::fmt;

use serde::de::{Deserializer, Error, Visitor};
use serde::ser::Serializer;

/// Serialises a byte field.
///
/// # Errors
/// Any error of the serializer.
pub fn serialize<S: Serializer>(bytes: &[u8], encoder: S) -> Result<S::Ok, S::Error> {
    encoder.serialize_bytes(bytes)
}

/// Deserialises a byte field.
///
/// # Errors
/// Any error of the deserializer.
pub fn deserialize<'de, D: Deserializer<'de>>(decoder: D) -> Result<Vec<u8>, D::Error> {
    struct BytesVisitor;

    impl Visitor<'_> for BytesVisitor {
        type Value = Vec<u8>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("bytes")
        }

        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
            Ok(bytes.to_vec())
        }
    }

    // `deserialize_byte_buf` would allocate the declared length before checking that the bytes exist.
    decoder.deserialize_bytes(BytesVisitor)
}
