//! Parses text by a number format, like PostgreSQL's `to_number` in the `C` locale.
//!
//! Invariant: the format determines which characters are significant. Unimplemented format patterns are rejected.

use atoll_model::{Error, ErrorKind, Result};

/// An element of a number format.
#[derive(Clone, Copy, PartialEq)]
enum FormatElement {
    Digit,
    Point,
    Separator,
    Currency,
    Ordinal,
    /// One of the given sign characters, at this position.
    SignHere(&'static str),
    /// A sign adjacent to the digits.
    Sign,
    /// Angle brackets around a negative number.
    Brackets,
    FillMode,
    /// Has no effect on parsing.
    Ignored,
    /// Matches any single character.
    Text,
}

const PATTERNS: [(&str, FormatElement); 17] = [
    ("9", FormatElement::Digit),
    ("0", FormatElement::Digit),
    (".", FormatElement::Point),
    ("D", FormatElement::Point),
    (",", FormatElement::Separator),
    ("G", FormatElement::Separator),
    ("L", FormatElement::Currency),
    ("TH", FormatElement::Ordinal),
    ("MI", FormatElement::SignHere("-")),
    ("PL", FormatElement::SignHere("+")),
    ("SG", FormatElement::SignHere("+-")),
    ("SP", FormatElement::Ignored),
    ("S", FormatElement::Sign),
    ("PR", FormatElement::Brackets),
    ("FM", FormatElement::FillMode),
    ("B", FormatElement::Ignored),
    ("C", FormatElement::Ignored),
];

/// Parses `text` and returns the number as a literal. Returns `None` for an empty format.
pub(super) fn read(text: &str, format: &str) -> Result<Option<String>> {
    let patterns = patterns(format)?;
    let mut reader = NumberParser { rest: text, patterns: &patterns, sign: None, number: String::new() };
    patterns.iter().for_each(|pattern| reader.apply(*pattern));
    let integer_part = reader.number.split('.').next().unwrap_or_default().trim_start_matches('0');
    if integer_part.len() > digits(patterns.iter().take_while(|pattern| **pattern != FormatElement::Point)) {
        return Err(Error::new(ErrorKind::NumericOutOfRange, "numeric field overflow"));
    }
    let sign = if reader.sign == Some('-') { "-" } else { "" };
    Ok((!format.is_empty()).then(|| format!("{sign}{}", reader.number.trim_end_matches('.'))))
}

fn patterns(format: &str) -> Result<Vec<FormatElement>> {
    let (mut result, upper) = (vec![], format.to_ascii_uppercase());
    let mut rest = upper.as_str();
    while let Some(first) = rest.chars().next() {
        if let Some(quoted) = rest.strip_prefix('"').filter(|_| !format.contains('\\')) {
            let (text, remainder) = quoted.split_once('"').unwrap_or((quoted, ""));
            result.extend(text.chars().map(|_| FormatElement::Text));
            rest = remainder;
            continue;
        }
        if ["V", "RN", "EEEE", "\""].iter().any(|other| rest.starts_with(other)) {
            return Err(Error::unsupported(format!("number format \"{format}\" is not supported")));
        }
        let matched = PATTERNS.iter().find(|(name, _)| rest.starts_with(name));
        result.push(matched.map_or(FormatElement::Text, |(_, pattern)| *pattern));
        rest = &rest[matched.map_or(first.len_utf8(), |(name, _)| name.len())..];
    }
    Ok(result)
}

fn digits<'a>(patterns: impl Iterator<Item = &'a FormatElement>) -> usize {
    patterns.filter(|pattern| **pattern == FormatElement::Digit).count()
}

struct NumberParser<'a> {
    rest: &'a str,
    patterns: &'a [FormatElement],
    sign: Option<char>,
    /// The digits and decimal point read so far.
    number: String,
}

impl NumberParser<'_> {
    fn apply(&mut self, pattern: FormatElement) {
        match pattern {
            FormatElement::Digit | FormatElement::Point => self.read_position(pattern),
            FormatElement::Separator if !self.has(FormatElement::FillMode) => {
                self.take(|c| c == ',');
            }
            FormatElement::Currency => self.skip_filler(),
            FormatElement::Ordinal if !self.has(FormatElement::Point) => (0..2).for_each(|_| self.skip_filler()),
            FormatElement::SignHere(signs) => match self.take(|c| signs.contains(c)) {
                None => self.skip_filler(),
                sign => self.sign = sign,
            },
            FormatElement::Text => {
                self.take(|_| true);
            }
            _ => {}
        }
    }

    /// Reads one digit position. Both `Digit` and `Point` accept a digit or the decimal point, and an adjacent sign.
    fn read_position(&mut self, pattern: FormatElement) {
        self.take(|c| c == ' ');
        if self.sign.is_none() && pattern == FormatElement::Digit && !self.has_digits() {
            let has_brackets = self.has(FormatElement::Brackets);
            self.sign = self.take(|c| is_sign(c) || (has_brackets && c == '<')).map(|c| if c == '+' { c } else { '-' });
        }
        let Some(c) = self.take(|_| true) else { return };
        let decimals = self.number.split_once('.').map(|(_, decimals)| decimals.len());
        let is_full =
            decimals == Some(digits(self.patterns.iter().skip_while(|pattern| **pattern != FormatElement::Point)));
        let is_significant =
            (c.is_ascii_digit() && !is_full) || (c == '.' && decimals.is_none() && self.has(FormatElement::Point));
        self.number.extend(is_significant.then_some(c));
        if self.sign.is_some() || !self.has_digits() {
            return;
        }
        if self.has(FormatElement::Sign) {
            self.sign = self.take(|c| is_significant && is_sign(c));
        } else if self.patterns.iter().any(|pattern| matches!(pattern, FormatElement::SignHere(_))) {
            self.sign = is_sign(c).then_some(c);
        }
    }

    /// Skips a character that cannot be part of a number.
    fn skip_filler(&mut self) {
        self.take(|c| !c.is_ascii_digit() && !".,+-".contains(c));
    }

    fn take(&mut self, is_wanted: impl FnOnce(char) -> bool) -> Option<char> {
        let c = self.rest.chars().next().filter(|c| is_wanted(*c))?;
        self.rest = &self.rest[c.len_utf8()..];
        Some(c)
    }

    fn has(&self, pattern: FormatElement) -> bool {
        self.patterns.contains(&pattern)
    }

    fn has_digits(&self) -> bool {
        self.number.contains(|c: char| c.is_ascii_digit())
    }
}

fn is_sign(c: char) -> bool {
    matches!(c, '+' | '-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_numbers_by_format() {
        for (text, format, expected) in [
            ("<17.25>", "99.99PR", Ok(Some("-17.25"))),
            ("7,310.5-", "9G999D9S", Ok(Some("-7310.5"))),
            ("8.75-", "FM9.9999MI", Ok(Some("-8.75"))),
            ("$2,048.10", "L9,999.99", Ok(Some("2048.10"))),
            ("250,000", "999G", Ok(Some("250"))),
            ("3.14159", "9.99", Ok(Some("3.14"))),
            ("EUR 40", "\"EUR \"99", Ok(Some("40"))),
            ("21st", "99th", Ok(Some("21"))),
            ("5", "", Ok(None)),
            ("1234", "99.9", Err(ErrorKind::NumericOutOfRange)),
            ("125", "9V99", Err(ErrorKind::NotSupported)),
        ] {
            let result = read(text, format).map_err(|error| error.kind());
            assert_eq!(result, expected.map(|number| number.map(str::to_owned)), "{text} by {format}");
        }
    }
}
