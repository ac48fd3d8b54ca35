//! Reads one token at a time.
//!
//! Invariant: a token is the longest text that any lexical rule matches, and it ends at a character boundary.

use super::escape;
use super::string::{self, Quoting};
use super::token::{Token, TokenKind, ValueIndex, error_near, prefixed_integer};
use crate::syntax::limits::{MAX_NAME_BYTES, truncate_identifier};
use crate::syntax::{Keyword, Notice};
use atoll_model::Result;
use smol_str::SmolStr;
use std::borrow::Cow;
use std::collections::VecDeque;

pub(super) struct Scanner<'a> {
    text: &'a str,
    offset: usize,
    /// The end of the signs that were split off the last operator. Without it, `+-+-…` would take quadratic time.
    signs_end: usize,
    /// The decoded texts that the tokens refer to.
    pub values: Vec<SmolStr>,
    /// See [`super::Tokens::truncations`].
    pub truncations: VecDeque<(usize, Notice)>,
}

impl<'a> Scanner<'a> {
    pub fn new(text: &'a str) -> Self {
        Scanner { text, offset: 0, signs_end: 0, values: Vec::new(), truncations: VecDeque::new() }
    }

    pub fn token(&mut self) -> Result<Token> {
        self.skip_blanks()?;
        let start = self.offset;
        let kind = match self.rest() {
            [] => TokenKind::End,
            [b'\'', ..] => {
                let value = self.quoted(0, Quoting::String)?;
                TokenKind::String(self.store(&value))
            }
            [b'"', ..] => {
                let name = self.quoted(0, Quoting::Identifier)?;
                self.quoted_identifier(&name)
            }
            [b'e' | b'E', b'\'', ..] => {
                let (value, end) = escape::backslash_string(self.text, start)?;
                self.offset = end;
                TokenKind::String(self.store(&value))
            }
            [b'b' | b'B', b'\'', ..] => self.bit_string('b', Quoting::Binary)?,
            [b'x' | b'X', b'\'', ..] => self.bit_string('x', Quoting::Hexadecimal)?,
            [b'n' | b'N', b'\'', ..] => self.take(1, Keyword::Nchar.into()),
            [b'u' | b'U', b'&', b'\'', ..] => {
                let value = self.unicode_quoted(Quoting::String)?;
                TokenKind::String(self.store(&value))
            }
            [b'u' | b'U', b'&', b'"', ..] => {
                let name = self.unicode_quoted(Quoting::Identifier)?;
                self.quoted_identifier(&name)
            }
            [first, ..] if starts_word(*first) => {
                self.skip_while(continues_word);
                let word = &self.text[start..self.offset];
                if word.len() > MAX_NAME_BYTES {
                    self.truncations.push_back((self.offset, Notice::truncated_identifier(&word.to_ascii_lowercase())));
                }
                Keyword::lookup(word).map_or(TokenKind::Word, TokenKind::Keyword)
            }
            [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => self.number()?,
            [b'$', b'0'..=b'9', ..] => self.parameter()?,
            [b'$', ..] => self.dollar_string()?,
            [b':', b':', ..] => self.take(2, TokenKind::DoubleColon),
            [b':', b'=', ..] => self.take(2, TokenKind::ColonEquals),
            [b'.', b'.', ..] => self.take(2, TokenKind::DotDot),
            [first, ..] if is_operator_byte(*first) && start >= self.signs_end => self.operator()?,
            [first, ..] => self.take(1, TokenKind::Symbol(char::from(*first))),
        };
        Ok(Token::new(kind, start..self.offset))
    }

    fn rest(&self) -> &'a [u8] {
        &self.text.as_bytes()[self.offset..]
    }

    fn take(&mut self, length: usize, kind: TokenKind) -> TokenKind {
        self.offset += length;
        kind
    }

    fn skip_while(&mut self, predicate: impl Fn(u8) -> bool) {
        self.offset += self.rest().iter().take_while(|byte| predicate(**byte)).count();
    }

    fn store(&mut self, value: &str) -> ValueIndex {
        self.values.push(SmolStr::new(value));
        ValueIndex(self.values.len() as u32 - 1)
    }

    fn quoted_identifier(&mut self, name: &str) -> TokenKind {
        if name.len() > MAX_NAME_BYTES {
            self.truncations.push_back((self.offset, Notice::truncated_identifier(name)));
        }
        TokenKind::QuotedIdentifier(self.store(truncate_identifier(name)))
    }

