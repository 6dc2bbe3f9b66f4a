//! Serial numbers of certificates.

use std::fmt;

/// Maximum length of a serial number in bytes. RFC 5280 §4.1.2.2 allows 20 bytes, and some CAs use a few more.
const MAX_BYTES: usize = 32;

/// The serial number of a certificate, unique for its issuer. Displayed as lower-case hexadecimal digits.
#[derive(Clone, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Serial(Box<[u8]>);

impl Serial {
    /// Generates a serial number: 126 random bits in 16 bytes. It cannot be guessed, does not repeat, and is positive
    /// (RFC 5280 §4.1.2.2).
    pub fn random() -> Self {
        let mut bytes: [u8; 16] = rand::random();
        bytes[0] = bytes[0] & 0x3f | 0x40;
        Self(bytes.into())
    }

    /// Reads the content of a DER integer, without leading zeros. Returns `None` for zero and for numbers that are too
    /// long.
    pub fn from_der(bytes: &[u8]) -> Option<Self> {
        let start = bytes.iter().position(|byte| *byte != 0)?;
        (bytes.len() - start <= MAX_BYTES).then(|| Self(bytes[start..].into()))
    }

    /// Parses the text form.
    pub fn parse(text: &str) -> Option<Self> {
        Self::from_der(&hex::decode(text).ok()?).filter(|serial| serial.to_string() == text)
    }

    /// Returns the bytes, most significant first, without leading zeros.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for Serial {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(&self.0))
    }
}

impl fmt::Debug for Serial {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serial_number_round_trips_through_text() {
        let serial = Serial::random();
        assert_eq!((serial.as_bytes().len(), serial.as_bytes()[0] >> 6), (16, 1), "positive, and never shorter");
        assert_eq!(Serial::parse(&serial.to_string()), Some(serial.clone()));
        assert_ne!(serial, Serial::random());
    }

    #[test]
    fn serial_number_ignores_leading_zeros() {
        assert_eq!(Serial::from_der(&[0, 0x80, 1]), Serial::parse("8001"));
        assert_eq!(Serial::from_der(&[0, 0]), None);
    }

    #[test]
    fn rejects_invalid_serial_number_text() {
        for text in ["", "0", "abc", "ABCD", "00ab", "+1", "é", &"11".repeat(33)] {
            assert_eq!(Serial::parse(text), None, "{text}");
        }
    }
}
