//! The subset of Jinja that templates may use, and the limits on their size.
//!
//! The parser and the compiler are recursive, so a long expression overflows the stack. This module therefore checks the
//! tokens of the lexer, which reads the source in one loop.

use minijinja::{
    machinery::{Token, tokenize},
    syntax::SyntaxConfig,
};
use opamp::text::truncate;

use super::{TemplateError, describe, literal_braces::line_of_comment_at};
use crate::revisions::yaml::Quoting;

/// `raw` is missing, because the lexer handles it.
const STATEMENTS: [&str; 4] = ["if", "elif", "else", "endif"];
const FILTERS: [&str; 7] = ["default", "indent", "lower", "replace", "tojson", "trim", "upper"];
const TESTS: [&str; 4] = ["defined", "undefined", "startingwith", "endingwith"];

/// With arguments, these filters can do work that their fuel does not pay for.
const FILTERS_WITHOUT_ARGUMENTS: [&str; 2] = ["tojson", "trim"];

/// A parenthesis after one of these words groups an expression. After any other name, it begins a call.
const KEYWORDS: [&str; 7] = ["and", "elif", "else", "if", "in", "not", "or"];

/// Maximum number of tokens in a template. About 2,000 tags such as `{{ values.name | trim }}` fit.
const MAX_TOKENS: usize = 20_000;

/// Maximum number of tokens in one tag. Each token can add a level to the expression's tree.
const MAX_TAG_TOKENS: usize = 128;

/// Maximum number of open parentheses and square brackets. Each costs the parser a dozen stack frames.
const MAX_BRACKETS: usize = 8;

/// Maximum number of `if` and `elif` tags whose `endif` has not come yet. The parser nests each in the previous one.
const MAX_BRANCHES: usize = 64;

/// Maximum length of a name in an error, in bytes.
const MAX_NAME_BYTES: usize = 40;

/// Checks that a template uses only the subset, and is small enough for the parser. Returns the number of its tokens.
pub(super) fn check(source: &str, syntax: SyntaxConfig, quoting: Quoting) -> Result<usize, TemplateError> {
    let mut reader = TokenReader::default();
    // A tag or a comment without an end fails many lines later, so errors name the line of its beginning.
    let mut line_of_open_tag = None;
    let mut offset = 0;
    for token in tokenize(source, false, syntax) {
        let (token, span) = token.map_err(|error| {
            let error = describe(&error, quoting);
            let line = line_of_open_tag.or_else(|| line_of_comment_at(source, offset)).or(error.line);
            TemplateError { line, ..error }
        })?;
        let line = line_of_open_tag.unwrap_or_else(|| usize::from(span.start_line));
        reader.read(&token).map_err(|fault| TemplateError {
            line: Some(line),
            fault: fault.describe(quoting),
            kind: None,
        })?;
        line_of_open_tag = match token {
            Token::TemplateData(_) | Token::VariableEnd | Token::BlockEnd => None,
            _ => Some(line),
        };
        offset = span.end_offset as usize;
    }
    Ok(reader.tokens)
}

/// Why a token is refused.
enum Fault<'a> {
    Statement(&'a str),
    Filter(&'a str),
    Test(&'a str),
    Operator(String),
    Call,
    Tuple,
    NotConstant,
    Arguments(&'a str),
    TooManyTokens,
    TagTooLong,
    TooManyBrackets,
    TooManyBranches,
}

impl Fault<'_> {
    fn describe(&self, quoting: Quoting) -> String {
        let named = |kind: &str, name: &str| match quoting {
            Quoting::Allowed => not_allowed(&format!("the {kind} {}", truncate(name, MAX_NAME_BYTES))),
            Quoting::Forbidden => not_allowed(&format!("this {kind}")),
        };
        match self {
            Self::Statement(name) => named("statement", name),
            Self::Filter(name) => named("filter", name),
            Self::Test(name) => named("test", name),
            Self::Operator(sign) => named("operator", sign),
            Self::Call => not_allowed("a call"),
            Self::Tuple => not_allowed("a tuple"),
            Self::NotConstant => {
                "a list, and the arguments of all filters and tests but default, must be constants".into()
            }
            Self::Arguments(filter) => not_allowed(&format!("an argument of {filter}")),
            Self::TooManyTokens => format!("the template has more than {MAX_TOKENS} words and signs in tags; split it"),
            Self::TagTooLong => format!("a tag has more than {MAX_TAG_TOKENS} words and signs; split it"),
            Self::TooManyBrackets => format!("more than {MAX_BRACKETS} brackets are open; split the expression"),
            Self::TooManyBranches => format!("more than {MAX_BRANCHES} branches of if and elif are open; split them"),
        }
    }
}

fn not_allowed(what: &str) -> String {
    format!(
        "{what} is not allowed; templates can use values, agent.uid, agent.attributes, if, raw, comparisons, ~, \
         the filters {}, and the tests {}",
        FILTERS.join(", "),
        TESTS.join(", "),
    )
}

/// What the previous token means for the next one.
#[derive(Clone, Copy, Default)]
enum Previous<'a> {
    /// `{%`: a statement follows.
    BlockStart,
    /// `|`: a filter follows.
    Pipe,
    /// `is` or `is not`: a test follows.
    Is,
    /// `.`: the name of a field follows, even if it looks like a keyword.
    Dot,
    /// An allowed filter or test. Its arguments may follow.
    Function(&'a str),
    /// The end of a value. A parenthesis would call it.
    Value,
    #[default]
    Other,
}

/// What an open parenthesis or square bracket contains.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Bracket {
    /// The arguments of `default`, which only passes them on.
    Arguments,
    /// One expression: a group or a key.
    Expression,
    /// A list, or the arguments of another filter or test. Reading them costs no fuel, so they must not be large values.
    Constants,
}

#[derive(Default)]
struct TokenReader<'a> {
    previous: Previous<'a>,
    tokens: usize,
    tokens_in_tag: usize,
    brackets: Vec<Bracket>,
    /// For each open `if`, the number of its branches so far.
    branches: Vec<usize>,
}

