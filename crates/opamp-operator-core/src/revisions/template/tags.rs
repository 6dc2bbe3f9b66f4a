//! Splits the source of a template into its tags.

use minijinja::{
    machinery::{Token, tokenize},
    syntax::SyntaxConfig,
};

/// One `{{ … }}` or `{% … %}`.
pub(super) struct Tag<'a> {
    pub kind: TagKind,
    pub line: usize,
    /// The tokens between the delimiters.
    pub tokens: Vec<Token<'a>>,
    /// For each token, the offset of its end in the source.
    pub ends: Vec<usize>,
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum TagKind {
    /// `{{ … }}`
    Output,
    /// `{% … %}`
    Statement,
}

/// Returns the tags before the first fault of the syntax.
pub(super) fn tags(source: &str) -> Vec<Tag<'_>> {
    let mut tags = Vec::new();
    for (token, span) in tokenize(source, false, SyntaxConfig::default()).map_while(Result::ok) {
        let empty = |kind| Tag { kind, line: span.start_line.into(), tokens: Vec::new(), ends: Vec::new() };
        match token {
            Token::VariableStart => tags.push(empty(TagKind::Output)),
            Token::BlockStart => tags.push(empty(TagKind::Statement)),
            Token::TemplateData(_) | Token::VariableEnd | Token::BlockEnd => {}
            token => {
                let Some(tag) = tags.last_mut() else { continue };
                tag.tokens.push(token);
                tag.ends.push(span.end_offset as usize);
            }
        }
    }
    tags
}

/// Returns the text of a string constant.
pub(super) fn constant<'a>(token: &'a Token<'_>) -> Option<&'a str> {
    match token {
        Token::Str(text) => Some(text),
        Token::String(text) => Some(text),
        _ => None,
    }
}

/// Returns whether a token compares or tests the operands beside it.
pub(super) fn is_comparison(token: &Token<'_>) -> bool {
    matches!(
        token,
        Token::Eq | Token::Ne | Token::Lt | Token::Lte | Token::Gt | Token::Gte | Token::Ident("in" | "is" | "not")
    )
}
