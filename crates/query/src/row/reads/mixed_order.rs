//! Reads an ascending index in an order whose keys have different directions, or whose NULLs are at the other end.
//!
//! A range is read in the direction of its first key, a batch at a time. The batch is sorted, apart from the rows that
//! tie with its last one. These can be any number, so they are read again as a range whose first key is the next one.
//!
//! Invariant: the remaining ranges are disjoint, and have exactly the rows that have not been returned.

use atoll_model::{Result, Row, Value};
use atoll_ports::site::{KeyRange, SortOrder};
use atoll_sql::algebra::Order;
use std::cmp::Ordering;
use std::ops::Bound;

/// The offset of a value in a row, and its order.
pub(crate) type SortKey = (usize, Order);

pub(crate) fn sort_order(order: Order) -> SortOrder {
    SortOrder { descending: order.descending, nulls_first: order.nulls_first }
}

pub(crate) fn compare(keys: &[SortKey], a: &Row, b: &Row) -> Ordering {
    let compare = |(at, order): &SortKey| sort_order(*order).compare(&a[*at], &b[*at]);
    keys.iter().map(compare).find(|ordering| ordering.is_ne()).unwrap_or(Ordering::Equal)
}

/// A range whose entries start with `prefix`.
pub(crate) struct Run {
    pub(crate) range: KeyRange,
    prefix: Vec<Value>,
    /// The position of the sort key that is the index's next column.
    key: usize,
}

impl Run {
    pub(crate) fn is_reversed(&self, keys: &[SortKey]) -> bool {
        keys.get(self.key).is_some_and(|(_, order)| order.descending)
    }

    /// Returns true if a scan returns the run's rows in order.
    pub(crate) fn is_sorted(&self, keys: &[SortKey]) -> bool {
        keys.iter().skip(self.key + 1).all(|(_, order)| order.follows(self.is_reversed(keys)))
    }

    /// Returns the part with the given value in the next column.
    fn narrowed(&self, value: Value) -> Run {
        let prefix: Vec<Value> = self.prefix.iter().cloned().chain([value]).collect();
        Run { range: KeyRange::prefix(prefix.clone()), prefix, key: self.key + 1 }
    }
}

/// The runs that remain to be read, with the next one last.
#[derive(Default)]
pub(crate) struct Runs(Vec<Run>);

