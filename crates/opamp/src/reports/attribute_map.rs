//! A compact map for the attributes of an agent.

use std::{collections::BTreeMap, fmt, sync::Arc};

/// An immutable map of texts, ordered by key. Clones share their memory.
///
/// A server keeps two for each agent. A `BTreeMap` of typical attributes would need three times as much memory.
#[derive(Clone, Default, Eq, PartialEq)]
pub struct AttributeMap(Arc<PackedAttributes>);

#[derive(Default, Eq, PartialEq)]
struct PackedAttributes {
    /// All keys and values, without separators.
    text: String,
    /// The lengths of each key and its value.
    lengths: Vec<(usize, usize)>,
}

impl AttributeMap {
    /// Returns the value of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.pairs().find(|(other, _)| *other == key).map(|(_, value)| value)
    }

    /// Returns the memory of the map in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        128 + self.0.text.capacity() + self.0.lengths.capacity() * size_of::<(usize, usize)>()
    }

    /// Iterates over the keys and their values.
    #[must_use]
    pub fn pairs(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        let mut rest = self.0.text.as_str();
        self.0.lengths.iter().map(move |(key, value)| {
            let (pair, others) = rest.split_at(key + value);
            rest = others;
            pair.split_at(*key)
        })
    }

    /// Returns `None` for an empty map, which would use memory.
    pub(super) fn unless_empty(self) -> Option<Self> {
        (!self.0.lengths.is_empty()).then_some(self)
    }

    /// Returns a copy that can be changed or serialized.
    #[must_use]
    pub fn to_map(&self) -> BTreeMap<String, String> {
        self.pairs().map(|(key, value)| (key.into(), value.into())).collect()
    }
}

impl FromIterator<(String, String)> for AttributeMap {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(pairs: I) -> Self {
        let sorted = BTreeMap::from_iter(pairs);
        let lengths = sorted.iter().map(|(key, value)| (key.len(), value.len())).collect();
        let texts: Vec<String> = sorted.into_iter().flat_map(<[String; 2]>::from).collect();
        Self(Arc::new(PackedAttributes { text: texts.concat(), lengths }))
    }
}

impl fmt::Debug for AttributeMap {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self.pairs()).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn attribute_map_has_the_same_content_as_a_btree_map(
            pairs in prop::collection::vec(("[aä]{0,2}", "[aä]{0,3}"), 0..9),
            key in "[aä]{0,2}",
        ) {
            let (map, expected) = (AttributeMap::from_iter(pairs.clone()), BTreeMap::from_iter(pairs));
            prop_assert_eq!(map.get(&key), expected.get(&key).map(String::as_str));
            prop_assert_eq!(map.to_map(), expected);
        }
    }
}
