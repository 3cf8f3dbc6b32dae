//! Fuzz targets and corpus inputs for messages in the wire format.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use transport::wire::{self, WireError, extensible};

use crate::Outcome;
use crate::codec::{Decoder, choice_input, codec};

/// Encodes one message in the wire format.
///
/// # Errors
/// Returns the encoder's error.
pub fn encoded<T: Serialize>(message: &T) -> Result<Vec<u8>, WireError> {
    let mut bytes = Vec::new();
    wire::encode(message, &mut bytes).map(|()| bytes)
}

/// Returns a round-trip fuzz target for messages of type `T`.
#[must_use]
pub fn messages<T: Serialize + DeserializeOwned + Debug + 'static>() -> Decoder {
    codec(wire::decode::<T>, encoded)
}

/// Like [`messages`], for the extensible encoding. A re-encoded message may be longer, because it gains the fields that the
/// input has omitted.
#[must_use]
pub fn extensible_messages<T: Serialize + DeserializeOwned + Debug + 'static>() -> Decoder {
    Box::new(|input| {
        let decoded = extensible::decode::<T>(input);
        // Classify the error without its text, which can quote the input.
        let decoded = decoded.map_err(|error| std::mem::discriminant(&error));
        let outcome = Outcome::from_result(&decoded);
        if let Some(encoded) = decoded.ok().and_then(|message| extensible::encode(&message).ok()) {
            let again: T = extensible::decode(&encoded).expect("an encoded value must be decodable");
            assert!(
                extensible::encode(&again).is_ok_and(|again| again == encoded),
                "the encoding changed in a round trip"
            );
        }
        outcome
    })
}

/// Like [`valid_inputs`], for the extensible encoding.
///
/// # Panics
/// Panics if a message cannot be encoded.
#[must_use]
pub fn extensible_inputs<T: Serialize>(decoder: u8, name: &str, messages: &[T]) -> Vec<(String, Vec<u8>)> {
    let encoded = |message| extensible::encode(message).expect("a sample message must be encodable");
    let named = messages.iter().enumerate();
    named
        .map(|(n, message)| (format!("extensible-{name}-{n}"), choice_input(decoder, &encoded(message))))
        .collect()
}

/// Encodes `messages` as named, valid corpus inputs for decoder number `decoder` of a choice.
///
/// # Panics
/// Panics if a message cannot be encoded.
#[must_use]
pub fn valid_inputs<T: Serialize>(decoder: u8, name: &str, messages: &[T]) -> Vec<(String, Vec<u8>)> {
    let encoded = |message| encoded(message).expect("a sample message must be encodable");
    let named = messages.iter().enumerate();
    named.map(|(n, message)| (format!("{name}-{n}"), choice_input(decoder, &encoded(message)))).collect()
}
