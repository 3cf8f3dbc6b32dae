//! Serde adapters for the large maps of the replicated state. Each commit publishes a copy of the state, so these are
//! [`OrdMap`]s, whose copies share their unchanged parts.
//!
//! They are decoded through a [`BTreeMap`], because an `OrdMap` would allocate whatever length the input claims.

use std::collections::BTreeMap;

use imbl::OrdMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub(crate) fn serialize<K: Ord + Serialize, V: Serialize, S: Serializer>(
    map: &OrdMap<K, V>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(map.iter())
}

pub(crate) fn deserialize<'de, K, V, D>(deserializer: D) -> Result<OrdMap<K, V>, D::Error>
where
    K: Ord + Clone + Deserialize<'de>,
    V: Clone + Deserialize<'de>,
    D: Deserializer<'de>,
{
    Ok(BTreeMap::<K, V>::deserialize(deserializer)?.into_iter().collect())
}

/// Encodes a sequence whose copies share their unchanged parts like a `Vec`.
pub(crate) mod sequence {
    use imbl::Vector;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<T: Clone + Serialize, S: Serializer>(
        items: &Vector<T>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        items.iter().collect::<Vec<&T>>().serialize(serializer)
    }

    pub(crate) fn deserialize<'de, T: Clone + Deserialize<'de>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vector<T>, D::Error> {
        Ok(Vec::<T>::deserialize(deserializer)?.into_iter().collect())
    }
}
