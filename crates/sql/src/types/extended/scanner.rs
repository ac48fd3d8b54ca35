//! A cursor over the text format of a value.
//!
//! Invariant: the cursor only moves forward, by whole characters.

use crate::types::float::is_space;

/// The text and what has not been read of it.
pub(super) struct Scanner<'a> {
    pub(super) text: &'a str,
    rest: &'a str,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Scanner { text, rest: text }
    }

    /// Returns the text before the cursor.
    pub(super) fn consumed(&self) -> &'a str {
        &self.text[..self.text.len() - self.rest.len()]
    }

    pub(super) fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    /// Reads the next character if it passes `test`.
    pub(super) fn take_if(&mut self, test: impl Fn(char) -> bool) -> Option<char> {
        let next = self.peek().filter(|c| test(*c))?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    pub(super) fn eat(&mut self, expected: char) -> bool {
        self.take_if(|c| c == expected).is_some()
    }

    pub(super) fn take_while(&mut self, test: impl Fn(char) -> bool) -> &'a str {
        let (taken, rest) = self.rest.split_at(self.rest.find(|c| !test(c)).unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }

    /// Skips whitespace, and returns the next character without reading it.
    pub(super) fn skip_space(&mut self) -> Option<char> {
        self.take_while(is_space);
        self.peek()
    }

    /// Reads an unsigned integer, which saturates.
    pub(super) fn number(&mut self) -> Option<u32> {
        let digits = self.take_while(|c| c.is_ascii_digit());
        (!digits.is_empty()).then(|| digits.parse().unwrap_or(u32::MAX))
    }

    /// Appends characters up to one that `ends` the word and has no backslash before it. Returns `None` if the text
    /// ends with a lone backslash.
    pub(super) fn unescape(&mut self, ends: impl Fn(char) -> bool, out: &mut String) -> Option<()> {
        loop {
            out.push_str(self.take_while(|c| c != '\\' && !ends(c)));
            if !self.eat('\\') {
                return Some(());
            }
            out.push(self.take_if(|_| true)?);
        }
    }
}
