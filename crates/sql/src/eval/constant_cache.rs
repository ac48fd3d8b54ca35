//! Remembers the operands that have one value throughout a statement, such as `$1::jsonb` in a condition on each row.
//!
//! Invariant: an operand is first evaluated where the expression has it, so a statement has the same errors.

use crate::algebra::Expr;
use crate::types::Datum;

/// The number of evaluations before values are kept. A statement on a single row thus allocates nothing.
const MIN_EVALUATIONS: usize = 2;
const MAX_ENTRIES: usize = 32;
const MAX_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(super) struct ConstantCache {
    /// The values, with the addresses of their expressions.
    entries: Vec<(usize, Datum)>,
    evaluations: usize,
    bytes: usize,
}

impl ConstantCache {
    pub fn get(&self, expr: &Expr) -> Option<&Datum> {
        let address = std::ptr::from_ref(expr).addr();
        self.entries.iter().find(|(own, _)| *own == address).map(|(_, value)| value)
    }

    /// Keeps the value of an expression, if it is constant and fits.
    pub fn offer(&mut self, expr: &Expr, value: &Datum) {
        self.evaluations += 1;
        if self.evaluations <= MIN_EVALUATIONS || self.entries.len() == MAX_ENTRIES {
            return;
        }
        let bytes = self.bytes + value.memory_size();
        if bytes <= MAX_BYTES && expr.is_constant() {
            self.bytes = bytes;
            self.entries.push((std::ptr::from_ref(expr).addr(), value.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::algebra::ColumnId;
    use crate::catalog::TypeId;

    #[test]
    fn only_constants_that_fit_are_kept() {
        let kept = |expr: &Expr, value: Datum| {
            let mut cache = ConstantCache::default();
            (0..=MIN_EVALUATIONS).for_each(|_| cache.offer(expr, &value));
            cache.get(expr).cloned()
        };
        let constant = Expr::constant("a", TypeId::TEXT);
        assert_eq!(kept(&constant, Datum::from("a")), Some(Datum::from("a")));
        assert_eq!(kept(&constant, Datum::from("a".repeat(MAX_BYTES))), None);
        assert_eq!(kept(&Expr::column(ColumnId(0), TypeId::TEXT), Datum::from("a")), None);
    }
}
