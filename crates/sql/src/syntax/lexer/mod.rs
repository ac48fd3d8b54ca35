//! Splits text into tokens by PostgreSQL's lexical rules, with `standard_conforming_strings` on.
//!
//! Invariant: the token list ends with [`TokenKind::End`] or [`TokenKind::Invalid`]. A lexical error is reported only
//! when the parser reaches it, so that an earlier syntax error takes precedence, as in PostgreSQL.

mod escape;
mod scanner;
mod string;

use super::tree::{Name, Position};
use super::{Keyword, Notice};
use atoll_model::{Error, ErrorKind, Result};
use scanner::Scanner;
use smol_str::SmolStr;
use std::collections::VecDeque;
use std::ops::Range;

/// The greatest length of an identifier or operator in bytes.
pub const MAX_NAME_BYTES: usize = 63;
/// The greatest length of a text in bytes.
pub const MAX_SQL_BYTES: usize = 64 << 20;

/// The index of a token's decoded text in [`Tokens`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ValueIndex(u32);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TokenKind {
    Keyword(Keyword),
    /// An unquoted identifier that is not a keyword.
    Word,
    QuotedIdentifier(ValueIndex),
    /// A character string in any of its spellings.
    String(ValueIndex),
    /// `B'…'` or `X'…'`
    Bits(ValueIndex),
    /// Digits that fit into an `integer`.
    Integer(i32),
    /// Any other number.
    Number,
    /// `$n`
    Parameter(u32),
    /// One of `, ( ) [ ] . ; : + - * / % ^ < > =`, or a character that SQL does not use.
    Symbol(char),
    /// An operator without a kind of its own.
    Operator,
    /// `<=`
    LessEquals,
    /// `>=`
    GreaterEquals,
    /// `<>` or `!=`
    NotEquals,
    /// `::`
    DoubleColon,
    /// `..`
    DotDot,
    /// `:=`
    ColonEquals,
    /// `=>`
    Arrow,
    /// The place of a lexical error.
    Invalid,
    End,
}

impl From<Keyword> for TokenKind {
    fn from(keyword: Keyword) -> Self {
        TokenKind::Keyword(keyword)
    }
}