    /// Skips white space and comments.
    fn skip_blanks(&mut self) -> Result<()> {
        loop {
            match self.rest() {
                [first, ..] if first.is_ascii_whitespace() => self.offset += 1,
                [b'-', b'-', ..] => self.skip_while(|byte| !matches!(byte, b'\n' | b'\r')),
                [b'/', b'*', ..] => self.skip_block_comment()?,
                _ => return Ok(()),
            }
        }
    }

    fn skip_block_comment(&mut self) -> Result<()> {
        let start = self.offset;
        let mut depth = 0_usize;
        loop {
            match self.rest() {
                [] => return Err(error_near("unterminated /* comment", self.text, start..self.offset)),
                [b'/', b'*', ..] => {
                    depth += 1;
                    self.offset += 2;
                }
                [b'*', b'/', ..] => {
                    depth -= 1;
                    self.offset += 2;
                    if depth == 0 {
                        return Ok(());
                    }
                }
                _ => self.offset += 1,
            }
        }
    }

    /// Reads quoted text whose opening quote follows a prefix of `prefix` bytes.
    fn quoted(&mut self, prefix: usize, quoting: Quoting) -> Result<Cow<'a, str>> {
        let (value, end) = string::quoted(self.text, self.offset, prefix, quoting)?;
        self.offset = end;
        Ok(value)
    }

    fn bit_string(&mut self, radix: char, quoting: Quoting) -> Result<TokenKind> {
        let digits = self.quoted(1, quoting)?;
        Ok(TokenKind::Bits(self.store(&format!("{radix}{digits}"))))
    }

    /// Reads `U&'…'` or `U&"…"` with its optional UESCAPE clause.
    fn unicode_quoted(&mut self, quoting: Quoting) -> Result<String> {
        let body_start = self.offset + 3;
        let body = self.quoted(2, quoting)?;
        let end = self.offset;
        self.skip_blanks()?;
        let word_start = self.offset;
        self.skip_while(continues_word);
        let escape = if self.text[word_start..self.offset].eq_ignore_ascii_case("uescape") {
            self.escape_character()?
        } else {
            self.offset = end;
            '\\'
        };
        escape::unicode_escapes(&body, escape, self.text, body_start)
    }

    /// Reads the string after UESCAPE.
    fn escape_character(&mut self) -> Result<char> {
        self.skip_blanks()?;
        let start = self.offset;
        // Another `U&` token is read without its own UESCAPE clause, which bounds the recursion.
        let kind = match self.rest() {
            [b'u' | b'U', b'&', b'\'', ..] => self.quoted(2, Quoting::String).map(|_| TokenKind::Invalid)?,
            [b'u' | b'U', b'&', b'"', ..] => self.quoted(2, Quoting::Identifier).map(|_| TokenKind::Invalid)?,
            _ => self.token()?.kind,
        };
        let message = match kind {
            TokenKind::String(index) => match self.values[index.0 as usize].as_bytes() {
                [byte] if !byte.is_ascii_hexdigit() && !byte.is_ascii_whitespace() && !b"+'\"".contains(byte) => {
                    return Ok(char::from(*byte));
                }
                _ => "invalid Unicode escape character",
            },
            _ => "UESCAPE must be followed by a simple string literal",
        };
        Err(error_near(message, self.text, start..self.offset))
    }

    /// Reads `$tag$…$tag$`. A dollar sign that starts no such string is a token of its own.
    fn dollar_string(&mut self) -> Result<TokenKind> {
        let text = self.text;
        let start = self.offset;
        self.offset += 1;
        self.skip_while(|byte| starts_word(byte) || byte.is_ascii_digit());
        if !matches!(self.rest(), [b'$', ..]) {
            self.offset = start + 1;
            return Ok(TokenKind::Symbol('$'));
        }
        let (delimiter, rest) = text[start..].split_at(self.offset + 1 - start);
        let Some(length) = rest.find(delimiter) else {
            return Err(error_near("unterminated dollar-quoted string", text, start..text.len()));
        };
        self.offset = start + length + 2 * delimiter.len();
        Ok(TokenKind::String(self.store(&rest[..length])))
    }

    fn number(&mut self) -> Result<TokenKind> {
        const JUNK: &str = "trailing junk after numeric literal";
        let start = self.offset;
        if let [b'0', b'x' | b'X' | b'o' | b'O' | b'b' | b'B', ..] = self.rest() {
            self.skip_while(continues_word);
            let value = prefixed_integer(&self.text[start..self.offset]);
            let value = value.ok_or_else(|| error_near(JUNK, self.text, start..self.offset))?;
            return Ok(i32::try_from(value).map_or(TokenKind::Number, TokenKind::Integer));
        }
        self.skip_separated_digits();
        if matches!(self.rest(), [b'.', ..]) && !matches!(self.rest(), [b'.', b'.', ..]) {
            self.offset += 1;
            self.skip_separated_digits();
        }
        match self.rest() {
            [b'e' | b'E', b'0'..=b'9', ..] | [b'e' | b'E', b'+' | b'-', b'0'..=b'9', ..] => {
                self.offset += 2;
                self.skip_separated_digits();
            }
            [b'e' | b'E', b'+' | b'-', ..] => return Err(error_near(JUNK, self.text, start..self.offset + 2)),
            _ => {}
        }
        self.reject_junk(start, JUNK)?;
        let digits = &self.text[start..self.offset];
        let integer = if digits.contains('_') { digits.replace('_', "").parse::<i32>() } else { digits.parse::<i32>() };
        Ok(integer.map_or(TokenKind::Number, TokenKind::Integer))
    }

    fn parameter(&mut self) -> Result<TokenKind> {
        let start = self.offset;
        self.offset += 1;
        self.skip_digits();
        self.reject_junk(start, "trailing junk after parameter")?;
        // A larger number names no parameter either.
        let number = self.text[start + 1..self.offset].parse::<i32>().unwrap_or(i32::MAX);
        Ok(TokenKind::Parameter(number.unsigned_abs()))
    }

    fn skip_digits(&mut self) {
        self.skip_while(|byte| byte.is_ascii_digit());
    }

    /// Skips digits, and single underscores between them.
    fn skip_separated_digits(&mut self) {
        self.skip_digits();
        while matches!(self.rest(), [b'_', b'0'..=b'9', ..])
            && self.text[..self.offset].ends_with(|last: char| last.is_ascii_digit())
        {
            self.offset += 1;
            self.skip_digits();
        }
    }

    /// Fails if a word directly follows the token at `start`.
    fn reject_junk(&mut self, start: usize, message: &str) -> Result<()> {
        if !self.rest().first().is_some_and(|byte| starts_word(*byte)) {
            return Ok(());
        }
        self.skip_while(continues_word);
        Err(error_near(message, self.text, start..self.offset))
    }

    fn operator(&mut self) -> Result<TokenKind> {
        let text = self.text;
        let start = self.offset;
        self.offset += 1;
        while !matches!(self.rest(), [b'-', b'-', ..] | [b'/', b'*', ..])
            && self.rest().first().is_some_and(|byte| is_operator_byte(*byte))
        {
            self.offset += 1;
        }
        // Trailing signs are separate tokens, as in `a=-1`, unless the operator has a nonstandard character.
        // PostgreSQL reads `!=-` as one operator, which does not exist.
        let run = &text[start..self.offset];
        if run == "!=-" || run.bytes().all(|byte| b"+-*/<>=".contains(&byte)) {
            self.signs_end = self.offset;
            self.offset = start + run.trim_end_matches(['+', '-']).len().max(1);
        }
        Ok(match &text.as_bytes()[start..self.offset] {
            [symbol] if b"+-*/%^<>=".contains(symbol) => TokenKind::Symbol(char::from(*symbol)),
            b"<=" => TokenKind::LessEquals,
            b">=" => TokenKind::GreaterEquals,
            b"<>" | b"!=" => TokenKind::NotEquals,
            b"=>" => TokenKind::Arrow,
            name if name.len() > MAX_NAME_BYTES => {
                return Err(error_near("operator too long", text, start..self.offset));
            }
            _ => TokenKind::Operator,
        })
    }
}

/// All bytes of a non-ASCII character count as letters.
fn starts_word(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || byte == b'_' || !byte.is_ascii()
}

fn continues_word(byte: u8) -> bool {
    starts_word(byte) || byte.is_ascii_digit() || byte == b'$'
}

fn is_operator_byte(byte: u8) -> bool {
    matches!(byte, b'+' | b'-' | b'*' | b'/' | b'<' | b'>' | b'=')
        || matches!(byte, b'~' | b'!' | b'@' | b'#' | b'%' | b'^' | b'&' | b'|' | b'`' | b'?')
}
