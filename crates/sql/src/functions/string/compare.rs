//! The comparisons of strings other than the standard operators.
//!
//! Invariant: strings compare bytewise, and the padding of `bpchar` is ignored.

use super::unpadded;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Datum;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "text_starts_with" (text: &str, prefix: &str) => text.starts_with(prefix);
        "text_larger" (a: &str, b: &str) => a.max(b);
        "text_smaller" (a: &str, b: &str) => a.min(b);
        "text_pattern_lt" (a: &str, b: &str) => a < b;
        "text_pattern_le" (a: &str, b: &str) => a <= b;
        "text_pattern_ge" (a: &str, b: &str) => a >= b;
        "text_pattern_gt" (a: &str, b: &str) => a > b;
        "bttext_pattern_cmp" (a: &str, b: &str) => a.cmp(b) as i32;
        "bpchar_larger" (a: &str, b: &str) => Datum::Bpchar(if unpadded(a) >= unpadded(b) { a } else { b }.into());
        "bpchar_smaller" (a: &str, b: &str) => Datum::Bpchar(if unpadded(a) <= unpadded(b) { a } else { b }.into());
        "bpchar_pattern_lt" (a: &str, b: &str) => unpadded(a) < unpadded(b);
        "bpchar_pattern_le" (a: &str, b: &str) => unpadded(a) <= unpadded(b);
        "bpchar_pattern_ge" (a: &str, b: &str) => unpadded(a) >= unpadded(b);
        "bpchar_pattern_gt" (a: &str, b: &str) => unpadded(a) > unpadded(b);
        "btbpchar_pattern_cmp" (a: &str, b: &str) => unpadded(a).cmp(unpadded(b)) as i32;
    }
}
