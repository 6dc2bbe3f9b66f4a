//! Strings that many agents have in common, such as the names of fleets and replicas.

use std::{collections::HashSet, sync::Arc};

/// Stores each string once, however many agents share it.
#[derive(Debug, Default)]
pub struct Interner {
    texts: HashSet<Arc<str>>,
    /// The number of strings at which the unused ones are removed.
    cleanup_at: usize,
}

impl Interner {
    /// Returns the shared copy of a string.
    pub fn intern(&mut self, text: &str) -> Arc<str> {
        if let Some(shared) = self.texts.get(text) {
            return Arc::clone(shared);
        }
        // Any client can cause new strings, because its address is one of them.
        if self.texts.len() >= self.cleanup_at {
            self.remove_unused();
            self.cleanup_at = 2 * self.texts.len().max(1_024);
        }
        let shared: Arc<str> = text.into();
        self.texts.insert(Arc::clone(&shared));
        shared
    }

    /// Removes strings that are no longer in use, such as old incarnations.
    fn remove_unused(&mut self) {
        self.texts.retain(|text| Arc::strong_count(text) > 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interner_shares_equal_texts_and_removes_unused_ones() {
        let mut interner = Interner::default();
        let first = interner.intern("opamp-operator-0");
        assert!(Arc::ptr_eq(&first, &interner.intern("opamp-operator-0")));
        drop(first);
        interner.remove_unused();
        assert!(interner.texts.is_empty());
        (0..100_000).for_each(|address| drop(interner.intern(&address.to_string())));
        assert!(interner.texts.len() <= 2_048);
    }
}
