//! Message encoding. This is the only module that imports bincode, so the encoding can be replaced in one place.
//! Messages that must be able to gain fields use the [`extensible`] encoding instead.
//!
//! It uses bincode's standard configuration (variable-length little-endian integers), limits the size of every message,
//! and rejects trailing bytes. The encoding is not self-describing: variants may be appended, fields may not, and any
//! other change to a message needs a new [version](crate::version). A message must not contain a sequence of zero-sized
//! elements (`Vec<()>`), because nothing would bound its length.
//!
//! Everything that encodes also decodes, except strings and lists that exceed their [bounds](ITEMS_MAX). Call
//! [`check_round_trip`] before sending data from an untrusted source.

pub mod added;
mod bounds;
pub mod bytes;
pub mod extensible;
pub mod stored;

use std::marker::PhantomData;

use bincode::config::{self, Config, Configuration, Fixint, Limit, LittleEndian, Varint};
use bincode::enc::write::{SizeWriter, Writer};
use bincode::error::{DecodeError, EncodeError};
use serde::Serialize;
use serde::de::{DeserializeOwned, DeserializeSeed};

pub use bounds::{ITEMS_MAX, NESTING_MAX, STRING_BYTES_MAX};

/// Maximum size of a message in bytes, both encoded and with every integer counted at its in-memory size. Larger data
/// is sent as raw bytes after the header of a [frame](crate::frame).
pub const MESSAGE_BYTES_MAX: usize = 1024 * 1024;

/// Maximum size in bytes of a value encoded with [`encode_large`].
pub const LARGE_VALUE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// An error from encoding or decoding a message.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// A message exceeds [`MESSAGE_BYTES_MAX`], or a long value exceeds [`LARGE_VALUE_BYTES_MAX`].
    #[error(
        "data too large: the limit is {MESSAGE_BYTES_MAX} bytes for a message and {LARGE_VALUE_BYTES_MAX} for \
     other values"
    )]
    TooLong,
    /// The value cannot be written, for instance because it holds a sequence of unknown length.
    #[error("cannot encode the message")]
    Encode(#[source] EncodeError),
    /// The bytes are not a message of the expected type; the peer is faulty or uses another version.
    #[error("cannot decode the message")]
    Decode(#[source] DecodeError),
    /// The value cannot be written in the [`extensible`] encoding.
    #[error("cannot encode the message")]
    EncodeExtensible(#[source] rmp_serde::encode::Error),
    /// The bytes are not a message of the expected type in the [`extensible`] encoding.
    #[error("cannot decode the message")]
    DecodeExtensible(#[source] rmp_serde::decode::Error),
    /// Extra bytes follow a complete message.
    #[error("{0} unexpected bytes after the end of the message")]
    TrailingBytes(usize),
    /// The data is in a [storage format](stored) that this build does not know.
    #[error("the data is in storage format {0}, which needs a newer version of homing")]
    UnknownFormat(u8),
}

/// Appends the encoded message to `bytes`; leaves `bytes` as it was on an error.
///
/// # Errors
/// [`WireError::TooLong`] and [`WireError::Encode`].
pub fn encode<T: Serialize + ?Sized>(message: &T, bytes: &mut Vec<u8>) -> Result<(), WireError> {
    let start = bytes.len();
    encode_with(message, bytes, MESSAGE_BYTES_MAX, VARINT_CONFIG)?;
    // The decoder counts integers at their in-memory size. Only a long message can exceed the limit that way.
    if (bytes.len() - start) * DECODED_INT_BYTES_MAX > MESSAGE_BYTES_MAX {
        let mut size = SizeWriter::default();
        bincode::serde::encode_into_writer(message, &mut size, FIXINT_CONFIG).map_err(WireError::Encode)?;
        if size.bytes_written > MESSAGE_BYTES_MAX {
            bytes.truncate(start);
            return Err(WireError::TooLong);
        }
    }
    Ok(())
}

/// Like [`encode`], into a new buffer.
///
/// # Errors
/// See [`encode`].
pub fn to_vec<T: Serialize + ?Sized>(message: &T) -> Result<Vec<u8>, WireError> {
    let mut bytes = Vec::new();
    encode(message, &mut bytes).map(|()| bytes)
}

/// Like [`encode`], but with fixed-width integers. Use it for messages whose size must not depend on their content,
/// such as those that must fit in a datagram.
///
/// # Errors
/// See [`encode`].
pub fn encode_fixint<T: Serialize + ?Sized>(message: &T, bytes: &mut Vec<u8>) -> Result<(), WireError> {
    encode_with(message, bytes, MESSAGE_BYTES_MAX, FIXINT_CONFIG)
}

/// Like [`encode`], but for large values such as a state snapshot, up to [`LARGE_VALUE_BYTES_MAX`].
///
/// # Errors
/// See [`encode`].
pub fn encode_large<T: Serialize + ?Sized>(value: &T, bytes: &mut Vec<u8>) -> Result<(), WireError> {
    encode_with(value, bytes, LARGE_VALUE_BYTES_MAX, VARINT_CONFIG)
}

fn encode_with<T: Serialize + ?Sized>(
    message: &T,
    bytes: &mut Vec<u8>,
    bytes_max: usize,
    config: impl Config,
) -> Result<(), WireError> {
    let start = bytes.len();
    let writer = BoundedWriter { bytes, len_max: start.saturating_add(bytes_max) };
    bincode::serde::encode_into_writer(message, writer, config).map_err(|error| {
        bytes.truncate(start);
        match error {
            EncodeError::UnexpectedEnd => WireError::TooLong,
            other => WireError::Encode(other),
        }
    })
}

/// Decodes a message, which must take up all of `bytes`.
///
/// Integers count against the limit at their in-memory size (a length as eight bytes), so a decoded message uses little
/// more than ten times the limit in memory.
///
/// # Errors
/// [`WireError::TooLong`], [`WireError::Decode`] and [`WireError::TrailingBytes`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    decode_with(bounds::limited_seed(), bytes, MESSAGE_BYTES_MAX, VARINT_CONFIG)
}

/// Decodes a message written by [`encode_fixint`], which must take up all of `bytes`.
///
/// # Errors
/// See [`decode`].
pub fn decode_fixint<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    decode_with(bounds::limited_seed(), bytes, MESSAGE_BYTES_MAX, FIXINT_CONFIG)
}

/// Decodes a value written by [`encode_large`].
///
/// # Errors
/// See [`decode`].
pub fn decode_large<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    decode_with(PhantomData, bytes, LARGE_VALUE_BYTES_MAX, LARGE_VALUE_CONFIG)
}