impl<'a> TokenReader<'a> {
    fn read(&mut self, token: &Token<'a>) -> Result<(), Fault<'a>> {
        self.count(token)?;
        self.follow_brackets(token)?;
        self.previous = match token {
            Token::Ident(name) => self.read_name(name)?,
            Token::ParenOpen => self.read_parenthesis()?,
            Token::BlockStart => Previous::BlockStart,
            Token::Pipe => Previous::Pipe,
            Token::Dot => Previous::Dot,
            Token::Str(_)
            | Token::String(_)
            | Token::Int(_)
            | Token::Float(_)
            | Token::ParenClose
            | Token::BracketClose => Previous::Value,
            Token::TemplateData(_)
            | Token::VariableStart
            | Token::VariableEnd
            | Token::BlockEnd
            | Token::Eq
            | Token::Ne
            | Token::Lt
            | Token::Lte
            | Token::Gt
            | Token::Gte
            | Token::BracketOpen
            | Token::Comma
            | Token::Tilde => Previous::Other,
            // This also refuses the tokens that a later version of the lexer adds.
            other => return Err(Fault::Operator(other.to_string())),
        };
        Ok(())
    }

    fn count(&mut self, token: &Token<'_>) -> Result<(), Fault<'a>> {
        self.tokens += 1;
        match token {
            Token::TemplateData(_)
            | Token::VariableStart
            | Token::VariableEnd
            | Token::BlockStart
            | Token::BlockEnd => {
                self.tokens_in_tag = 0;
            }
            _ => self.tokens_in_tag += 1,
        }
        if self.tokens > MAX_TOKENS {
            return Err(Fault::TooManyTokens);
        }
        if self.tokens_in_tag > MAX_TAG_TOKENS {
            return Err(Fault::TagTooLong);
        }
        Ok(())
    }

    fn follow_brackets(&mut self, token: &Token<'_>) -> Result<(), Fault<'a>> {
        let takes_constants = self.brackets.contains(&Bracket::Constants);
        match (token, self.brackets.last(), self.previous) {
            (Token::Ident("true" | "false"), _, _) => {}
            (Token::Ident(_), _, _) if takes_constants => return Err(Fault::NotConstant),
            (Token::Comma, Some(Bracket::Expression) | None, _) => return Err(Fault::Tuple),
            (Token::ParenOpen, _, Previous::Function("default")) => self.brackets.push(Bracket::Arguments),
            (Token::ParenOpen, _, Previous::Function(_)) => self.brackets.push(Bracket::Constants),
            (Token::ParenOpen, _, _) | (Token::BracketOpen, _, Previous::Value) => {
                self.brackets.push(Bracket::Expression);
            }
            (Token::BracketOpen, _, _) => self.brackets.push(Bracket::Constants),
            (Token::ParenClose | Token::BracketClose, _, _) => _ = self.brackets.pop(),
            _ => {}
        }
        if self.brackets.len() > MAX_BRACKETS {
            return Err(Fault::TooManyBrackets);
        }
        Ok(())
    }

    fn read_name(&mut self, name: &'a str) -> Result<Previous<'a>, Fault<'a>> {
        match self.previous {
            Previous::BlockStart => self.read_statement(name).map(|()| Previous::Other),
            Previous::Pipe if FILTERS.contains(&name) => Ok(Previous::Function(name)),
            Previous::Pipe => Err(Fault::Filter(name)),
            Previous::Is if name == "not" => Ok(Previous::Is),
            Previous::Is if TESTS.contains(&name) => Ok(Previous::Function(name)),
            Previous::Is => Err(Fault::Test(name)),
            Previous::Dot => Ok(Previous::Value),
            _ if name == "is" => Ok(Previous::Is),
            _ if KEYWORDS.contains(&name) => Ok(Previous::Other),
            // A test can have an argument without parentheses.
            Previous::Function(_) => Err(Fault::NotConstant),
            Previous::Value | Previous::Other => Ok(Previous::Value),
        }
    }

    fn read_statement(&mut self, name: &'a str) -> Result<(), Fault<'a>> {
        if !STATEMENTS.contains(&name) {
            return Err(Fault::Statement(name));
        }
        // The parser reports an `elif` or `endif` without an `if`.
        match (name, self.branches.last_mut()) {
            ("if", _) => self.branches.push(1),
            ("elif", Some(branches)) => *branches += 1,
            ("endif", _) => _ = self.branches.pop(),
            _ => {}
        }
        if self.branches.iter().sum::<usize>() > MAX_BRANCHES {
            return Err(Fault::TooManyBranches);
        }
        Ok(())
    }

    fn read_parenthesis(&self) -> Result<Previous<'a>, Fault<'a>> {
        match self.previous {
            Previous::Value => Err(Fault::Call),
            Previous::Function(name) if FILTERS_WITHOUT_ARGUMENTS.contains(&name) => Err(Fault::Arguments(name)),
            Previous::BlockStart
            | Previous::Pipe
            | Previous::Is
            | Previous::Dot
            | Previous::Function(_)
            | Previous::Other => Ok(Previous::Other),
        }
    }
}
