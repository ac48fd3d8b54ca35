//! The type `money`.
//!
//! Invariant: amounts are read and printed as in the locale `C`, with a dollar sign and two decimals.

use super::scanner::Scanner;
use crate::types::float::is_space;
use atoll_model::{Error, ErrorKind, Result};

/// A `money` value, in cents.
#[derive(Debug)]
pub struct Money(pub(crate) i64);

impl Money {
    pub(super) fn parse(text: &str) -> Result<Money> {
        let mut scanner = Scanner::new(text);
        scanner.take_while(|c| c == '$' || is_space(c));
        let sign = scanner.take_if(|c| matches!(c, '+' | '-' | '('));
        scanner.take_while(|c| c == '$' || is_space(c));
        let whole = scanner.take_while(|c| c.is_ascii_digit() || c == ',');
        let fraction = if scanner.eat('.') { scanner.take_while(|c| c.is_ascii_digit()) } else { "" };
        let suffix = scanner.take_while(|c| matches!(c, '$' | '+' | '-' | ')') || is_space(c));
        if scanner.peek().is_some() {
            return Err(super::input::invalid_text("money", text));
        }
        let digits = whole.chars().chain(fraction.chars().chain(['0'; 3]).take(3)).filter_map(|c| c.to_digit(10));
        let mills = digits.fold(0_i128, |mills, digit| mills.saturating_mul(10).saturating_add(digit.into()));
        let cents = mills.saturating_add(5) / 10;
        let is_negative = matches!(sign, Some('-' | '(')) || suffix.contains('-');
        i64::try_from(if is_negative { -cents } else { cents }).map(Money).map_err(|_| {
            Error::new(ErrorKind::NumericOutOfRange, format!("value \"{text}\" is out of range for type money"))
        })
    }

    pub(super) fn write(&self, out: &mut String) {
        out.push_str(if self.0 < 0 { "-$" } else { "$" });
        let digits = format!("{:03}", self.0.unsigned_abs());
        for (digit, following) in digits.chars().zip((0..digits.len()).rev()) {
            out.push(digit);
            out.extend((following % 3 == 2).then_some(if following == 2 { '.' } else { ',' }));
        }
    }
}
