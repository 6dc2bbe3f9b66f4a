//! Computes the memory that a message needs once it is decoded, without decoding it.
//!
//! Two bytes on the wire can be an entry of a map that takes 1,700 bytes of memory, so the size of a message does not
//! limit its cost. The fields come from `proto/`, so a new field is counted without a change here.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::violation::Violation;

/// Maximum memory for the lists and maps of one message, in bytes. About 40,000 elements fit. The components of the
/// largest distribution of the collector are about 600.
pub const ELEMENTS_LIMIT: usize = 16 << 20;

/// The first element allocates the list or the map. A node of a `BTreeMap` has space for eleven entries.
const FIRST_ELEMENT_BYTES: usize = 2_400;

/// A further element. Nodes are at least half full, and lists grow by doubling.
const ELEMENT_BYTES: usize = 400;

/// The decoder has the same limit.
const MAX_DEPTH: usize = 100;

struct Field {
    number: u32,
    is_repeated: bool,
    /// The index in `SHAPES`, if the field is a message.
    shape: Option<usize>,
}

include!(concat!(env!("OUT_DIR"), "/shapes.rs"));

/// Checks that the lists and maps of an `AgentToServer` stay within [`ELEMENTS_LIMIT`]. Takes linear time, and allocates
/// nothing. Texts need as much memory as on the wire.
pub(crate) fn check(payload: &[u8]) -> Result<(), Violation> {
    add_elements(payload, AGENT_TO_SERVER, 0, &mut 0)
}

/// The same for a `ServerToAgent`.
pub(crate) fn check_server_message(payload: &[u8]) -> Result<(), Violation> {
    add_elements(payload, SERVER_TO_AGENT, 0, &mut 0)
}

fn add_elements(mut message: &[u8], shape: usize, depth: usize, total: &mut usize) -> Result<(), Violation> {
    if depth > MAX_DEPTH {
        return Err(undecodable("recursion limit reached"));
    }
    let mut previous_list = None;
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message).map_err(undecodable)?;
        let field = SHAPES[shape].iter().find(|field| field.number == number);
        let (Some(field), WireType::LengthDelimited) = (field, wire_type) else {
            skip_field(wire_type, number, &mut message, DecodeContext::default()).map_err(undecodable)?;
            continue;
        };
        let content = take_content(&mut message)?;
        if field.is_repeated {
            *total += if previous_list == Some(number) { ELEMENT_BYTES } else { FIRST_ELEMENT_BYTES };
            previous_list = Some(number);
        }
        if *total > ELEMENTS_LIMIT {
            return Err(Violation::TooManyElements { limit: ELEMENTS_LIMIT });
        }
        if let Some(inner) = field.shape {
            add_elements(content, inner, depth + 1, total)?;
        }
    }
    Ok(())
}

/// Takes the content of a length-delimited field. The decoder would notice too late that it exceeds its message.
fn take_content<'a>(message: &mut &'a [u8]) -> Result<&'a [u8], Violation> {
    let length = decode_varint(message).map_err(undecodable)?;
    let parts = usize::try_from(length).ok().and_then(|length| message.split_at_checked(length));
    let (content, rest) = parts.ok_or_else(|| undecodable("a field is longer than its message"))?;
    *message = rest;
    Ok(content)
}

fn undecodable(detail: impl std::fmt::Display) -> Violation {
    Violation::Undecodable { detail: detail.to_string() }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::encoding::{encode_key, encode_varint};

    use super::*;
    use crate::inbound::decode;

    fn field(number: u32, content: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut bytes);
        encode_varint(content.len() as u64, &mut bytes);
        bytes.extend_from_slice(content);
        bytes
    }

    /// Returns entries of the map with this field number. They have different keys and the same value.
    fn map(number: u32, entries: usize, value: &[u8]) -> Vec<u8> {
        let entry = |key: usize| [field(1, format!("{key:x}").as_bytes()), field(2, value)].concat();
        (0..entries).flat_map(|key| field(number, &entry(key))).collect()
    }

    /// Returns a tree of the recursive map with this field number, with this many children on each level.
    fn tree(number: u32, widths: &[usize]) -> Vec<u8> {
        widths.iter().rev().fold(Vec::new(), |child, width| map(number, *width, &child))
    }

    fn decode_within_bounds(fields: &[u8]) -> Result<(), Violation> {
        let payload = [&field(1, &[1; 16]), fields].concat();
        input_cost::MESSAGE.check(payload.len(), || decode(payload.into()).map(drop))
    }

    #[test]
    fn refuses_messages_whose_elements_need_too_much_memory() {
        let chains = [[100, 100].as_slice(), &[1; 30]].concat();
        for (case, fields) in [
            ("nested health", field(5, &tree(6, &chains))),
            ("flat health", field(5, &tree(6, &[100_000]))),
            ("nested components", field(14, &map(1, 1, &tree(2, &chains)))),
            ("attributes", field(3, &field(1, &[]).repeat(1_000_000))),
            ("array", field(3, &field(1, &field(2, &field(5, &field(1, &[]).repeat(1_000_000)))))),
            ("files", field(6, &field(1, &map(1, 100_000, &[])))),
            ("packages", field(8, &map(1, 100_000, &[]))),
            ("custom capabilities", field(12, &field(1, &[]).repeat(1_000_000))),
            ("a repeated part", field(12, &field(1, &[])).repeat(500_000)),
        ] {
            let refusal = Violation::TooManyElements { limit: ELEMENTS_LIMIT };
            assert_eq!(decode_within_bounds(&fields), Err(refusal), "{case}");
        }
    }

    #[test]
    fn accepts_the_health_of_100_collectors_with_300_pods_each() {
        assert_eq!(decode_within_bounds(&field(5, &tree(6, &[100, 300]))), Ok(()));
    }

    #[test]
    fn refuses_a_field_that_exceeds_its_message_before_decoding_it() {
        let entry = field(6, &field(2, &tree(6, &[[100, 100].as_slice(), &[1; 30]].concat())));
        let (inside, outside) = entry.split_at(5);
        let result = decode_within_bounds(&[&field(5, inside), outside].concat());
        assert!(matches!(result, Err(Violation::Undecodable { .. })), "{result:?}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn any_tree_decodes_within_bounds(
            wide in prop::collection::vec(1_usize..150, 0..3),
            depth in 0_usize..20,
            attributes in 0_usize..40_000,
        ) {
            let health = field(5, &tree(6, &[wide, vec![1; depth]].concat()));
            let _ = decode_within_bounds(&health);
            let _ = decode_within_bounds(&[field(3, &field(1, &[]).repeat(attributes)), health].concat());
            let _ = decode_within_bounds(&field(8, &map(1, attributes, &[])));
        }
    }
}
