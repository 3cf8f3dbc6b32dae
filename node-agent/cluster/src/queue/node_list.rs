//! A job's list of node names.

use std::collections::HashSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};

/// Node names, in which each appears once.
///
/// Releases up to 0.3.0 accept any number of repeats. The stored form keeps them, because the size of a job must be the
/// same on every node. No reader pays for them.
#[derive(Clone, Debug, Default, PartialEq, Eq, derive_more::Deref, Deserialize)]
#[serde(from = "Vec<String>")]
pub struct NodeList {
    #[deref(forward)]
    distinct: Vec<String>,
    /// The submitted list, if it repeats a name.
    with_repeats: Option<Arc<[String]>>,
}

impl NodeList {
    /// Returns the length of the list as it was submitted.
    #[must_use]
    pub fn len_with_repeats(&self) -> usize {
        self.submitted().len()
    }

    /// Removes the repeats from the stored form too.
    pub fn remove_repeats(&mut self) {
        self.with_repeats = None;
    }

    fn submitted(&self) -> &[String] {
        self.with_repeats.as_deref().unwrap_or(&self.distinct)
    }
}

impl From<Vec<String>> for NodeList {
    fn from(names: Vec<String>) -> NodeList {
        let mut seen = HashSet::new();
        let distinct: Vec<String> = names.iter().filter(|name| seen.insert(*name)).cloned().collect();
        NodeList { with_repeats: (distinct.len() < names.len()).then(|| names.into()), distinct }
    }
}

impl FromIterator<String> for NodeList {
    fn from_iter<I: IntoIterator<Item = String>>(names: I) -> NodeList {
        Vec::from_iter(names).into()
    }
}

impl Serialize for NodeList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.submitted().serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use transport::wire::stored::{self, StorageFormat};

    use super::*;

    #[test]
    fn repeats_are_stored_but_never_visited() {
        let names: Vec<String> = ["n2", "n1"].repeat(15_000).into_iter().map(String::from).collect();
        for format in [StorageFormat::V1, StorageFormat::V3] {
            let released = stored::encode(&names, format).unwrap();
            let list: NodeList = stored::decode(&released).unwrap();
            assert_eq!(*list, ["n2", "n1"]);
            assert!(stored::encode(&list, format).unwrap() == released);
        }
    }
}
