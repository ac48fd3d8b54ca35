//! Numbers with decimal commas or thousands separators, and integers written as `1.0`.
//!
//! Invariant: conversions work on digits and are exact. A number with two possible readings is rejected unless a flag
//! selects one.

use clap::ValueEnum;

/// Maximum number of digits to which an exponent may expand an integer. This exceeds every integer type.
const MAX_DIGITS: usize = 40;
/// Spreadsheets shorten numbers with this many digits to a form like `1.23457E+11`.
const SPREADSHEET_DIGITS: usize = 12;

/// The values of `--decimal`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum DecimalSeparator {
    /// 1234.5
    #[value(alias = ".")]
    Point,
    /// 1234,5
    #[value(alias = ",")]
    Comma,
}

/// The values of `--thousands`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ThousandsSeparator {
    /// 1,234.5
    #[value(alias = ",")]
    Comma,
    /// 1.234,5 (implies --decimal comma)
    #[value(alias = ".")]
    Point,
    /// 1 234.5, also with a no-break space
    Space,
    /// 1'234.5
    Apostrophe,
}

impl ThousandsSeparator {
    fn matches(self, c: char) -> bool {
        match self {
            Self::Comma => c == ',',
            Self::Point => c == '.',
            Self::Space => matches!(c, ' ' | '\u{a0}' | '\u{2009}' | '\u{202f}'),
            Self::Apostrophe => matches!(c, '\'' | '\u{2019}'),
        }
    }
}

/// The result of parsing a value of a number column.
#[derive(Debug, PartialEq, Eq)]
pub enum NumberConversion {
    /// The value is sent unchanged, and the server accepts or rejects it.
    Unchanged,
    /// This text is sent instead.
    Converted(String),
    /// The row must be rejected.
    Invalid,
}

/// How a file writes numbers. The default is SQL's format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NumberFormat {
    decimal: Option<DecimalSeparator>,
    thousands: Option<ThousandsSeparator>,
}

impl NumberFormat {
    /// Combines the two flags.
    pub fn new(decimal: Option<DecimalSeparator>, thousands: Option<ThousandsSeparator>) -> Result<Self, String> {
        match (decimal, thousands) {
            (Some(DecimalSeparator::Point), Some(ThousandsSeparator::Point))
            | (Some(DecimalSeparator::Comma), Some(ThousandsSeparator::Comma)) => {
                Err("--decimal and --thousands must be different characters".into())
            }
            _ => Ok(Self { decimal, thousands }),
        }
    }

    /// True if neither flag was given.
    pub fn is_default(self) -> bool {
        self == Self::default()
    }

    /// Reads a value for a number column. `integer` is true for the integer types.
    pub fn read(self, text: &str, integer: bool) -> NumberConversion {
        let text = text.trim_ascii();
        let is_plain = text.strip_prefix('-').unwrap_or(text).bytes().all(|b| b.is_ascii_digit());
        if is_plain || (!integer && self.is_default() && text.is_ascii()) {
            return NumberConversion::Unchanged;
        }
        let Some(number) = self.parse(text) else {
            // If the file uses decimal commas, reject text with a point, which the server would misread as a decimal
            // point. In `money`, it would also ignore a comma.
            let is_misleading = self.decimal_char() == ',' && text.contains(['.', ',']);
            return if is_misleading { NumberConversion::Invalid } else { NumberConversion::Unchanged };
        };
        if integer && (number.may_be_rounded() || (self.is_default() && is_grouped_by_points(text))) {
            return NumberConversion::Invalid;
        }
        let converted = if integer { number.to_integer() } else { Some(number.to_decimal()) };
        converted.map_or(NumberConversion::Invalid, NumberConversion::Converted)
    }

    fn decimal_char(self) -> char {
        let is_comma =
            self.decimal == Some(DecimalSeparator::Comma) || self.thousands == Some(ThousandsSeparator::Point);
        if is_comma { ',' } else { '.' }
    }

