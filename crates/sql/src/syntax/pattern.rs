//! Recognizes the statements of a known [`Template`] without the lexer, by the text around their constants.
//!
//! Invariant: a text matches a pattern only if [`Template::of`] would return the same template and constants for it.
//! Patterns therefore cover only the plainest literals: digits, digits with a fraction, and strings without quotes.

use super::template::{Constant, Literal, Template, is_decimal};
use std::ops::Range;

/// A statement's text with a gap for each constant.
#[derive(Debug)]
pub struct Pattern {
    gaps: Vec<Gap>,
    /// The text after the last constant.
    tail: Box<str>,
    /// The numbers of bytes before and after the statement.
    margins: (usize, usize),
}

#[derive(Debug)]
struct Gap {
    /// The text since the previous constant, with any sign.
    before: Box<str>,
    kind: Kind,
    is_negated: bool,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Integer,
    Decimal,
    String,
}

impl Pattern {
    /// Returns the pattern of a text, given its template. There is none unless all constants are plain.
    pub fn of(text: &str, template: &Template) -> Option<Pattern> {
        let mut gaps = Vec::with_capacity(template.constants.len());
        let mut copied = 0;
        for (constant, Literal { range, is_negated }) in template.constants.iter().zip(&template.literals) {
            let kind = match constant {
                Constant::Integer(_) => Kind::Integer,
                Constant::Decimal(_) => Kind::Decimal,
                Constant::String(_) => Kind::String,
            };
            let gap = Gap { before: text[copied..range.start].into(), kind, is_negated: *is_negated };
            gap.read(&text[range.clone()]).filter(|(_, rest)| rest.is_empty())?;
            gaps.push(gap);
            copied = range.end;
        }
        let margins = (template.span.start, text.len() - template.span.end);
        Some(Pattern { gaps, tail: text[copied..].into(), margins })
    }

    /// Returns a hash of a text without its numbers and strings, or `None` if it has neither. It only suggests a pattern.
    pub fn fingerprint(text: &str) -> Option<u64> {
        let mut hash = 0_u64;
        let mut has_literal = false;
        let mut is_in_word = false;
        let mut bytes = text.bytes();
        while let Some(byte) = bytes.next() {
            if byte.is_ascii_digit() && !is_in_word {
                has_literal = true;
                continue;
            }
            if byte == b'\'' {
                has_literal |= bytes.any(|next| next == b'\'');
            }
            is_in_word = byte.is_ascii_alphanumeric() || byte == b'_';
            hash = (hash.rotate_left(5) ^ u64::from(byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
        has_literal.then_some(hash)
    }

    /// Returns the [constants](Template::constants) and the [span](Template::span) of a text that matches.
    pub fn read(&self, text: &str) -> Option<(Vec<Constant>, Range<usize>)> {
        let mut constants = Vec::with_capacity(self.gaps.len());
        let mut rest = text;
        for gap in &self.gaps {
            let (constant, after) = gap.read(rest.strip_prefix(&*gap.before)?)?;
            constants.push(constant);
            rest = after;
        }
        (rest == &*self.tail).then(|| (constants, self.margins.0..text.len() - self.margins.1))
    }
}

impl Gap {
    /// Reads the literal with which `text` begins. Returns its value and the text after it.
    fn read<'a>(&self, text: &'a str) -> Option<(Constant, &'a str)> {
        match self.kind {
            Kind::Integer => {
                let (digits, rest) = text.split_at(leading_digits(text)?);
                let value: i32 = digits.parse().ok()?;
                Some((Constant::Integer(if self.is_negated { -value } else { value }), rest))
            }
            Kind::Decimal => {
                let whole = leading_digits(text)?;
                let fraction = leading_digits(text[whole..].strip_prefix('.')?)?;
                let (digits, rest) = text.split_at(whole + 1 + fraction);
                let sign = if self.is_negated { "-" } else { "" };
                is_decimal(digits).then(|| (Constant::Decimal([sign, digits].concat()), rest))
            }
            Kind::String => {
                let (value, rest) = text.strip_prefix('\'')?.split_once('\'')?;
                (!value.contains('\0')).then(|| (Constant::String(value.into()), rest))
            }
        }
    }
}

/// Counts the digits with which a text begins, if there are any.
fn leading_digits(text: &str) -> Option<usize> {
    Some(text.bytes().take_while(u8::is_ascii_digit).count()).filter(|count| *count > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATEMENTS: [&str; 6] = [
        " SELECT 1 FROM t2 WHERE a = @ ; -- 'x",
        "SELECT FROM t WHERE a BETWEEN@ AND @ LIMIT 5",
        "SELECT FROM t WHERE a IN (@, -@)\n",
        "UPDATE t SET a = a - @ WHERE b =@::text",
        "INSERT INTO t VALUES (@,@)",
        "UPDATE t SET a = /* 1 */ @",
    ];

    const LITERALS: [&str; 24] = [
        "0",
        "007",
        " 12",
        "-3",
        "2147483647",
        "2147483648",
        "1_000",
        "0x1F",
        "1.50",
        "-22.5",
        ".5",
        "1.",
        "1.5e3",
        "0.1234567890123456789012345678901234567890",
        "''",
        "'é 1'",
        "'a\\'",
        "'it''s'",
        "'a'\n'b'",
        "'a','b'",
        "'\0'",
        "E'a'",
        "$$a$$",
        "NULL",
    ];

    #[test]
    fn a_match_agrees_with_the_lexer() {
        for statement in STATEMENTS {
            let fill = |first: &str, second: &str| statement.replacen('@', first, 1).replace('@', second);
            let pairs = LITERALS.iter().flat_map(|own| [fill(own, own), fill(own, "1"), fill("'a'", own)]);
            let texts: Vec<String> = pairs.collect();
            let mut matches = 0;
            for known in &texts {
                let Some(template) = Template::of(known) else { continue };
                let Some(pattern) = Pattern::of(known, &template) else { continue };
                assert!(pattern.read(known).is_some(), "{known}");
                for text in &texts {
                    let Some((constants, span)) = pattern.read(text) else { continue };
                    let expected = Template::of(text).map(|own| (own.text, own.constants, own.span));
                    assert_eq!(Some((template.text.clone(), constants, span)), expected, "{text} like {known}");
                    matches += usize::from(text != known);
                }
            }
            assert!(matches > 0, "{statement}");
        }
    }

    #[test]
    fn the_fingerprint_ignores_only_literals() {
        let of = Pattern::fingerprint;
        assert_eq!(of("SELECT FROM t1 WHERE a = 1 AND b = ''"), of("SELECT FROM t1 WHERE a = 234 AND b = 'x y'"));
        assert_ne!(of("SELECT FROM t1 WHERE a = 1"), of("SELECT FROM t2 WHERE a = 1"));
        assert_eq!(of("SELECT FROM t1"), None);
    }
}
