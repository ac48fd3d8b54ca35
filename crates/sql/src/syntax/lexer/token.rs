//! Tokens, and the errors that point at them.

use crate::syntax::Keyword;
use crate::syntax::secrets::is_unquotable;
use crate::syntax::tree::Position;
use atoll_model::{Error, ErrorKind};
use std::ops::Range;

/// The index of a token's decoded text in `Tokens`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::syntax) struct ValueIndex(pub(super) u32);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::syntax) enum TokenKind {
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
pub(in crate::syntax) struct Token {
    pub kind: TokenKind,
    pub start: u32,
    pub end: u32,
    /// The token is a parenthesis that encloses a query.
    pub opens_query: bool,
}

impl Token {
    pub(super) fn new(kind: TokenKind, range: Range<usize>) -> Token {
        Token { kind, start: range.start as u32, end: range.end as u32, opens_query: false }
    }

    pub fn range(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }
}

/// Returns a syntax error that quotes `range` of `text`. An empty range stands for the end of the text.
pub(in crate::syntax) fn error_near(message: &str, text: &str, range: Range<usize>) -> Error {
    let position = Position(range.start as u32).in_characters(text);
    let message = match &text[range.clone()] {
        "" => format!("{message} at end of input"),
        _ if is_unquotable(text, range) => format!("{message} at or near \"'…'\""),
        token => format!("{message} at or near \"{token}\""),
    };
    Error::new(ErrorKind::Syntax, message).position(position)
}

/// Returns the value of a hexadecimal, octal or binary literal of up to 128 bits.
pub(in crate::syntax) fn prefixed_integer(token: &str) -> Option<u128> {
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
