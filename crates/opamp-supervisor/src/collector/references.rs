//! The collector's syntax for values from elsewhere: `${env:NAME}`, `${file:PATH}`, and `$$` for `$`.

/// A part of a text.
#[derive(Debug, PartialEq)]
pub enum Piece<'a> {
    Literal(&'a str),
    Variable {
        name: &'a str,
        default: Option<&'a str>,
    },
    File(&'a str),
    /// Another provider, such as `https` or `yaml`.
    Other {
        scheme: &'a str,
    },
}

/// A reference contains another one, so its meaning depends on values.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("a reference ${{…}} must not contain $ or {{; write $$ for a plain $")]
pub struct NestedReference;

/// Splits a text into literal parts and references.
pub fn split(text: &str) -> Result<Vec<Piece<'_>>, NestedReference> {
    let mut pieces = Vec::new();
    let mut rest = text;
    // A text with many `${` and no `}` must not be searched again for each.
    let mut has_closing_brace = true;
    while let Some((literal, after)) = rest.split_once('$') {
        pieces.push(Piece::Literal(literal));
        if has_closing_brace && let Some(opened) = after.strip_prefix('{') {
            if let Some((reference, after_reference)) = opened.split_once('}') {
                pieces.push(parse(reference)?);
                rest = after_reference;
                continue;
            }
            has_closing_brace = false;
        }
        pieces.push(Piece::Literal("$"));
        rest = after.strip_prefix('$').unwrap_or(after);
    }
    pieces.push(Piece::Literal(rest));
    Ok(pieces)
}

fn parse(reference: &str) -> Result<Piece<'_>, NestedReference> {
    if reference.contains(['$', '{']) {
        return Err(NestedReference);
    }
    Ok(match reference.split_once(':').unwrap_or(("env", reference)) {
        ("env", variable) => match variable.split_once(":-") {
            Some((name, default)) => Piece::Variable { name, default: Some(default) },
            None => Piece::Variable { name: variable, default: None },
        },
        ("file", path) => Piece::File(path),
        (scheme, _) => Piece::Other { scheme },
    })
}

/// Returns a text that the collector expands to this one.
pub fn escape(text: &str) -> String {
    text.replace('$', "$$")
}

#[cfg(test)]
mod tests {
    use super::{Piece::*, *};

    #[test]
    fn splits_references_and_escapes() {
        for (text, expected) in [
            ("a${B}c", vec![Literal("a"), Variable { name: "B", default: None }, Literal("c")]),
            ("${env:B:-x:1}", vec![Variable { name: "B", default: Some("x:1") }]),
            ("$${file:/a}", vec![Literal("$"), Literal("{file:/a}")]),
            ("$$${file:/a}", vec![Literal("$"), File("/a")]),
            ("$${a${https://b}}", vec![Literal("$"), Literal("{a"), Other { scheme: "https" }, Literal("}")]),
            ("$1 ${", vec![Literal("$"), Literal("1 "), Literal("$"), Literal("{")]),
        ] {
            let pieces: Vec<_> = split(text).unwrap().into_iter().filter(|piece| *piece != Literal("")).collect();
            assert_eq!(pieces, expected, "{text}");
        }
        assert_eq!(split("${${env:A}:/a}"), Err(NestedReference));
    }
}
