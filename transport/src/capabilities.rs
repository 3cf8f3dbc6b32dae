//! Named capabilities that one side of a connection advertises to the other.
//!
//! A reader skips names that it does not know and tolerates missing ones. A new request therefore needs no new protocol
//! version: it is sent only to peers that advertise it.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::wire;

/// A list of named values, such as the capabilities that a peer advertises.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capabilities(Vec<Capability>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Capability {
    name: String,
    /// The capability's value, encoded with bincode. The type for a given name must never change.
    #[serde(with = "crate::wire::bytes")]
    value: Vec<u8>,
}

impl Capabilities {
    /// Adds a named value. A value that is too long for a message is omitted with a warning.
    #[must_use]
    pub fn with(mut self, name: &str, value: &impl Serialize) -> Capabilities {
        match wire::to_vec(value) {
            Ok(value) => self.0.push(Capability { name: name.to_owned(), value }),
            Err(error) => tracing::warn!("cannot advertise {name} to peers: {error}"),
        }
        self
    }

    /// Returns the value with this name, or `None` if it is missing or cannot be decoded.
    #[must_use]
    pub fn get<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        let capability = self.0.iter().find(|capability| capability.name == name)?;
        wire::decode(&capability.value).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_names_and_other_types_are_skipped() {
        let capabilities = Capabilities::default().with("size", &7u32).with("name", &"alpha");
        let mut bytes = Vec::new();
        wire::encode(&capabilities, &mut bytes).unwrap();
        let decoded: Capabilities = wire::decode(&bytes).unwrap();
        assert_eq!(decoded.get::<u32>("size"), Some(7));
        assert_eq!(decoded.get::<String>("name").as_deref(), Some("alpha"));
        assert_eq!(decoded.get::<u32>("colour"), None);
        assert_eq!(decoded.get::<(String, String)>("size"), None);
    }
}
