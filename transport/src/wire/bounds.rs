//! Limits on the nesting depth of a message and on the length of its strings and lists.
//!
//! The limits are enforced by a wrapper around the deserializer, which passes numbers through unchanged.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, IgnoredAny, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

/// Maximum nesting depth of lists, maps, options and enum variants.
pub const NESTING_MAX: u32 = 16;

/// Maximum length of a string in bytes.
pub const STRING_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of items in a list. Longer byte arrays need a field that uses [`super::bytes`].
pub const ITEMS_MAX: usize = 65_536;

/// Wraps a serde deserializer, visitor, seed or accessor, and limits the nesting depth and the string and list lengths
/// of everything that it decodes.
pub(super) struct DecodeLimiter<T> {
    inner: T,
    depth: RemainingDepth,
}

/// The number of nesting levels that the value being decoded may still use.
#[derive(Clone, Copy)]
struct RemainingDepth(u32);

/// Returns a serde `DeserializeSeed` that decodes a `T` within the limits on nesting depth and lengths.
pub(super) fn limited_seed<T>() -> DecodeLimiter<PhantomData<T>> {
    RemainingDepth(NESTING_MAX).wrap(PhantomData)
}

impl RemainingDepth {
    /// Wraps a serde deserializer or visitor so that it enforces the length limits and this remaining nesting depth.
    fn wrap<T>(self, inner: T) -> DecodeLimiter<T> {
        DecodeLimiter { inner, depth: self }
    }

    /// Uses up one nesting level, or fails if none is left.
    fn descend<E: Error>(self) -> Result<RemainingDepth, E> {
        let too_deep = || E::custom(format_args!("message is nested more than {NESTING_MAX} levels deep"));
        self.0.checked_sub(1).map(RemainingDepth).ok_or_else(too_deep)
    }
}

fn check_length<E: Error>(length: usize, max: usize) -> Result<(), E> {
    if length > max {
        return Err(E::custom(format_args!("string or list has length {length}, at most {max} is allowed")));
    }
    Ok(())
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for DecodeLimiter<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, decoder: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(self.depth.wrap(decoder))
    }
}

/// Forwards the `Deserializer` methods for scalar types unchanged.
macro_rules! forward_scalar {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$method(visitor)
        })*
    };
}

/// Forwards the `Deserializer` methods for compound types. `below` uses up one nesting level;
/// `same` does not.
macro_rules! forward_compound {
    ($($level:ident $method:ident($($name:ident: $type:ty),*))*) => {
        $(fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$method($($name,)* forward_compound!($level self.depth).wrap(visitor))
        })*
    };
    (same $depth:expr) => { $depth };
    (below $depth:expr) => { $depth.descend::<D::Error>()? };
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for DecodeLimiter<D> {
    type Error = D::Error;

    forward_scalar! {
        deserialize_any deserialize_bool deserialize_char deserialize_unit
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_f32 deserialize_f64
        deserialize_bytes deserialize_byte_buf deserialize_identifier deserialize_ignored_any
    }

    // A type can be recursive only through the kinds marked `below`.
    forward_compound! {
        same deserialize_str()
        same deserialize_unit_struct(name: &'static str)
        same deserialize_newtype_struct(name: &'static str)
        same deserialize_tuple(length: usize)
        same deserialize_tuple_struct(name: &'static str, length: usize)
        same deserialize_struct(name: &'static str, fields: &'static [&'static str])
        below deserialize_option()
        below deserialize_seq()
        below deserialize_map()
        below deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    /// Decodes as `str`, so that nothing is allocated before the bytes are known to exist.
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.deserialize_str(visitor)
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for DecodeLimiter<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        check_length(text.len(), STRING_BYTES_MAX)?;
        self.inner.visit_str(text)
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_unit()
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, decoder: D) -> Result<V::Value, D::Error> {
        self.inner.visit_some(self.depth.wrap(decoder))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, decoder: D) -> Result<V::Value, D::Error> {
        self.inner.visit_newtype_struct(self.depth.wrap(decoder))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<V::Value, A::Error> {
        check_length(items.size_hint().unwrap_or(0), ITEMS_MAX)?;
        let mut items = self.depth.wrap(items);
        let value = self.inner.visit_seq(&mut items)?;
        // Skip the fields that a newer version has appended. With bincode, none is ever left.
        while items.size_hint().is_some_and(|left| left > 0)
            && items.inner.next_element::<IgnoredAny>()?.is_some()
        {}
        Ok(value)
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        check_length(entries.size_hint().unwrap_or(0), ITEMS_MAX)?;
        self.inner.visit_map(self.depth.wrap(entries))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        self.inner.visit_enum(self.depth.wrap(variant))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for DecodeLimiter<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(self.depth.wrap(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for DecodeLimiter<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(self.depth.wrap(seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(self.depth.wrap(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: EnumAccess<'de>> EnumAccess<'de> for DecodeLimiter<A> {
    type Error = A::Error;
    type Variant = DecodeLimiter<A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error> {
        let (name, content) = self.inner.variant_seed(seed)?;
        Ok((name, self.depth.wrap(content)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for DecodeLimiter<A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.newtype_variant_seed(self.depth.wrap(seed))
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, A::Error> {
        self.inner.tuple_variant(length, self.depth.wrap(visitor))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        self.inner.struct_variant(fields, self.depth.wrap(visitor))
    }
}
