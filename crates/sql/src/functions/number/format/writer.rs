//! Lays out the digits of a number according to a template.
//!
//! Invariant: the output equals PostgreSQL's for every template, including those whose patterns are in a meaningless
//! order. For that reason each digit position is handled by itself, and nothing is assumed about its neighbors.

use super::template::{Item, Template};
use crate::types::float::split_sign;
use atoll_model::{Error, ErrorKind, Result};

/// The width of a Roman numeral outside of fill mode.
const ROMAN_WIDTH: usize = 15;

/// Formats `number`, which is in plain notation with at most `template.decimals` decimals, or a special value's name.
pub(super) fn write_number(template: &Template, number: &str) -> Result<String> {
    let (negative, digits) = split_sign(number);
    let padding = template.integer_digits.checked_sub(digits.find('.').unwrap_or(digits.len()));
    match padding {
        Some(padding) => Writer::new(template, negative, digits, padding).write(),
        None => {
            let overflow = format!("{}.{}", "#".repeat(template.integer_digits), "#".repeat(template.decimals));
            Writer::new(template, negative, &overflow, 0).write()
        }
    }
}

struct Writer<'a> {
    template: &'a Template,
    negative: bool,
    /// The unsigned number, in ASCII.
    digits: &'a str,
    /// The number of digit positions before the first digit.
    padding: usize,
    /// In fill mode, the index of the last character of `digits` that is shown in a `9` position.
    last_shown: Option<usize>,
    /// The number of positions after which a trailing sign is written.
    end: usize,
    /// The number of digit and point positions so far.
    position: usize,
    /// The index of the next character of `digits`.
    next: usize,
    /// True while a sign may still be written before the digits.
    sign_pending: bool,
    /// True if the last position showed a digit, so that a group separator is visible.
    after_digit: bool,
    out: String,
}

impl<'a> Writer<'a> {
    fn new(template: &'a Template, negative: bool, digits: &'a str, padding: usize) -> Writer<'a> {
        let last_shown = (template.fill_mode && template.point && digits.contains('.')).then(|| {
            let last_zero = template.zeros_end.saturating_sub(padding).min(digits.len() - 1);
            (digits.trim_end_matches('0').len() - 1).max(last_zero)
        });
        let sign_pending = !template.minus && (template.plus || !omits_sign(template, negative));
        let positions = template.integer_digits + template.decimals + usize::from(template.point);
        Writer {
            template,
            negative,
            digits,
            padding,
            last_shown,
            end: if padding > 0 || sign_pending { positions } else { positions.saturating_sub(1) },
            position: 0,
            next: 0,
            sign_pending,
            after_digit: false,
            out: String::new(),
        }
    }

    fn write(mut self) -> Result<String> {
        let template = self.template;
        for &item in &template.items {
            match item {
                Item::Digit | Item::Zero | Item::Point => {
                    let has_digits = self.write_position(item == Item::Zero);
                    if !has_digits {
                        break;
                    }
                }
                Item::Literal(literal) => self.out.push(literal),
                Item::Separator if self.after_digit => self.out.push(','),
                Item::Minus if self.negative => self.out.push('-'),
                Item::Plus if !self.negative => self.out.push('+'),
                Item::Separator | Item::Minus | Item::Plus => self.write_blank(),
                Item::Sign => self.write_sign(),
                Item::Currency => self.out.push(' '),
                Item::Ordinal { lowercase } => self.write_ordinal(lowercase)?,
                _ => {}
            }
        }
        Ok(self.out)
    }

    /// Writes one digit or point position. Returns false if the digits are exhausted, which ends the output.
    fn write_position(&mut self, is_zero_pattern: bool) -> bool {
        let template = self.template;
        let starts = self.position >= self.padding || template.first_zero == Some(self.position);
        if self.sign_pending && starts && (!self.is_at_optional_zero() || self.ends_with_point()) {
            self.write_leading_sign();
        }
        self.after_digit = false;
        if self.position >= self.padding {
            if !self.write_next_character(is_zero_pattern) {
                return false;
            }
        } else if template.first_zero.is_some_and(|first| first <= self.position) {
            self.write_digit('0');
        } else {
            self.write_blank();
        }
        self.position += 1;
        if self.position == self.end && self.last_shown != Some(self.next) {
            self.write_trailing_sign();
        }
        true
    }

    fn write_next_character(&mut self, is_zero_pattern: bool) -> bool {
        let is_hidden = !is_zero_pattern && self.last_shown.is_some_and(|last| self.next > last);
        match self.digits.as_bytes().get(self.next).copied() {
            Some(b'.') => self.out.push('.'),
            _ if is_hidden => {}
            _ if self.is_at_optional_zero() && self.ends_with_point() => self.out.push('0'),
            _ if self.is_at_optional_zero() => self.write_blank(),
            Some(digit) => self.write_digit(char::from(digit)),
            None => return false,
        }
        self.next = self.digits.len().min(self.next + 1);
        true
    }

    /// Returns true at the zero before the point of a fraction, which only the pattern `0` shows.
    fn is_at_optional_zero(&self) -> bool {
        self.next == 0
            && self.digits.starts_with('0')
            && self.template.first_zero.is_none()
            && self.template.decimals > 0
    }

    /// Returns true if fill mode hides all decimals.
    fn ends_with_point(&self) -> bool {
        self.last_shown.is_some_and(|last| self.digits.as_bytes().get(last) == Some(&b'.'))
    }

    /// Returns true if `PR` marks a negative number or reserves the space for the marks.
    fn uses_brackets(&self) -> bool {
        let template = self.template;
        template.brackets && (template.plus || template.minus || !omits_sign(template, self.negative))
    }

    fn write_leading_sign(&mut self) {
        self.sign_pending = false;
        if self.template.anchored_sign {
            if self.template.sign_leads {
                self.write_sign();
            }
        } else if self.uses_brackets() {
            self.out.push(if self.negative { '<' } else { ' ' });
        } else if self.negative {
            self.out.push('-');
        } else {
            self.write_blank();
        }
    }

    fn write_trailing_sign(&mut self) {
        if !self.sign_pending && self.uses_brackets() {
            self.out.push(if self.negative { '>' } else { ' ' });
        } else if self.template.anchored_sign && !self.template.sign_leads {
            self.write_sign();
        }
    }

    fn write_sign(&mut self) {
        self.out.push(if self.negative { '-' } else { '+' });
    }

    fn write_digit(&mut self, digit: char) {
        self.out.push(digit);
        self.after_digit = true;
    }

    fn write_blank(&mut self) {
        if !self.template.fill_mode {
            self.out.push(' ');
        }
    }

    fn write_ordinal(&mut self, lowercase: bool) -> Result<()> {
        if self.negative || self.template.point || self.digits.starts_with('#') {
            return Ok(());
        }
        let suffix = match self.digits.as_bytes() {
            [.., b'1', b'0'..=b'9'] | [.., b'0' | b'4'..=b'9'] => "TH",
            [.., b'1'] => "ST",
            [.., b'2'] => "ND",
            [.., b'3'] => "RD",
            _ => return Err(Error::new(ErrorKind::InvalidText, format!("\"{}\" is not a number", self.digits))),
        };
        push_cased(suffix, lowercase, &mut self.out);
        Ok(())
    }
}

