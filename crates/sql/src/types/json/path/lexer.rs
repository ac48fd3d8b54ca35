//! Splits a JSON path into tokens.
//!
//! Invariant: where several tokens could start at a position, the longest one wins.

use atoll_model::text::json::{decode_code_points, unescape};
use atoll_model::{Error, ErrorKind, Result};

const PUNCTUATION: &str = "?%$.[]{}()|&!=<>@#,*:-+/";
const LONG_SYMBOLS: [&str; 8] = ["&&", "||", "**", "<=", ">=", "==", "!=", "<>"];

#[derive(PartialEq, Debug)]
pub(super) enum Token<'a> {
    End,
    /// Punctuation. `<>` is returned as `!=`.
    Symbol(&'a str),
    /// A keyword or an unquoted key.
    Word(String),
    String(String),
    Variable(String),
    Number(&'a str),
}

pub(super) struct Lexer<'a> {
    rest: &'a str,
    /// The text that a syntax error at the last token quotes. For a word, PostgreSQL quotes the whitespace after it,
    /// and for a string, the closing quote.
    near: &'a str,
}

fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\n' | '\r' | '\x0c')
}

fn is_word_character(c: char) -> bool {
    !is_blank(c) && c != '\\' && c != '"' && !PUNCTUATION.contains(c)
}

/// Returns the length in bytes of the leading characters that satisfy `predicate`.
fn run_length(text: &str, predicate: fn(char) -> bool) -> usize {
    text.len() - text.trim_start_matches(predicate).len()
}

/// Returns the number of leading hexadecimal digits, up to `limit`, and their value.
fn hex_digits(text: &str, limit: usize) -> (usize, u32) {
    let digits = text.chars().take(limit).map_while(|c| c.to_digit(16));
    digits.fold((0, 0), |(count, value), digit| (count + 1, value * 16 + digit))
}

fn error_near(problem: &str, near: &str) -> Error {
    let message = match near {
        "" => format!("{problem} at end of jsonpath input"),
        _ => format!("{problem} at or near \"{near}\" of jsonpath input"),
    };
    Error::new(ErrorKind::Syntax, message)
}

