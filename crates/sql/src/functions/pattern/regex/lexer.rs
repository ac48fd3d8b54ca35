//! The tokens of a pattern.
//!
//! Invariant: the tokens are the same for all syntaxes, and the flags do not change after the pattern's prefix.

use super::charset::{CharSet, Members};
use super::error::{PatternError, PatternResult};
use super::escape::{self, Cursor, Escape};
use super::tree::{Assertion, Count, Preference};
use super::{Flags, Syntax, bracket};
use crate::functions::string::ctype::Class;

const MAX_REPETITIONS: usize = 255;

/// A unit of a pattern. A bracket expression or a bound is one token.
pub(super) enum Token {
    End,
    Bar,
    Open {
        capturing: bool,
    },
    OpenLookaround {
        behind: bool,
        negated: bool,
    },
    Close,
    /// `{m}` has no preference of its own.
    Quantifier(Count, Option<Preference>),
    Code(u32),
    Set(CharSet),
    Assertion(Assertion),
    Reference(usize),
}

/// What precedes a token. In basic syntax, this decides whether `^` and `*` are special.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Context {
    /// The start of the pattern or of a group.
    Start,
    Anchor,
    Other,
}

/// Splits a pattern into tokens.
pub(super) struct Lexer<'a> {
    cursor: Cursor<'a>,
    flags: Flags,
    context: Context,
}

impl<'a> Lexer<'a> {
    /// Creates a lexer, and applies the `***` director and the embedded options at the start of the pattern.
    pub(super) fn new(pattern: &'a str, flags: Flags) -> PatternResult<Self> {
        let mut lexer = Lexer { cursor: Cursor { rest: pattern }, flags, context: Context::Start };
        if !flags.literal && pattern.len() > 3 && lexer.cursor.eat("***") {
            match lexer.cursor.advance() {
                Some('=') => lexer.flags.literal = true,
                Some(':') => lexer.flags.syntax = Syntax::Advanced,
                Some('?') => return Err(PatternError::VersionQuery),
                _ => return Err(PatternError::QuantifierOperand),
            }
        }
        if !lexer.flags.literal && lexer.is_advanced() {
            lexer.read_options()?;
        }
        Ok(lexer)
    }

    pub(super) fn flags(&self) -> Flags {
        self.flags
    }

    /// Returns the next token. `capture_count` is the number of groups opened so far.
    pub(super) fn next_token(&mut self, capture_count: usize) -> PatternResult<Token> {
        if self.flags.literal {
            return Ok(self.cursor.advance().map_or(Token::End, ordinary));
        }
        self.skip_space();
        while self.is_advanced() && self.cursor.eat("(?#") {
            self.cursor.skip_past(')');
            self.skip_space();
        }
        let token = match self.cursor.advance() {
            None => Token::End,
            Some('.') => Token::Set(CharSet::new(Members::default(), true, self.flags)),
            Some('[') if self.cursor.eat("[:<:]]") => Token::Assertion(Assertion::WordStart),
            Some('[') if self.cursor.eat("[:>:]]") => Token::Assertion(Assertion::WordEnd),
            Some('[') => Token::Set(bracket::read(&mut self.cursor, self.flags, capture_count)?),
            Some('\\') if self.is_advanced() => self.advanced_escape(capture_count)?,
            Some(c) if self.flags.syntax == Syntax::Basic => self.basic_token(c)?,
            Some(c) => self.extended_token(c)?,
        };
        self.context = match token {
            Token::Open { .. } => Context::Start,
            Token::Assertion(Assertion::TextStart | Assertion::LineStart) => Context::Anchor,
            _ => Context::Other,
        };
        Ok(token)
    }

    fn is_advanced(&self) -> bool {
        self.flags.syntax == Syntax::Advanced
    }

    fn read_options(&mut self) -> PatternResult<()> {
        let locale = self.flags.locale;
        let is_letter = |c: char| locale.is(Class::Alpha, c);
        let Some(rest) = self.cursor.rest.strip_prefix("(?").filter(|rest| rest.starts_with(is_letter)) else {
            return Ok(());
        };
        let (letters, rest) = rest.split_once(')').ok_or(PatternError::EmbeddedOption)?;
        self.flags = letters.chars().try_fold(self.flags, Flags::with_option).ok_or(PatternError::EmbeddedOption)?;
        self.cursor.rest = rest;
        Ok(())
    }

    /// Skips white space and `#` comments if the syntax is expanded.
    fn skip_space(&mut self) {
        if !self.flags.expanded {
            return;
        }
        let locale = self.flags.locale;
        loop {
            self.cursor.rest = self.cursor.rest.trim_start_matches(|c: char| locale.is(Class::Space, c));
            if !self.cursor.eat("#") {
                return;
            }
            self.cursor.skip_past('\n');
        }
    }

