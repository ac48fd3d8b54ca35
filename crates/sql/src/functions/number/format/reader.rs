//! Reads a number according to a template.
//!
//! Invariant: as in PostgreSQL, each digit position consumes a byte whether or not it is a digit. Other patterns skip
//! only characters that cannot be part of a number.

use super::template::{Item, Template};
use crate::types::Numeric;
use crate::types::numeric::math;
use atoll_model::{Error, Result};

pub(super) fn read_number(template: &Template, text: &str) -> Result<Numeric> {
    if template.exponent || template.roman {
        let pattern = if template.exponent { "EEEE" } else { "RN" };
        return Err(Error::unsupported(format!("\"{pattern}\" not supported for input")));
    }
    let mut reader = Reader { template, input: text.as_bytes(), sign: None, digits: String::new(), decimals: None };
    for &item in &template.items {
        reader.read_item(item);
    }
    reader.finish()
}

struct Reader<'a> {
    template: &'a Template,
    input: &'a [u8],
    sign: Option<u8>,
    /// The digits so far, without the decimal point.
    digits: String,
    /// The number of digits after the decimal point, once that has been read.
    decimals: Option<usize>,
}

impl Reader<'_> {
    fn read_item(&mut self, item: Item) {
        match (item, self.peek(0)) {
            (Item::Digit | Item::Zero | Item::Point, _) => {
                self.read_position(item != Item::Point);
                self.advance(1);
            }
            (Item::Literal(_), _) => self.skip_character(),
            (Item::Separator, Some(b',')) if !self.template.fill_mode => self.advance(1),
            (Item::Minus | Item::Sign, Some(b'-')) | (Item::Plus | Item::Sign, Some(b'+')) => {
                self.sign = self.peek(0);
                self.advance(1);
            }
            (Item::Minus | Item::Plus | Item::Sign | Item::Currency, _) => self.skip_decoration(),
            (Item::Ordinal { .. }, _) if !self.template.point => {
                self.skip_decoration();
                self.skip_decoration();
            }
            _ => {}
        }
    }

    /// Reads a digit or the point, with the signs around it. Stops on the last byte that belongs to the position.
    fn read_position(&mut self, is_digit_pattern: bool) {
        if self.peek(0) == Some(b' ') {
            self.advance(1);
        }
        if is_digit_pattern && self.sign.is_none() && self.digits.is_empty() {
            let is_bracket = self.template.brackets && self.peek(0) == Some(b'<');
            self.sign = if is_bracket { Some(b'-') } else { self.peek_sign(0) };
            self.advance(usize::from(self.sign.is_some()));
        }
        let was_read = match self.peek(0) {
            Some(b'0'..=b'9') if self.decimals == Some(self.template.decimals) => return,
            Some(digit @ b'0'..=b'9') => {
                self.digits.push(char::from(digit));
                self.decimals = self.decimals.map(|count| count + 1);
                true
            }
            Some(b'.') if self.template.point && self.decimals.is_none() => {
                self.decimals = Some(0);
                true
            }
            _ => false,
        };
        if self.sign.is_some() || self.digits.is_empty() {
            return;
        }
        if was_read && self.template.anchored_sign {
            self.sign = self.peek_sign(1);
            self.advance(usize::from(self.sign.is_some()));
        } else if !was_read && (self.template.plus || self.template.minus) {
            self.sign = self.peek_sign(0);
        }
    }

    fn peek(&self, offset: usize) -> Option<u8> {
        self.input.get(offset).copied()
    }

    fn peek_sign(&self, offset: usize) -> Option<u8> {
        self.peek(offset).filter(|byte| matches!(byte, b'+' | b'-'))
    }

    fn advance(&mut self, bytes: usize) {
        self.input = self.input.get(bytes..).unwrap_or_default();
    }

    fn skip_character(&mut self) {
        // The first byte of a multibyte character has one leading bit set for each byte.
        self.advance(self.peek(0).map_or(0, |byte| byte.leading_ones().max(1) as usize));
    }

    fn skip_decoration(&mut self) {
        if !matches!(self.peek(0), Some(b'0'..=b'9' | b'.' | b',' | b'+' | b'-')) {
            self.skip_character();
        }
    }

    fn finish(self) -> Result<Numeric> {
        let decimals = self.decimals.unwrap_or(0);
        let (integer, fraction) = self.digits.split_at(self.digits.len() - decimals);
        let sign = char::from(self.sign.unwrap_or(b' '));
        let point = if decimals > 0 { "." } else { "" };
        let value = Numeric::parse(&format!("{sign}{integer}{point}{fraction}"))?;
        let precision = i32::try_from(self.template.integer_digits + decimals).unwrap_or(i32::MAX);
        let value = value.with_precision(precision, i32::from(value.scale()))?;
        match self.template.shift {
            0 => Ok(value),
            shift => value.mul(&math::power(&Numeric::from(10i64), &Numeric::from(-(shift as i64)))?),
        }
    }
}