impl<'a> Lexer<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Lexer { rest: text, near: "" }
    }

    /// Returns the error for an unexpected last token.
    pub(super) fn syntax_error(&self) -> Error {
        error_near("syntax error", self.near)
    }

    /// Reads the next token.
    ///
    /// # Errors
    /// 42601 if it is malformed, 22P02 or 22P05 for an invalid Unicode escape.
    pub(super) fn next_token(&mut self) -> Result<Token<'a>> {
        loop {
            self.rest = self.rest.trim_start_matches(is_blank);
            if let Some(comment) = self.rest.strip_prefix("/*") {
                self.rest = comment.split_once("*/").ok_or_else(|| error_near("unexpected end of comment", ""))?.1;
                continue;
            }
            let token = self.token()?;
            // PostgreSQL discards a word that a comment follows directly.
            if !(matches!(token, Token::Word(_)) && self.rest.starts_with("/*")) {
                return Ok(token);
            }
        }
    }

    /// Consumes `length` bytes.
    fn take(&mut self, length: usize) -> &'a str {
        (self.near, self.rest) = self.rest.split_at(length);
        self.near
    }

    fn token(&mut self) -> Result<Token<'a>> {
        let rest = self.rest;
        if let Some(length) = number_length(rest)? {
            return Ok(Token::Number(self.take(length)));
        }
        if LONG_SYMBOLS.iter().any(|symbol| rest.starts_with(*symbol)) {
            let symbol = self.take(2);
            return Ok(Token::Symbol(if symbol == "<>" { "!=" } else { symbol }));
        }
        let mut characters = rest.chars();
        match (characters.next(), characters.next()) {
            (None, _) => {
                self.near = "";
                Ok(Token::End)
            }
            (Some('"'), _) => self.string(1).map(Token::String),
            (Some('$'), Some('"')) => self.string(2).map(Token::Variable),
            (Some('$'), Some(c)) if is_word_character(c) => {
                let variable = self.take(1 + run_length(&rest[1..], is_word_character));
                Ok(Token::Variable(variable[1..].to_owned()))
            }
            (Some(c), _) if PUNCTUATION.contains(c) => Ok(Token::Symbol(self.take(1))),
            _ => {
                let word = self.escaped_text(is_word_character)?;
                self.near = &self.rest[..run_length(self.rest, is_blank)];
                Ok(Token::Word(word))
            }
        }
    }

    /// Reads a string whose contents start after `opening` bytes.
    fn string(&mut self, opening: usize) -> Result<String> {
        self.take(opening);
        let text = self.escaped_text(|c| c != '"' && c != '\\')?;
        if self.rest.is_empty() {
            return Err(error_near("unexpected end of quoted string", ""));
        }
        self.take(1);
        Ok(text)
    }

    /// Reads escape sequences and the characters that satisfy `is_plain`.
    fn escaped_text(&mut self, is_plain: fn(char) -> bool) -> Result<String> {
        let mut text = String::new();
        loop {
            text.push_str(self.take(run_length(self.rest, is_plain)));
            if !self.rest.starts_with('\\') {
                return Ok(text);
            }
            self.escape(&mut text)?;
        }
    }

    fn escape(&mut self, out: &mut String) -> Result<()> {
        let rest = self.rest;
        match rest.chars().nth(1) {
            None | Some('\n') => Err(error_near("unexpected end after backslash", "\\")),
            Some('u') => decode_code_points(self.unicode_escapes()?, "jsonpath", out),
            Some('x') => {
                let (count, code) = hex_digits(&rest[2..], 2);
                let escape = self.take(2 + count);
                if count < 2 {
                    return Err(error_near("invalid hex character sequence", escape));
                }
                decode_code_points([code], "jsonpath", out)
            }
            Some(letter) => {
                self.take(1 + letter.len_utf8());
                out.push(if letter == 'v' { '\x0b' } else { unescape(letter) });
                Ok(())
            }
        }
    }

    /// Reads adjacent escapes of the forms `\uXXXX` and `\u{X…}`.
    fn unicode_escapes(&mut self) -> Result<Vec<u32>> {
        let start = self.rest;
        let mut codes = Vec::new();
        while let Some(tail) = self.rest.strip_prefix("\\u") {
            let braced = tail.starts_with('{');
            let digits = &tail[usize::from(braced)..];
            let (count, code) = hex_digits(digits, if braced { 6 } else { 4 });
            let after = &digits[count..];
            let complete = if braced { count > 0 && after.starts_with('}') } else { count == 4 };
            if !complete {
                return Err(error_near("invalid unicode sequence", &start[..start.len() - after.len()]));
            }
            self.rest = &after[usize::from(braced)..];
            codes.push(code);
        }
        Ok(codes)
    }
}

/// Returns the length of the number at the start of `text`, or `None` if there is none or a longer word starts there.
fn number_length(text: &str) -> Result<Option<usize>> {
    let digits = |start: usize| run_length(&text[start..], |c| c.is_ascii_digit());
    let integer = if text.starts_with('0') { 1 } else { digits(0) };
    let mut end = integer;
    if text[end..].starts_with('.') {
        end += 1 + digits(end + 1);
    }
    if integer == 0 && end <= 1 {
        return Ok(None);
    }
    if let Some(exponent) = text[end..].strip_prefix(['e', 'E']) {
        let signed = exponent.starts_with(['+', '-']);
        let start = end + 1 + usize::from(signed);
        match digits(start) {
            0 if signed => return Err(error_near("invalid numeric literal", &text[..start])),
            0 => {}
            count => end = start + count,
        }
    }
    match text[end..].chars().next().filter(|c| is_word_character(*c)) {
        None => Ok(Some(end)),
        Some(_) if run_length(text, is_word_character) > end + 1 => Ok(None),
        Some(junk) => Err(error_near("trailing junk after numeric literal", &text[..end + junk.len_utf8()])),
    }
}
