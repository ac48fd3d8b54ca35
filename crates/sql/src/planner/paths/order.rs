//! Finds the leading sort keys by which a B-tree delivers its rows.
//!
//! Invariant: within each range, the entries are sorted by the keys that are neither constant nor fixed.

use crate::algebra::{self, Bound, Index, IndexKey, Order, Scan, ScanOrder, SortKey};
use crate::planner::context::Goal;
use crate::types::Datum;

/// The order in which the rows of a scan are wanted.
pub(super) struct WantedOrder<'w> {
    scan: &'w Scan,
    /// The leading sort keys that an index may have.
    keys: Vec<(usize, Order)>,
    /// The number of all sort keys.
    length: usize,
    /// The columns that have a single value.
    constants: Vec<usize>,
    /// True if the reader is likely to stop early.
    has_limit: bool,
}

impl<'w> WantedOrder<'w> {
    pub fn new(scan: &'w Scan, bounds: &[Bound<'_>], goal: &Goal, parameters: &[Datum]) -> Self {
        let key = |key: &SortKey| Some((algebra::searched_value(scan, bounds, &key.expr, parameters)?, key.order));
        WantedOrder {
            scan,
            keys: goal.order.iter().map_while(key).collect(),
            length: goal.order.len(),
            constants: bounds.iter().filter(|bound| bound.kind.has_one_value()).map(|bound| bound.column).collect(),
            has_limit: goal.rows.is_some(),
        }
    }

    /// Returns the order of the only row that has given values in the primary key.
    pub fn of_one_row(&self, primary_key: &Index) -> ScanOrder {
        let constants = primary_key.keys.iter().map(|key| key.column).collect();
        ScanOrder { requested: self.keys.clone(), constants, is_sequential: true, ..ScanOrder::default() }
    }

    /// Returns the order of ranges that are read as the index has them, whichever keys they search.
    pub fn of_ranges(&self, index: &Index) -> Option<ScanOrder> {
        let constant_keys = index.keys.iter().take_while(|key| self.constants.contains(&key.column)).count();
        self.delivered(index, constant_keys, false, false)
    }

    /// Returns the order of ranges that have one value in each of the first `equalities` keys.
    pub fn of_read(&self, index: &Index, equalities: usize, has_range: bool) -> Option<ScanOrder> {
        // Mixed directions take several scans. If all rows are needed, sorting them is cheaper.
        self.delivered(index, equalities, has_range, self.has_limit)
    }

    fn delivered(&self, index: &Index, equalities: usize, has_range: bool, mut may_mix: bool) -> Option<ScanOrder> {
        let (fixed, free) = index.keys.split_at(equalities);
        let (constant, lists): (Vec<&IndexKey>, Vec<&IndexKey>) =
            fixed.iter().partition(|key| self.constants.contains(&key.column));
        let ties = index.tie_order.iter().map(|column| IndexKey { is_ordered: true, ..IndexKey::plain(*column) });
        let mut free = free.iter().copied().chain(ties).peekable();
        let mut order =
            ScanOrder { constants: constant.iter().map(|key| key.column).collect(), ..ScanOrder::default() };
        for &(column, direction) in &self.keys {
            let sorts = |key: &IndexKey| key.is_ordered && key.sort_column == column;
            let without_nulls = Order { nulls_first: direction.descending, ..direction };
            let is_first_free = order.keys.len() == order.fixed_keys;
            if let Some(key) = free.next_if(sorts) {
                let is_required = self.scan.table.columns.get(key.column).is_some_and(|own| own.not_null);
                order.keys.push((
                    column,
                    if is_required || (has_range && is_first_free) { without_nulls } else { direction },
                ));
                may_mix &= key.is_exact;
                if order.is_mixed() && !may_mix {
                    order.keys.pop();
                    break;
                }
            } else if self.constants.contains(&column) {
                order.constants.push(column);
            } else if is_first_free && lists.iter().copied().any(sorts) {
                order.keys.push((column, without_nulls));
                order.fixed_keys += 1;
            } else if !constant.iter().any(|key| key.sort_column == column) {
                break;
            }
            order.requested.push((column, direction));
        }
        let is_backward = order.is_backward();
        let mut leading = order.keys[..order.fixed_keys].iter().zip(&lists);
        order.is_sequential = (order.fixed_keys == lists.len() || order.fixed_keys == order.keys.len())
            && order.fixed_keys <= lists.len()
            && leading.all(|((column, own), key)| *column == key.sort_column && own.follows(is_backward));
        // If all rows are needed, sorting them in groups gains little.
        let is_useful = order.requested.len() == self.length || (self.has_limit && !order.keys.is_empty());
        (is_useful && !order.requested.is_empty()).then_some(order)
    }
}
