//! The absolute value of a mantissa that is too large to be stored inline.
//!
//! Converting between decimal digits and a binary integer takes milliseconds for the longest numbers, and `9e130000`
//! is one of them. A magnitude therefore keeps the form in which it was made, and converts at most once, on demand.
//! Reading, measuring, comparing and printing an input then need no conversion.
//!
//! A conversion cannot be interrupted, and neither can code that prints or hashes all elements of an array. So when a
//! thread holds many long integers, the operation that makes another one converts an earlier one. The evaluator checks
//! for interrupts between such operations.
//!
//! Invariants:
//! - A magnitude is not zero, and has at least one of its forms.
//! - At most [`MAX_UNPRINTED`] of the long magnitudes that a thread has made lack their digits.

use super::decimal::{count_bit_pairs, power_of_ten};
use super::digits::Digits;
use num_bigint::BigUint;
use std::cell::RefCell;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, OnceLock, Weak};

const HAS_FORM: &str = "a magnitude has an integer or valid digits";
/// The length up to which a conversion takes about as long for each digit as printing any other value.
const MAX_SHORT_BITS: u64 = 4096;
/// Enough for the variables and the intermediate results of a loop, which are seldom printed.
const MAX_UNPRINTED: usize = 8;

thread_local! {
    /// The long magnitudes that may lack their digits, oldest first.
    static UNPRINTED: RefCell<Vec<Weak<Magnitude>>> = const { RefCell::new(Vec::new()) };
}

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
    pub(super) fn from_integer(integer: BigUint) -> Arc<Magnitude> {
        let is_long = integer.bits() > MAX_SHORT_BITS;
        let magnitude = Arc::new(Magnitude { integer: integer.into(), printed: OnceLock::new() });
        if is_long {
            UNPRINTED.with_borrow_mut(|unprinted| {
                unprinted.retain(|own| own.upgrade().is_some_and(|own| own.printed.get().is_none()));
                if unprinted.len() == MAX_UNPRINTED
                    && let Some(oldest) = unprinted.remove(0).upgrade()
                {
                    oldest.printed();
                }
                unprinted.push(Arc::downgrade(&magnitude));
            });
        }
        magnitude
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
            let integer = significant.parse::<BigUint>().expect(HAS_FORM) * power_of_ten(*trailing_zeros).magnitude();
            count_bit_pairs(integer.bits(), integer.bits());
            integer
        })
    }

    fn printed(&self) -> &Printed {
        self.printed.get_or_init(|| {
            let integer = self.integer.get().expect(HAS_FORM);
            count_bit_pairs(integer.bits(), integer.bits());
            Printed::new(&integer.to_string(), 0)
        })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_integers_are_converted_only_when_many_exist() {
        let long = |n: u32| Magnitude::from_integer((BigUint::from(1_u32) << MAX_SHORT_BITS) + n);
        let first = long(0);
        (1..100).for_each(|n| drop(long(n)));
        assert!(first.printed.get().is_none());
        let kept: Vec<_> = (1..100).map(long).collect();
        assert_eq!(kept.iter().filter(|own| own.printed.get().is_none()).count(), MAX_UNPRINTED);
    }
}
