//! Common fuzz targets: round-trip checks that whatever decodes can be encoded and decodes to the same thing again.

use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher};

use serde::Serialize;

use crate::Outcome;

/// A decoder under test.
pub type Decoder = Box<dyn FnMut(&[u8]) -> Outcome>;

/// Returns a target that decodes an input and checks the round trip: the re-encoding must be stable and no longer than
/// the input. It compares bytes, not values, because some values contain NaN.
pub fn codec<T: Serialize + Debug + 'static, E: Debug + 'static>(
    decode: impl Fn(&[u8]) -> Result<T, E> + 'static,
    encode: impl Fn(&T) -> Result<Vec<u8>, E> + 'static,
) -> Decoder {
    codec_with_growth(decode, encode, carried_bytes_max)
}

/// Like [`codec`], for an encoding that can make a value longer than its input by up to `growth_bytes_max`.
pub fn codec_with_growth<T: Debug + 'static, E: Debug + 'static>(
    decode: impl Fn(&[u8]) -> Result<T, E> + 'static,
    encode: impl Fn(&T) -> Result<Vec<u8>, E> + 'static,
    growth_bytes_max: fn(&T) -> usize,
) -> Decoder {
    Box::new(move |input| {
        let decoded = decode(input);
        let outcome = Outcome::from_result(&decoded);
        if let Ok(value) = decoded {
            let encoded = encode(&value).expect("a decoded value must be encodable");
            assert!(
                encoded.len() <= input.len() || encoded.len() <= input.len() + growth_bytes_max(&value),
                "re-encoding grew the input from {} to {} bytes",
                input.len(),
                encoded.len()
            );
            // Drop the first value before decoding again, since each may use the whole memory limit.
            drop(value);
            let again = decode(&encoded).expect("an encoded value must be decodable");
            assert!(
                encode(&again).expect("a decoded value must be encodable again") == encoded,
                "the encoding changed in a round trip"
            );
        }
        outcome
    })
}

/// A `Duration` carries excess nanoseconds into its seconds, which can take it from 10 bytes to 14.
fn carried_bytes_max(value: &impl Serialize) -> usize {
    let with_field_names = rmp_serde::to_vec_named(value).unwrap_or_default();
    4 * with_field_names.windows(5).filter(|name| name == b"nanos").count()
}

/// Returns a target that parses text and checks that the value survives being displayed and parsed again. Invalid UTF-8
/// is converted with replacement characters, as is done for file names.
pub fn text<T: Debug + PartialEq + 'static, E: Debug + 'static>(
    parse: impl Fn(&str) -> Result<T, E> + 'static,
    show: impl Fn(&T) -> String + 'static,
) -> Decoder {
    Box::new(move |input| {
        let parsed = parse(&String::from_utf8_lossy(input));
        if let Ok(value) = &parsed {
            assert_eq!(&parse(&show(value)).expect("a displayed value must be parsable"), value);
        }
        Outcome::from_result(&parsed)
    })
}

/// Combines several small targets that share one corpus: an input's first byte selects the target for the rest.
pub fn choice<const N: usize>(mut decoders: [Decoder; N]) -> Decoder {
    Box::new(move |input| {
        let (first, rest) = input.split_first().unwrap_or((&0, &[]));
        let chosen = usize::from(*first) % N.max(1);
        let Some(decoder) = decoders.get_mut(chosen) else { return Outcome::refused(&"no target") };
        let Outcome { accepted, class } = decoder(rest);
        let mut hasher = DefaultHasher::new();
        (chosen, class).hash(&mut hasher);
        Outcome { accepted, class: hasher.finish() }
    })
}

/// Builds an input for a [`choice`] by prefixing the number of the decoder.
#[must_use]
pub fn choice_input(decoder: u8, input: &[u8]) -> Vec<u8> {
    [&[decoder], input].concat()
}
