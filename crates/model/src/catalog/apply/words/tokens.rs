//! Splits stored SQL text into tokens, skipping whitespace and comments.
//!
//! Invariant: no part of a string literal or a comment becomes a name. Any text can be tokenized, even invalid SQL.

use std::ops::Range;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TokenKind {
    /// A keyword or an unquoted name.
    Word,
    QuotedName,
    /// A string or a number.
    Literal,
    /// `::` or any other single character.
    Symbol,
}

pub(super) struct Token {
    pub(super) kind: TokenKind,
    /// The normalized text: lower case for words, and without quotes for quoted names.
    pub(super) text: String,
    /// The token's byte range in the SQL text.
    pub(super) span: Range<usize>,
}

impl Token {
    /// Returns true if the token is the given keyword or symbol.
    pub(super) fn is(&self, text: &str) -> bool {
        matches!(self.kind, TokenKind::Word | TokenKind::Symbol) && self.text == text
    }

    pub(super) fn is_name(&self) -> bool {
        matches!(self.kind, TokenKind::Word | TokenKind::QuotedName)
    }
}

pub(super) fn tokenize(sql: &str) -> Vec<Token> {
    let mut tokens = vec![];
    let mut start = 0;
    while start < sql.len() {
        let (kind, length) = scan(&sql[start..]);
        let span = start..start + length;
        start = span.end;
        let Some(kind) = kind else { continue };
        let source = &sql[span.clone()];
        let text = match kind {
            TokenKind::QuotedName => source[1..].strip_suffix('"').unwrap_or_default().replace("\"\"", "\""),
            TokenKind::Literal => String::new(),
            TokenKind::Word | TokenKind::Symbol => source.to_ascii_lowercase(),
        };
        tokens.push(Token { kind, text, span });
    }
    tokens
}

/// Returns the kind and length of the first token of a non-empty text. Whitespace and comments have no kind.
fn scan(text: &str) -> (Option<TokenKind>, usize) {
    let word = || text.find(|c| !is_word(c)).unwrap_or(text.len());
    let first = text.chars().next().unwrap_or(' ');
    match text.as_bytes() {
        [b'-', b'-', ..] => (None, text.find('\n').unwrap_or(text.len())),
        [b'/', b'*', ..] => (None, text.find("*/").map_or(text.len(), |end| end + 2)),
        [b'"', ..] => (Some(TokenKind::QuotedName), quoted_length(text, false)),
        [b'\'', ..] => (Some(TokenKind::Literal), quoted_length(text, false)),
        [b'e' | b'E', b'\'', ..] => (Some(TokenKind::Literal), 1 + quoted_length(&text[1..], true)),
        [b'u' | b'U', b'&', b'\'', ..] => (Some(TokenKind::Literal), 2 + quoted_length(&text[2..], false)),
        [b'$', ..] => (Some(TokenKind::Literal), dollar_quoted_length(text).unwrap_or_else(word)),
        [b'0'..=b'9', ..] => (Some(TokenKind::Literal), word()),
        [b':', b':', ..] => (Some(TokenKind::Symbol), 2),
        _ if first.is_whitespace() => (None, first.len_utf8()),
        _ if is_word(first) => (Some(TokenKind::Word), word()),
        _ => (Some(TokenKind::Symbol), first.len_utf8()),
    }
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_' || c == '$'
}

/// Returns the length of the quoted token at the start of `text`. With `escapes`, a backslash escapes the next
/// character.
fn quoted_length(text: &str, escapes: bool) -> usize {
    let bytes = text.as_bytes();
    let quote = bytes[0];
    let mut offset = 1;
    while offset < bytes.len() {
        match bytes[offset] {
            b'\\' if escapes => offset += 2,
            byte if byte != quote => offset += 1,
            _ if bytes.get(offset + 1) == Some(&quote) => offset += 2,
            _ => return offset + 1,
        }
    }
    text.len()
}

/// Returns the length of the `$tag$…$tag$` string at the start of `text`, or `None` for a parameter such as `$1`.
fn dollar_quoted_length(text: &str) -> Option<usize> {
    let tag_end = 1 + text[1..].find(|c: char| !c.is_alphanumeric() && c != '_')?;
    let body = text[tag_end..].strip_prefix('$')?;
    let delimiter = &text[..=tag_end];
    Some(2 * delimiter.len() + body.find(delimiter)?)
}