    fn parse(self, text: &str) -> Option<Number<'_>> {
        let (sign, text) = match text.strip_prefix(['-', '\u{2212}']) {
            Some(rest) => ("-", rest),
            None => ("", text.strip_prefix('+').unwrap_or(text)),
        };
        let (mantissa, exponent) = match text.split_once(['e', 'E']) {
            Some((mantissa, exponent)) => (mantissa, exponent.parse::<i32>().ok()?),
            None => (text, 0),
        };
        let (whole, fraction) = mantissa.split_once(self.decimal_char()).unwrap_or((mantissa, ""));
        let whole = self.ungroup(whole)?;
        let is_digits = whole.bytes().chain(fraction.bytes()).all(|b| b.is_ascii_digit());
        (is_digits && whole.len() + fraction.len() > 0).then_some(Number { sign, whole, fraction, exponent })
    }

    /// Removes thousands separators. Returns `None` if one is misplaced, as in `1,5` or `0,125`.
    fn ungroup(self, whole: &str) -> Option<String> {
        let groups: Vec<&str> = whole.split(|c: char| self.thousands.is_some_and(|s| s.matches(c))).collect();
        let is_valid = match groups.as_slice() {
            // Indian numbers have inner groups of two digits.
            [first, inner @ .., last] => {
                (1..=3).contains(&first.len())
                    && !first.starts_with('0')
                    && inner.iter().all(|group| matches!(group.len(), 2 | 3))
                    && last.len() == 3
            }
            _ => true,
        };
        is_valid.then(|| groups.concat())
    }
}

/// True for text like `1.000`, which means one thousand in many countries.
fn is_grouped_by_points(text: &str) -> bool {
    let format = NumberFormat { decimal: None, thousands: Some(ThousandsSeparator::Point) };
    text.contains('.') && !text.contains(['e', 'E']) && format.parse(text).is_some()
}

/// Detects a file whose points may be thousands separators although they were read as decimal points.
#[derive(Default)]
pub struct PointCheck {
    /// The first value like `1.234`, and its line.
    ambiguous: Option<(u64, String)>,
    /// True once a value like `1.5` has shown that the point is a decimal point.
    is_decimal_point: bool,
}

impl PointCheck {
    /// Examines a value of a column that allows fractions.
    pub fn observe(&mut self, line: u64, text: &str) {
        if !text.contains('.') || NumberFormat::default().parse(text).is_none() {
            return;
        }
        if !is_grouped_by_points(text) {
            self.is_decimal_point = true;
        } else if self.ambiguous.is_none() {
            self.ambiguous = Some((line, text.to_owned()));
        }
    }

    /// Returns a warning if every value with a point was ambiguous.
    pub fn warning(&self) -> Option<String> {
        let (line, text) = self.ambiguous.as_ref().filter(|_| !self.is_decimal_point)?;
        Some(format!(
            "\"{text}\" in line {line} is ambiguous and was read with a decimal point; \
             specify --decimal point or --thousands point"
        ))
    }
}

/// Converts a JSON number such as `1.0` or `1e3` for an integer column. JSON's syntax leaves no ambiguity.
pub fn json_integer(text: &str) -> Option<String> {
    if text.contains(['.', 'e', 'E']) { NumberFormat::default().parse(text)?.to_integer() } else { None }
}

/// Returns a hint for a rejected number: the flags that would accept it, and the value that each would produce.
pub fn hint(text: &str, integer: bool) -> Option<String> {
    use DecimalSeparator as D;
    use ThousandsSeparator as T;
    let formats = [
        ("--decimal point", Some(D::Point), None),
        ("--decimal comma", Some(D::Comma), None),
        ("--thousands comma", None, Some(T::Comma)),
        ("--thousands point", None, Some(T::Point)),
        ("--thousands space", None, Some(T::Space)),
        ("--thousands apostrophe", None, Some(T::Apostrophe)),
        ("--decimal comma --thousands space", Some(D::Comma), Some(T::Space)),
        ("--decimal comma --thousands apostrophe", Some(D::Comma), Some(T::Apostrophe)),
    ];
    let mut values = Vec::new();
    let mut options = Vec::new();
    for (flags, decimal, thousands) in formats {
        let format = NumberFormat { decimal, thousands };
        if integer && format.parse(text).is_some_and(|number| number.may_be_rounded()) {
            return Some("a spreadsheet may have rounded this number; save the file with all digits".into());
        }
        if let NumberConversion::Converted(value) = format.read(text, integer)
            && !values.contains(&value)
        {
            options.push(format!("{flags} if it means {value}"));
            values.push(value);
        }
    }
    (!options.is_empty()).then(|| format!("use {}", options.join(", or ")))
}

/// A parsed number. `whole` and `fraction` consist of ASCII digits.
struct Number<'a> {
    sign: &'static str,
    whole: String,
    fraction: &'a str,
    exponent: i32,
}