impl From<char> for TokenKind {
    fn from(symbol: char) -> Self {
        TokenKind::Symbol(symbol)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Token {
    pub kind: TokenKind,
    pub start: u32,
    pub end: u32,
    /// The token is a parenthesis that encloses a query.
    pub opens_query: bool,
}

impl Token {
    fn new(kind: TokenKind, range: Range<usize>) -> Token {
        Token { kind, start: range.start as u32, end: range.end as u32, opens_query: false }
    }

    pub fn range(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }
}

/// The tokens of a text.
pub(super) struct Tokens {
    pub list: Vec<Token>,
    /// The error that [`TokenKind::Invalid`] stands for.
    pub error: Option<Error>,
    /// The notices about long identifiers, each with the offset of its token's end.
    pub truncations: VecDeque<(usize, Notice)>,
    values: Vec<SmolStr>,
}

impl Tokens {
    /// Returns the decoded text of a string or quoted identifier.
    pub fn value(&self, index: ValueIndex) -> SmolStr {
        self.values[index.0 as usize].clone()
    }
}

/// Splits `text` into tokens. Fails only for a text that is too long or contains a zero byte.
pub(super) fn tokenize(text: &str) -> Result<Tokens> {
    if text.len() > MAX_SQL_BYTES {
        return Err(Error::new(ErrorKind::ProgramLimit, "statement is too long")
            .detail(format!("It has {} bytes; the limit is {MAX_SQL_BYTES}.", text.len())));
    }
    if let Some(offset) = text.find('\0') {
        return Err(escape::invalid_encoding(&[0]).position(Position(offset as u32).in_characters(text)));
    }
    let mut scanner = Scanner::new(text);
    let mut list = Vec::with_capacity((text.len() / 3 + 2).min(1024));
    let error = loop {
        match scanner.token() {
            Ok(token) => {
                list.push(token);
                if token.kind == TokenKind::End {
                    break None;
                }
            }
            Err(error) => {
                list.push(Token::new(TokenKind::Invalid, text.len()..text.len()));
                break Some(error);
            }
        }
    };
    mark_subqueries(&mut list);
    Ok(Tokens { list, error, truncations: scanner.truncations, values: scanner.values })
}

/// Sets [`Token::opens_query`]. The meaning of the first parenthesis in `((SELECT …) …` depends on the token after the
/// inner query. Deciding it here in one pass saves the parser from backtracking.
fn mark_subqueries(tokens: &mut [Token]) {
    use Keyword as K;
    let mut open = Vec::new();
    for index in 0..tokens.len() - 1 {
        let next = tokens[index + 1].kind;
        match tokens[index].kind {
            TokenKind::Symbol('(') => {
                open.push(index);
                tokens[index].opens_query = match next {
                    TokenKind::Keyword(K::Select | K::Table | K::With) => true,
                    // VALUES can also be the name of a column or table.
                    TokenKind::Keyword(K::Values) => tokens[index + 2].kind == TokenKind::Symbol('('),
                    _ => false,
                };
            }
            TokenKind::Symbol(')') => {
                let Some(inner) = open.pop() else { continue };
                let continues_query = matches!(
                    next,
                    TokenKind::Symbol(')')
                        | TokenKind::Keyword(K::Union | K::Intersect | K::Except)
                        | TokenKind::Keyword(K::Order | K::Limit | K::Offset | K::Fetch | K::For)
                );
                if continues_query && tokens[inner].opens_query && open.last().is_some_and(|outer| outer + 1 == inner) {
                    tokens[inner - 1].opens_query = true;
                }
            }
            _ => {}
        }
    }
}

/// Converts an unquoted identifier to a name. Only ASCII letters change their case.
pub(super) fn fold_identifier(word: &str) -> Name {
    let word = truncate_identifier(word);
    if word.bytes().any(|byte| byte.is_ascii_uppercase()) {
        word.chars().map(|character| character.to_ascii_lowercase()).collect()
    } else {
        Name::new(word)
    }
}

/// Returns the longest prefix of `name` that fits into an identifier.
pub fn truncate_identifier(name: &str) -> &str {
    &name[..name.floor_char_boundary(MAX_NAME_BYTES)]
}

/// Returns a syntax error that quotes `range` of `text`. An empty range stands for the end of the text.
pub(super) fn error_near(message: &str, text: &str, range: Range<usize>) -> Error {
    let position = Position(range.start as u32).in_characters(text);
    let message = match &text[range] {
        "" => format!("{message} at end of input"),
        token if token.contains(['\'', '"', '$']) && may_contain_password(text) => {
            format!("{message} at or near \"'…'\"")
        }
        token => format!("{message} at or near \"{token}\""),
    };
    Error::new(ErrorKind::Syntax, message).position(position)
}

/// Returns true if a statement must not be quoted in errors and logs. The password of a role follows PASSWORD, that of
/// a subscription follows CONNECTION, and the credentials of sites and repositories are in their OPTIONS.
pub fn may_contain_password(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let has_options = |subject: &&str| text.contains(*subject) && text.contains("options");
    text.contains("password")
        || text.contains("secret_key")
        || (text.contains("subscription") && text.contains("connection"))
        || ["site", "repository", "backup", "restore"].iter().any(has_options)
}

/// Returns the value of a hexadecimal, octal or binary literal of up to 128 bits.
pub(super) fn prefixed_integer(token: &str) -> Option<u128> {
    let radix = match token.get(..2)? {
        "0x" | "0X" => 16,
        "0o" | "0O" => 8,
        "0b" | "0B" => 2,
        _ => return None,
    };
    u128::from_str_radix(&token[2..].replace('_', ""), radix)
        .ok()
        .filter(|_| !token.ends_with('_') && !token.contains("__"))
}