/// Decodes a message that [`encode_large`] wrote, with the bounds of [`decode`] on its strings, lists and nesting.
///
/// # Errors
/// See [`decode`].
pub fn decode_large_untrusted<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    decode_with(bounds::limited_seed(), bytes, LARGE_VALUE_BYTES_MAX, LARGE_VALUE_CONFIG)
}

/// Decodes one value that takes up all of `bytes`, of which there may be at most `bytes_max`.
fn decode_with<'de, T>(
    seed: impl DeserializeSeed<'de, Value = T>,
    bytes: &'de [u8],
    bytes_max: usize,
    config: impl Config,
) -> Result<T, WireError> {
    if bytes.len() > bytes_max {
        return Err(WireError::TooLong);
    }
    let (message, used) =
        bincode::serde::seed_decode_from_slice(seed, bytes, config).map_err(WireError::Decode)?;
    match bytes.len() - used {
        0 => Ok(message),
        trailing => Err(WireError::TrailingBytes(trailing)),
    }
}

/// Checks that a message can be encoded and then decoded.
///
/// # Errors
/// See [`encode`] and [`decode`].
pub fn check_round_trip<T: Serialize + DeserializeOwned>(message: &T) -> Result<(), WireError> {
    decode::<T>(&to_vec(message)?).map(drop)
}

/// A writer that fails with [`EncodeError::UnexpectedEnd`] at the size limit, before it allocates more.
struct BoundedWriter<'a> {
    bytes: &'a mut Vec<u8>,
    len_max: usize,
}

