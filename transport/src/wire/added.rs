//! Serde helper for a field that was added to a message after a release that encodes it with bincode:
//! `#[serde(default, with = "transport::wire::added")]`.
//!
//! In bincode the field takes no bytes and is read as its default, so the message keeps its released layout. The
//! [extensible] encoding and JSON contain it.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::extensible;

/// Serialises a field that older releases lack. In bincode it takes no bytes.
///
/// # Errors
/// Any error of the serializer.
pub fn serialize<T: Serialize, S: Serializer>(value: &T, encoder: S) -> Result<S::Ok, S::Error> {
    if extensible::is_in_msgpack() || encoder.is_human_readable() {
        value.serialize(encoder)
    } else {
        encoder.serialize_unit()
    }
}

/// Deserialises a field that older releases lack. In bincode it is always the default.
///
/// # Errors
/// Any error of the deserializer.
pub fn deserialize<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(
    decoder: D,
) -> Result<T, D::Error> {
    if extensible::is_in_msgpack() || decoder.is_human_readable() {
        T::deserialize(decoder)
    } else {
        Ok(T::default())
    }
}

/// Returns whether to skip a field that older releases lack, so that it stays out of JSON as well as bincode. Use it as
/// `#[serde(skip_serializing_if = "transport::wire::added::not_in_json")]`.
#[must_use]
pub fn not_in_json<T>(_: &T) -> bool {
    !extensible::is_in_msgpack()
}

/// Returns whether to skip an optional field. The [extensible] encoding keeps it, because the next field would take its place.
#[must_use]
pub fn is_none_in_json<T>(value: &Option<T>) -> bool {
    value.is_none() && not_in_json(value)
}

/// Like [`added`](self), for an enum that may gain variants: a reader that does not know the variant gets the default.
/// The value is nested as a byte string, so that a failure to decode it leaves the rest of the message readable. Use it
/// together with [`not_in_json`].
pub mod or_default {
    use serde::de::DeserializeOwned;
    use serde::ser::Error;
    use serde::{Deserializer, Serialize, Serializer};

    use crate::wire::{bytes, extensible};

    /// Serialises an enum field as a byte string that holds its extensible encoding.
    ///
    /// # Errors
    /// Any error of the serializer.
    pub fn serialize<T: Serialize, S: Serializer>(value: &T, encoder: S) -> Result<S::Ok, S::Error> {
        encoder.serialize_bytes(&extensible::encode(value).map_err(S::Error::custom)?)
    }

    /// Deserialises an enum field, or returns the default if its variant is unknown or the encoding is not extensible.
    ///
    /// # Errors
    /// Any error of the deserializer.
    pub fn deserialize<'de, T: DeserializeOwned + Default, D: Deserializer<'de>>(
        decoder: D,
    ) -> Result<T, D::Error> {
        if !extensible::is_in_msgpack() {
            return Ok(T::default());
        }
        Ok(extensible::decode(&bytes::deserialize(decoder)?).unwrap_or_default())
    }
}
