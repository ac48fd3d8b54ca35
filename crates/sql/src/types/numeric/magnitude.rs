//! The absolute value of a mantissa that is too large to be stored inline.
//!
//! Converting between decimal digits and a binary integer takes milliseconds for the longest numbers, and `9e130000`
//! is one of them. A magnitude therefore keeps the form in which it was made, and converts at most once, on demand.
//! Reading, measuring, comparing and printing an input then need no conversion.
//!
//! Invariant: a magnitude is not zero, and has at least one of its forms.

use super::decimal::power_of_ten;
use super::digits::Digits;
use num_bigint::BigUint;
use std::hash::{Hash, Hasher};
use std::sync::OnceLock;

const HAS_FORM: &str = "a magnitude has an integer or valid digits";

pub(super) struct Magnitude {
    integer: OnceLock<BigUint>,
    printed: OnceLock<Printed>,
}

/// The decimal form.
#[derive(PartialEq, Eq, Hash)]
struct Printed {
    /// The digits, of which neither the first nor the last is zero.
    significant: Box<str>,
    trailing_zeros: i32,
}

impl Printed {
    fn new(digits: &str, further_zeros: i32) -> Printed {
        let significant = digits.trim_end_matches('0');
        let trailing_zeros = (digits.len() - significant.len()) as i32 + further_zeros;
        Printed { significant: significant.into(), trailing_zeros }
    }
}

impl Magnitude {
    pub(super) fn from_integer(integer: BigUint) -> Magnitude {
        Magnitude { integer: integer.into(), printed: OnceLock::new() }
    }

    /// Returns `digits * 10^zeros`. The first digit must not be zero.
    pub(super) fn from_digits(digits: &str, zeros: i32) -> Magnitude {
        Magnitude { integer: OnceLock::new(), printed: Printed::new(digits, zeros).into() }
    }

    pub(super) fn has_integer(&self) -> bool {
        self.integer.get().is_some()
    }

    pub(super) fn integer(&self) -> &BigUint {
        self.integer.get_or_init(|| {
            let Printed { significant, trailing_zeros } = self.printed.get().expect(HAS_FORM);
            significant.parse::<BigUint>().expect(HAS_FORM) * power_of_ten(*trailing_zeros).magnitude()
        })
    }

    fn printed(&self) -> &Printed {
        self.printed.get_or_init(|| Printed::new(&self.integer.get().expect(HAS_FORM).to_string(), 0))
    }

    /// Returns the digits of `self / 10^scale`.
    pub(super) fn digits(&self, scale: i32) -> Digits<'_> {
        let printed = self.printed();
        Digits { text: &printed.significant, scale: scale - printed.trailing_zeros }
    }

    /// Returns the length of the integer in bits. Without that form, it counts 3.32 bits for each digit.
    pub(super) fn estimated_bits(&self) -> u64 {
        let from_digits = || (self.digits(0).exponent() + 1) as u64 * 332 / 100;
        self.integer.get().map_or_else(from_digits, BigUint::bits)
    }
}

impl PartialEq for Magnitude {
    fn eq(&self, other: &Self) -> bool {
        match (self.integer.get(), other.integer.get()) {
            (Some(a), Some(b)) => a == b,
            _ => self.printed() == other.printed(),
        }
    }
}

impl Eq for Magnitude {}

impl Hash for Magnitude {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.printed().hash(state);
    }
}
