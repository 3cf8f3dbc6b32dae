//! Estimates the memory of a description before it is decoded. One byte of MessagePack can be a whole string or list.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// Returns roughly how many bytes the decoded value takes, unless it is invalid or expands more than a real description.
pub(super) fn decoded_bytes(encoded: &[u8]) -> Option<usize> {
    let mut estimate = Estimate { bytes: 0, bytes_max: encoded.len() * EXPANSION_MAX + SLACK_BYTES };
    estimate.deserialize(&mut rmp_serde::Deserializer::from_read_ref(encoded)).ok()?;
    Some(estimate.bytes)
}

struct Estimate {
    bytes: usize,
    bytes_max: usize,
}

impl Estimate {
    fn add<E: Error>(&mut self, bytes: usize) -> Result<(), E> {
        self.bytes += bytes;
        if self.bytes > self.bytes_max { Err(E::custom("too many values")) } else { Ok(()) }
    }

    /// Counts a list or a structure whose members have been counted since the estimate was `before`.
    fn close<E: Error>(&mut self, before: usize) -> Result<(), E> {
        self.add((before + COLLECTION_BYTES).saturating_sub(self.bytes))
    }
}

impl<'de> DeserializeSeed<'de> for &mut Estimate {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Estimate {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a part of a description")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.add(SCALAR_BYTES)
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<(), E> {
        self.add(SCALAR_BYTES)
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<(), E> {
        self.add(SCALAR_BYTES)
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<(), E> {
        self.add(SCALAR_BYTES)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.add(COLLECTION_BYTES + text.len())
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<(), E> {
        self.add(COLLECTION_BYTES + bytes.len())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let before = self.bytes;
        while list.next_element_seed(&mut *self)?.is_some() {}
        self.close(before)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let before = self.bytes;
        while fields.next_key::<IgnoredAny>()?.is_some() {
            fields.next_value_seed(&mut *self)?;
        }
        self.close(before)
    }
}

const SCALAR_BYTES: usize = size_of::<u64>();
const COLLECTION_BYTES: usize = size_of::<Vec<u8>>();

/// The names of its fields keep a real description below this ratio of memory to encoded size.
const EXPANSION_MAX: usize = 3;

/// Room for the bytes that are encoded as lists of numbers: the vDSO, auxiliary vectors and pending signals.
const SLACK_BYTES: usize = 32 << 20;