impl Number<'_> {
    fn to_decimal(&self) -> String {
        let mut text = format!("{}{}", self.sign, self.whole);
        if !self.fraction.is_empty() {
            text.push('.');
            text.push_str(self.fraction);
        }
        if self.exponent == 0 { text } else { format!("{text}e{}", self.exponent) }
    }

    /// Returns the number of digits before the decimal point after applying the exponent.
    fn integer_digits(&self) -> usize {
        self.whole.len().saturating_add_signed(self.exponent as isize)
    }

    /// Returns `None` unless the number is exactly integral.
    fn to_integer(&self) -> Option<String> {
        let width = self.integer_digits();
        if width > MAX_DIGITS {
            return None;
        }
        let digits = format!("{}{}", self.whole, self.fraction);
        let digits = format!("{digits:0<width$}");
        let (integer, rest) = digits.split_at(width);
        let integer = if integer.is_empty() { "0" } else { integer };
        rest.bytes().all(|b| b == b'0').then(|| format!("{}{integer}", self.sign))
    }

    /// True for a long integer whose last digits are not written out.
    fn may_be_rounded(&self) -> bool {
        let width = self.integer_digits();
        width >= SPREADSHEET_DIGITS && width > self.whole.len() + self.fraction.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMA: NumberFormat = NumberFormat { decimal: Some(DecimalSeparator::Comma), thousands: None };

    fn grouped(separator: ThousandsSeparator) -> NumberFormat {
        NumberFormat { decimal: None, thousands: Some(separator) }
    }

    fn converted(text: &str) -> NumberConversion {
        NumberConversion::Converted(text.into())
    }

    #[test]
    fn only_exactly_integral_values_become_integers() {
        let read = |text: &str| NumberFormat::default().read(text, true);
        for (text, value) in [
            ("1.0", "1"),
            (" -20.00 ", "-20"),
            ("5.", "5"),
            (".0", "0"),
            ("0.000", "0"),
            ("1200.000", "1200"),
            ("1e+05", "100000"),
            ("1.200E+03", "1200"),
            ("120e-1", "12"),
            ("\u{2212}3", "-3"),
            ("9007199254740993.0", "9007199254740993"),
        ] {
            assert_eq!(read(text), converted(value), "{text}");
        }
        for text in ["1.5", "1.0000000000000000001", "1e-1", "1e999999999", "1.000", "-12.000", "1.23457E+11"] {
            assert_eq!(read(text), NumberConversion::Invalid, "{text}");
        }
        for text in ["12", "-12", "", ".", "e3", "1,000", "1.0.0", "n/a"] {
            assert_eq!(read(text), NumberConversion::Unchanged, "{text}");
        }
        assert_eq!(json_integer("1.000").as_deref(), Some("1"));
        assert_eq!(json_integer("1e12").as_deref(), Some("1000000000000"));
        assert_eq!(json_integer("1.5"), None);
    }

    #[test]
    fn separators_follow_the_flags() {
        assert_eq!(NumberFormat::default().read("1,234", false), NumberConversion::Unchanged);
        assert_eq!(COMMA.read("-1,234", false), converted("-1.234"));
        assert_eq!(COMMA.read("1,5E-3", false), converted("1.5e-3"));
        assert_eq!(COMMA.read("7,0", true), converted("7"));
        assert_eq!(COMMA.read("NaN", false), NumberConversion::Unchanged);
        assert_eq!(grouped(ThousandsSeparator::Point).read("1.234.567,5", false), converted("1234567.5"));
        assert_eq!(grouped(ThousandsSeparator::Point).read("1.000", true), converted("1000"));
        assert_eq!(grouped(ThousandsSeparator::Comma).read("12,34,567.5", false), converted("1234567.5"));
        assert_eq!(grouped(ThousandsSeparator::Space).read("1\u{202f}234", true), converted("1234"));
        assert!(NumberFormat::new(Some(DecimalSeparator::Comma), Some(ThousandsSeparator::Comma)).is_err());
    }

    #[test]
    fn a_number_that_contradicts_the_flags_is_not_converted() {
        assert_eq!(COMMA.read("1.234", false), NumberConversion::Invalid);
        for text in ["1.5", "0.125", "1234.567"] {
            assert_eq!(grouped(ThousandsSeparator::Point).read(text, false), NumberConversion::Invalid, "{text}");
        }
        assert_eq!(grouped(ThousandsSeparator::Comma).read("1,5", false), NumberConversion::Unchanged);
    }

    #[test]
    fn hints_list_every_reading() {
        for (text, integer, expected) in [
            ("1,5", false, "use --decimal comma if it means 1.5"),
            ("1,234", false, "use --decimal comma if it means 1.234, or --thousands comma if it means 1234"),
            ("1,234", true, "use --thousands comma if it means 1234"),
            ("1.000", true, "use --decimal point if it means 1, or --thousands point if it means 1000"),
            ("1 234,5", false, "use --decimal comma --thousands space if it means 1234.5"),
            ("1.5", true, ""),
            ("$5", false, ""),
        ] {
            assert_eq!(hint(text, integer).unwrap_or_default(), expected, "{text}");
        }
    }
}
