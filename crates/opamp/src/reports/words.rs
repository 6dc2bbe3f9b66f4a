//! Remembers which words a text does not contain, in a fixed size.

/// A Bloom filter of the words in a text. A word consists of ASCII letters, digits and `_`.
///
/// It works for YAML and JSON alike, and takes one pass over the text. A parser would cost a hostile agent's multiple of
/// that. The more words a text has, the more others it seems to contain, so the filter only proves that a word is missing.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Words([u64; 16]);

impl Words {
    /// Adds the words of a text.
    pub fn add(&mut self, text: &[u8]) {
        for word in text.split(|byte| !is_in_word(*byte)).filter(|word| !word.is_empty()) {
            for (index, bit) in bits(word) {
                self.0[index] |= bit;
            }
        }
    }

    /// Returns whether this is a word that certainly does not occur.
    #[must_use]
    pub fn lacks(&self, word: &str) -> bool {
        word.bytes().all(is_in_word) && bits(word.as_bytes()).iter().any(|(index, bit)| self.0[*index] & bit == 0)
    }
}

fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Returns two places in the filter, from the FNV-1a hash of a word. Underscores do not count, because the collector
/// has renamed components such as `otlphttp` to `otlp_http`.
fn bits(word: &[u8]) -> [(usize, u64); 2] {
    let letters = word.iter().filter(|byte| **byte != b'_');
    let hash = letters.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
    let [first, second, third, fourth] = hash.to_le_bytes();
    [(first, second), (third, fourth)].map(|(index, bit)| (usize::from(index % 16), 1 << (bit % 64)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_of_yaml_and_json_are_found_and_others_are_missing() {
        let mut words = Words::default();
        words.add(b"receivers:\n  otlp/in: {}\n{\"exporters\":{\"otlp_http\":null}}");
        for word in ["receivers", "otlp", "in", "otlphttp", "otlp_http", "not a word"] {
            assert!(!words.lacks(word), "{word}");
        }
        for word in ["hostmetrics", "debug", "otl", "receiver"] {
            assert!(words.lacks(word), "{word}");
        }
    }
}
