//! Fuzz targets and corpus inputs for messages in the wire format.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use transport::wire::{self, WireError};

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