    fn extended_token(&mut self, c: char) -> PatternResult<Token> {
        Ok(match c {
            '|' => Token::Bar,
            '(' if self.is_advanced() && self.cursor.eat("?") => self.special_group()?,
            '(' => Token::Open { capturing: true },
            ')' => Token::Close,
            '*' => self.quantifier(0, None),
            '+' => self.quantifier(1, None),
            '?' => self.quantifier(0, Some(1)),
            '{' => {
                self.skip_space();
                if self.cursor.peek().is_some_and(|next| next.is_ascii_digit()) {
                    self.bound("}")?
                } else {
                    ordinary(c)
                }
            }
            '^' => self.anchor(Assertion::TextStart, Assertion::LineStart),
            '$' => self.anchor(Assertion::TextEnd, Assertion::LineEnd),
            '\\' => ordinary(self.cursor.advance().ok_or(PatternError::Escape)?),
            _ => ordinary(c),
        })
    }

    fn basic_token(&mut self, c: char) -> PatternResult<Token> {
        Ok(match c {
            '*' if self.context == Context::Other => self.quantifier(0, None),
            '^' if self.context == Context::Start => self.anchor(Assertion::TextStart, Assertion::LineStart),
            '$' => {
                self.skip_space();
                let is_last = self.cursor.rest.is_empty() || self.cursor.rest.starts_with(r"\)");
                if is_last { self.anchor(Assertion::TextEnd, Assertion::LineEnd) } else { ordinary(c) }
            }
            '\\' => match self.cursor.advance().ok_or(PatternError::Escape)? {
                '{' => self.bound(r"\}")?,
                '(' => Token::Open { capturing: true },
                ')' => Token::Close,
                '<' => Token::Assertion(Assertion::WordStart),
                '>' => Token::Assertion(Assertion::WordEnd),
                digit @ '1'..='9' => Token::Reference(digit as usize - '0' as usize),
                escaped => ordinary(escaped),
            },
            _ => ordinary(c),
        })
    }

    fn advanced_escape(&mut self, capture_count: usize) -> PatternResult<Token> {
        Ok(match escape::read(&mut self.cursor, capture_count)? {
            Escape::Code(code) => Token::Code(code),
            Escape::Assertion(assertion) => Token::Assertion(assertion),
            Escape::Reference(number) => Token::Reference(number),
            Escape::Class { class, negated } => {
                let mut members = Members::default();
                members.add_class(class, negated, self.flags);
                Token::Set(CharSet::new(members, false, self.flags))
            }
        })
    }

    /// Reads the rest of a token that starts with `(?`.
    fn special_group(&mut self) -> PatternResult<Token> {
        let behind = self.cursor.eat("<");
        match self.cursor.advance() {
            Some(':') if !behind => Ok(Token::Open { capturing: false }),
            Some(c @ ('=' | '!')) => Ok(Token::OpenLookaround { behind, negated: c == '!' }),
            _ => Err(PatternError::QuantifierOperand),
        }
    }

    fn anchor(&self, of_text: Assertion, of_line: Assertion) -> Token {
        Token::Assertion(if self.flags.multiline { of_line } else { of_text })
    }

    fn quantifier(&mut self, min: usize, max: Option<usize>) -> Token {
        Token::Quantifier(Count { min, max }, Some(self.preference()))
    }

    /// Reads the `?` that makes a quantifier non-greedy, if it comes next.
    fn preference(&mut self) -> Preference {
        if self.is_advanced() && self.cursor.eat("?") { Preference::Shortest } else { Preference::Longest }
    }

    /// Reads the rest of `{m}`, `{m,}` or `{m,n}`.
    fn bound(&mut self, closing: &str) -> PatternResult<Token> {
        let min = self.repetitions()?.unwrap_or(0);
        let is_range = self.cursor.eat(",");
        let max = if is_range { self.repetitions()? } else { Some(min) };
        if self.cursor.rest.is_empty() {
            return Err(PatternError::Braces);
        }
        if !self.cursor.eat(closing) || max.is_some_and(|max| max < min) {
            return Err(PatternError::RepetitionCount);
        }
        let preference = self.preference();
        Ok(Token::Quantifier(Count { min, max }, is_range.then_some(preference)))
    }

    fn repetitions(&mut self) -> PatternResult<Option<usize>> {
        let mut number: Option<usize> = None;
        loop {
            self.skip_space();
            let Some(digit) = self.cursor.digit(10) else { return Ok(number) };
            let value = number.unwrap_or(0) * 10 + digit as usize;
            if value > MAX_REPETITIONS {
                return Err(PatternError::RepetitionCount);
            }
            number = Some(value);
        }
    }
}

/// Returns the token for a character that stands for itself.
fn ordinary(c: char) -> Token {
    Token::Code(u32::from(c))
}
