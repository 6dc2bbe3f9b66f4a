//! The attributes in a summary.

use std::sync::Arc;

use opamp::reports::Attributes;
use opamp_operator_api::agent::AttributesStatus;

use super::interner::Interner;

/// The attributes of an agent. It shares all keys and most values with other agents.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct InternedAttributes {
    /// Keys and values. The identifying attributes come first.
    pairs: Arc<[[Arc<str>; 2]]>,
    identifying: usize,
}

impl InternedAttributes {
    pub(super) fn new(attributes: AttributesStatus, interner: &mut Interner) -> Self {
        let identifying = attributes.identifying.len();
        let pairs = attributes.identifying.into_iter().chain(attributes.non_identifying);
        Self {
            pairs: pairs.map(|(key, value)| [interner.intern(&key), interner.intern(&value)]).collect(),
            identifying,
        }
    }

    /// Returns the value of a key. An identifying attribute takes precedence.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.pairs.iter().find(|[other, _]| **other == *key).map(|[_, value]| &**value)
    }

    /// Returns the memory of the attributes if no other agent shares them, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        const BYTES_PER_TEXT: usize = 64;
        self.pairs.iter().flatten().map(|text| BYTES_PER_TEXT + text.len()).sum()
    }

    /// Returns the form that templates need.
    #[must_use]
    pub fn to_attributes(&self) -> Attributes {
        let mut pairs = self.pairs.iter().map(|[key, value]| (key.to_string(), value.to_string()));
        let identifying = pairs.by_ref().take(self.identifying).collect();
        let non_identifying = pairs.collect();
        Attributes { identifying, non_identifying }
    }
}