/// Returns true if fill mode drops the blank that stands for a plus sign.
fn omits_sign(template: &Template, negative: bool) -> bool {
    template.fill_mode && !negative && !template.anchored_sign
}

fn push_cased(uppercase: &str, lowercase: bool, out: &mut String) {
    out.extend(uppercase.chars().map(|c| if lowercase { c.to_ascii_lowercase() } else { c }));
}

/// Formats a number for a template with `RN`, in which digit positions produce nothing.
pub(super) fn write_roman(template: &Template, value: i32) -> String {
    let numeral = roman_numeral(value);
    let numeral = if template.fill_mode { numeral } else { format!("{numeral:>ROMAN_WIDTH$}") };
    let mut out = String::new();
    for &item in &template.items {
        match item {
            Item::Literal(literal) => out.push(literal),
            Item::Roman { lowercase } => push_cased(&numeral, lowercase, &mut out),
            Item::Separator | Item::Minus | Item::Plus if !template.fill_mode => out.push(' '),
            Item::Currency => out.push(' '),
            // A numeral has no sign, and PostgreSQL ends the output here.
            Item::Sign => break,
            _ => {}
        }
    }
    out
}

fn roman_numeral(mut value: i32) -> String {
    const SYMBOLS: [&str; 13] = ["M", "CM", "D", "CD", "C", "XC", "L", "XL", "X", "IX", "V", "IV", "I"];
    const AMOUNTS: [i32; 13] = [1000, 900, 500, 400, 100, 90, 50, 40, 10, 9, 5, 4, 1];
    if !(1..=3999).contains(&value) {
        return "#".repeat(ROMAN_WIDTH);
    }
    let mut numeral = String::new();
    for (symbol, amount) in SYMBOLS.into_iter().zip(AMOUNTS) {
        numeral.push_str(&symbol.repeat((value / amount) as usize));
        value %= amount;
    }
    numeral
}