impl Runs {
    /// Starts with a range that has one value in each of its first `fixed` columns. These include `key` sort keys.
    pub(crate) fn new(range: KeyRange, fixed: usize, key: usize) -> Runs {
        Runs(vec![Run { prefix: values(&range.lower)[..fixed].to_vec(), range, key }])
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes the next run. Its first key has no NULL that a scan would misplace.
    pub(crate) fn next(&mut self, keys: &[SortKey]) -> Option<Run> {
        loop {
            let mut run = self.0.pop()?;
            let order = keys.get(run.key).map(|(_, order)| *order).filter(|own| !own.follows(own.descending));
            let Some(order) = order.filter(|_| values(&run.range.upper).len() <= run.prefix.len()) else {
                return Some(run);
            };
            let nulls = run.narrowed(Value::Null);
            run.range.upper = Bound::Excluded(nulls.prefix.clone());
            match order.nulls_first {
                // A lower bound stems from a comparison, which no NULL satisfies.
                _ if values(&run.range.lower).len() > run.prefix.len() => self.0.push(run),
                true => self.0.extend([run, nulls]),
                false => self.0.extend([nulls, run]),
            }
        }
    }

    /// Takes the first `limit` rows of a run that is not sorted. Returns those whose place is known, in order.
    /// `collate` computes the collation keys of a row. Only rows that tie in the run's first key need them.
    pub(crate) fn sort(
        &mut self,
        keys: &[SortKey],
        mut run: Run,
        mut rows: Vec<Row>,
        limit: usize,
        collate: impl Fn(&mut Row) -> Result<()>,
    ) -> Result<Vec<Row>> {
        let first_key = &keys[run.key..=run.key];
        let are_tied = |a: &Row, b: &Row| compare(first_key, a, b).is_eq();
        if let Some(mut last) = rows.get(limit - 1).cloned() {
            rows.retain(|row| !are_tied(row, &last));
            collate(&mut last)?;
            let ties = run.narrowed(last[keys[run.key].0].clone());
            let start = if run.is_reversed(keys) { &mut run.range.upper } else { &mut run.range.lower };
            *start = Bound::Excluded(ties.prefix.clone());
            self.0.extend([run, ties]);
        }
        for ties in rows.chunk_by_mut(are_tied).filter(|ties| ties.len() > 1) {
            ties.iter_mut().try_for_each(&collate)?;
            ties.sort_by(|a, b| compare(keys, a, b));
        }
        Ok(rows)
    }
}

fn values(bound: &Bound<Vec<Value>>) -> &[Value] {
    match bound {
        Bound::Included(values) | Bound::Excluded(values) => values,
        Bound::Unbounded => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(flags: usize, count: usize) -> Vec<SortKey> {
        let order = |flags: usize| Order { descending: flags & 1 == 1, nulls_first: flags & 2 == 2 };
        (0..count).map(|at| (at, order(flags >> (2 * at)))).collect()
    }

    fn scan(index: &[Row], range: &KeyRange, reverse: bool) -> Vec<Row> {
        let accepts = |row: &Row, bound: &Bound<Row>, side: Ordering| {
            let order = compare(&keys(0, values(bound).len()), row, &values(bound).to_vec());
            order == side || (order.is_eq() && !matches!(bound, Bound::Excluded(_)))
        };
        let mut rows = index.to_vec();
        rows.retain(|row| accepts(row, &range.lower, Ordering::Greater) && accepts(row, &range.upper, Ordering::Less));
        if reverse { rows.into_iter().rev().collect() } else { rows }
    }

    #[test]
    fn returns_every_order_and_reads_little_before_the_first_row() -> Result<()> {
        let value = |n: i32| if n % 4 == 3 { Value::Null } else { Value::Int4(n % 4) };
        let index: Vec<Row> = (0..64).map(|n| vec![value(n / 16), value(n / 4), value(n)]).collect();
        for (keys, limit) in (0..64).flat_map(|flags| [1, 3, 16, 21, 100].map(|limit| (keys(flags, 3), limit))) {
            let mut runs = Runs::new(KeyRange::ALL, 0, 0);
            let mut result = Vec::new();
            let mut wasted = 0;
            while let Some(run) = runs.next(&keys) {
                let mut rows = scan(&index, &run.range, run.is_reversed(&keys));
                if !run.is_sorted(&keys) {
                    rows.truncate(limit);
                    wasted += if result.is_empty() { rows.len() } else { 0 };
                    rows = runs.sort(&keys, run, rows, limit, |_| Ok(()))?;
                }
                result.extend(rows);
            }
            let mut expected = index.clone();
            expected.sort_by(|a, b| compare(&keys, a, b));
            assert_eq!(result, expected, "{keys:?}, {limit}");
            assert!(wasted <= 2 * limit);
        }
        Ok(())
    }

    #[test]
    fn collates_only_tied_rows_and_the_last() -> Result<()> {
        let keys = keys(0b0100, 2);
        let row = |first: i32, second: i32| vec![Value::Int4(first), Value::Int4(second)];
        let rows = vec![row(1, 1), row(2, 1), row(2, 2), row(3, 1), row(4, 1)];
        let mut runs = Runs::new(KeyRange::ALL, 0, 0);
        let run = runs.next(&keys).expect("the range has not been read");
        let calls = std::cell::Cell::new(0);
        let collate = |_: &mut Row| {
            calls.set(calls.get() + 1);
            Ok(())
        };
        assert_eq!(runs.sort(&keys, run, rows, 5, collate)?, [row(1, 1), row(2, 2), row(2, 1), row(3, 1)]);
        assert_eq!(calls.get(), 3);
        Ok(())
    }
}