impl Writer for BoundedWriter<'_> {
    fn write(&mut self, piece: &[u8]) -> Result<(), EncodeError> {
        if piece.len() > self.len_max - self.bytes.len() {
            return Err(EncodeError::UnexpectedEnd);
        }
        self.bytes.extend_from_slice(piece);
        Ok(())
    }
}

/// Maximum in-memory size of an integer, which can take as little as one byte on the wire.
const DECODED_INT_BYTES_MAX: usize = 8;

/// The bincode configuration of messages. Its limit makes a hostile length prefix an error before anything is
/// allocated for it.
const VARINT_CONFIG: Configuration<LittleEndian, Varint, Limit<MESSAGE_BYTES_MAX>> =
    config::standard().with_limit::<MESSAGE_BYTES_MAX>();

/// Like `VARINT_CONFIG`, but with fixed-width integers.
const FIXINT_CONFIG: Configuration<LittleEndian, Fixint, Limit<MESSAGE_BYTES_MAX>> =
    VARINT_CONFIG.with_fixed_int_encoding();

/// The bincode configuration of [`encode_large`], for large values such as snapshots. The limit is twice the maximum
/// encoded size, because the decoder counts each length prefix as eight bytes.
const LARGE_VALUE_CONFIG: Configuration<LittleEndian, Varint, Limit<{ 2 * LARGE_VALUE_BYTES_MAX }>> =
    config::standard().with_limit::<{ 2 * LARGE_VALUE_BYTES_MAX }>();

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Sample {
        Empty,
        Pages { start: u64, count: u32 },
        Named(String, Option<i16>),
        Bytes(Vec<u8>),
        Nested(Vec<Sample>),
    }

    fn encoded(message: &impl Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode(message, &mut bytes).unwrap();
        bytes
    }

    fn check(message: Sample, golden: &[u8]) {
        assert_eq!(encoded(&message), golden, "{message:?}");
        assert_eq!(decode::<Sample>(golden).unwrap(), message);
    }

    #[test]
    fn encode_and_decode_have_the_same_size_limit() {
        // Two bytes each on the wire, sixteen in memory.
        let pairs = |count: usize| vec![(1_u64, 2_u64); count];
        let max_pairs = MESSAGE_BYTES_MAX / 16 - 1;
        super::check_round_trip(&pairs(max_pairs)).unwrap();
        let mut bytes = vec![42];
        assert!(matches!(encode(&pairs(max_pairs + 1), &mut bytes), Err(WireError::TooLong)));
        assert_eq!(bytes, [42]);
    }

    #[test]
    fn strings_lists_and_nesting_have_their_bounds() {
        let refused = |refused: Result<(), WireError>| match refused {
            Err(WireError::Decode(error)) => assert!(error.to_string().contains("allowed"), "{error}"),
            other => panic!("{other:?}"),
        };
        super::check_round_trip(&"x".repeat(STRING_BYTES_MAX)).unwrap();
        refused(super::check_round_trip(&"x".repeat(STRING_BYTES_MAX + 1)));
        super::check_round_trip(&vec![true; ITEMS_MAX]).unwrap();
        refused(super::check_round_trip(&vec![true; ITEMS_MAX + 1]));
        let map =
            |entries: u32| (0..entries).map(|key| (key, ())).collect::<std::collections::BTreeMap<_, _>>();
        super::check_round_trip(&map(65_536)).unwrap();
        refused(super::check_round_trip(&map(65_537)));

        // Each step uses two nesting levels: the variant and its list.
        let nested = |depth: u32| (1..depth).fold(Sample::Empty, |inner, _| Sample::Nested(vec![inner]));
        super::check_round_trip(&nested(NESTING_MAX / 2)).unwrap();
        assert!(matches!(super::check_round_trip(&nested(NESTING_MAX / 2 + 1)), Err(WireError::Decode(_))));
        let hostile = [4, 1].repeat(MESSAGE_BYTES_MAX / 2);
        assert!(
            matches!(decode::<Sample>(&hostile), Err(WireError::Decode(_))),
            "deep nesting must be rejected before the stack overflows"
        );
    }

    #[test]
    fn a_bytes_field_encodes_like_a_list_but_has_no_item_limit() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Long(#[serde(with = "bytes")] Vec<u8>);
        let long = vec![7; 2 * ITEMS_MAX];
        assert_eq!(encoded(&Long(long.clone())), encoded(&long));
        super::check_round_trip(&Long(long)).unwrap();
        assert!(decode::<Long>(&[253, 0, 0, 0, 0, 0, 1, 0, 0]).is_err());
    }

    #[test]
    fn the_message_encoding_is_stable() {
        check(Sample::Empty, &[0]);
        check(Sample::Pages { start: 0x7000, count: 2 }, &[1, 251, 0, 0x70, 2]);
        check(Sample::Named("ab".into(), Some(-1)), &[2, 2, b'a', b'b', 1, 1]);
        check(Sample::Named(String::new(), None), &[2, 0, 0]);
        check(Sample::Bytes(vec![7, 255]), &[3, 2, 7, 255]);
        check(Sample::Nested(vec![Sample::Empty, Sample::Empty]), &[4, 2, 0, 0]);
    }

    #[test]
    fn fixed_encoding_uses_full_width_integers() {
        let mut bytes = Vec::new();
        encode_fixint(&(7_u32, 1_u16, [1_u8, 2]), &mut bytes).unwrap();
        assert_eq!(bytes, [7, 0, 0, 0, 1, 0, 1, 2]);
        assert_eq!(decode_fixint::<(u32, u16, [u8; 2])>(&bytes).unwrap(), (7, 1, [1, 2]));
        assert!(matches!(decode_fixint::<u32>(&bytes), Err(WireError::TrailingBytes(4))));
        let one_tebibyte = [0, 0, 0, 0, 0, 1, 0, 0, 7];
        assert!(matches!(decode_fixint::<Vec<u8>>(&one_tebibyte), Err(WireError::Decode(_))));
    }

    #[test]
    fn an_unknown_variant_is_refused() {
        assert!(matches!(decode::<Sample>(&[5]), Err(WireError::Decode(_))));
    }

    #[test]
    fn a_message_cut_short_is_refused() {
        assert!(matches!(decode::<Sample>(&[1, 251, 0]), Err(WireError::Decode(_))));
    }

    #[test]
    fn trailing_bytes_are_refused() {
        assert!(matches!(decode::<Sample>(&[0, 9, 9]), Err(WireError::TrailingBytes(2))));
    }

    #[test]
    fn a_hostile_length_is_refused_before_allocating() {
        let one_tebibyte = [3, 253, 0, 0, 0, 0, 0, 1, 0, 0];
        assert!(matches!(decode::<Sample>(&one_tebibyte), Err(WireError::Decode(_))));
    }

    #[test]
    fn the_size_limit_applies_to_encode_and_decode() {
        let mut bytes = vec![42];
        let fits = vec![0u8; MESSAGE_BYTES_MAX - 8];
        encode(&fits, &mut bytes).unwrap();
        assert_eq!(bytes.len(), 1 + 5 + fits.len());

        bytes.truncate(1);
        let long = vec![0u8; MESSAGE_BYTES_MAX - 7];
        assert!(matches!(encode(&long, &mut bytes), Err(WireError::TooLong)));
        assert_eq!(bytes, [42]);
        assert!(matches!(decode::<Sample>(&vec![0; MESSAGE_BYTES_MAX + 1]), Err(WireError::TooLong)));
    }

    #[test]
    fn long_values_may_exceed_the_message_limit() {
        let (long, mut bytes) = (vec![7u8; 2 * MESSAGE_BYTES_MAX], Vec::new());
        encode_large(&long, &mut bytes).unwrap();
        assert!(decode_large::<Vec<u8>>(&bytes).unwrap() == long);
        assert!(matches!(decode::<Vec<u8>>(&bytes), Err(WireError::TooLong)));
        assert!(matches!(
            encode_large(&vec![0u8; LARGE_VALUE_BYTES_MAX], &mut bytes),
            Err(WireError::TooLong)
        ));
    }

    proptest! {
        #[test]
        fn any_bytes_decode_or_fail_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..512)) {
            if let Ok(message) = decode::<Sample>(&bytes) {
                prop_assert!(decode::<Sample>(&encoded(&message)).unwrap() == message);
            }
        }
    }
}
