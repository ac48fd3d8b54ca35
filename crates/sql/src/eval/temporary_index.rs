//! A copy of the rows that all runs of a scan can need, indexed by the restrictions that differ between the runs.
//!
//! The rows are hashed by the columns of the equalities. Those with equal keys are sorted by the column of a range, or
//! in the requested order.
//!
//! Invariant: like a stored index, a temporary index only compares columns with values, and evaluates no expression on
//! a row. It therefore cannot reveal a row that a policy hides. It applies every restriction on a column, so a
//! condition does not see a row that an index on columns would have skipped.

use super::backend::{Restriction, ScanRequest};
use super::buffer::{self, Usage, ValueSet};
use super::cursor::{Cursor, Operator};
use super::key_table::KeyTable;
use super::machine::Machine;
use crate::algebra::{Bound, BoundKind, ColumnId, Expr, ExprKind, Order, Scan};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use std::cmp::Ordering;
use std::iter::Flatten;
use std::ops::Range;
use std::sync::Arc;

/// The number of copied rows, or of sorted groups, that count as one step.
const ITEMS_PER_STEP: u64 = 8;
/// The approximate memory for a row besides its values, and for a group besides its key.
const ROW_BYTES: usize = 24;
const GROUP_BYTES: usize = 80;
/// The number of first rows that a group keeps if any will do, unless more are requested.
const MAX_UNORDERED_FIRST_ROWS: usize = 32;

/// Returns true if the bound is expected to be the same each time that its scan runs.
pub(super) fn is_fixed(bound: &Bound<'_>) -> bool {
    let varies = |part: &Expr| match &part.kind {
        ExprKind::Subquery(subquery) => subquery.correlated,
        kind => matches!(kind, ExprKind::Column(_) | ExprKind::Operand),
    };
    !bound.kind.values().iter().any(|value| value.any(&mut |part| varies(part)))
}

/// Returns the restrictions of a run that all runs share. `bounds` are those of its path.
pub(super) fn fixed_restrictions(bounds: &[Bound<'_>], request: &ScanRequest<'_>) -> Vec<(usize, Restriction)> {
    let pairs = bounds.iter().zip(&request.restrictions);
    pairs.filter(|(bound, _)| is_fixed(bound)).map(|(_, restriction)| restriction.clone()).collect()
}

/// A restriction that differs between runs.
#[derive(Clone, Copy)]
struct Varying {
    /// Its index among the restrictions of a request.
    nth: usize,
    /// The index of its column among those that are read.
    position: usize,
}

/// How the index serves each restriction of a request.
#[derive(Default)]
struct Layout {
    /// The column of each restriction.
    columns: Vec<usize>,
    /// The restrictions that all copied rows satisfy, each with its index in the request.
    fixed: Vec<(usize, Restriction)>,
    /// The key of a group. Only the last part can have several values in one run.
    equalities: Vec<Varying>,
    /// The restrictions on the first column of `order`.
    ranges: Vec<Varying>,
    /// The restrictions that are tested for each row.
    others: Vec<Varying>,
    /// The order within a group, by the positions of the columns.
    order: Vec<(usize, Order)>,
    /// The size from which a group has only its [first rows](ScanRequest::first_rows).
    first_rows: Option<usize>,
}

impl Layout {
    fn new(scan: &Scan, bounds: &[Bound<'_>], request: &ScanRequest<'_>) -> Layout {
        let position_of = |column: usize| scan.read.iter().position(|own| *own == column);
        let mut layout = Layout::default();
        let mut lists = Vec::new();
        let mut ranges = Vec::new();
        for (nth, (column, restriction)) in request.restrictions.iter().enumerate() {
            layout.columns.push(*column);
            let bound = bounds.get(nth);
            if bound.is_some_and(is_fixed) {
                layout.fixed.push((nth, restriction.clone()));
            } else if let Some(position) = position_of(*column) {
                let varying = Varying { nth, position };
                match bound.map(|bound| &bound.kind) {
                    Some(BoundKind::OneOf(values)) if values.len() == 1 => layout.equalities.push(varying),
                    Some(BoundKind::Above(..) | BoundKind::Below(..)) => ranges.push(varying),
                    _ => lists.push(varying),
                }
            }
        }
        layout.equalities.extend(lists.pop());
        layout.order = request.order.iter().map_while(|(key, order)| Some((position_of(*key)?, *order))).collect();

        // A LIMIT can end a scan in its order early. Only a range that a stored index serves is likely to be better.
        let is_indexed = |at: &usize| scan.table.indexes.iter().any(|index| index.has_column(scan.read[*at]));
        let positions: Vec<usize> = ranges.iter().map(|range| range.position).collect();
        let sorted = layout.order.first().map(|(position, _)| *position);
        let searched = sorted
            .filter(|at| positions.contains(at))
            .or(positions.iter().copied().find(is_indexed))
            .or(sorted.filter(|_| request.expected_rows.is_some()))
            .or(positions.first().copied());
        if let Some(position) = searched.filter(|_| searched != sorted) {
            layout.order = vec![(position, Order::default())];
        }
        (layout.ranges, layout.others) = ranges.into_iter().partition(|range| Some(range.position) == searched);
        layout.others.extend(lists);
        if let Some(first_rows) = request.first_rows {
            layout.first_rows = Some(first_rows.count);
            // The rows that violate a fixed restriction are copied too, because the backend has counted them.
            let checked = layout.fixed.iter().filter(|(_, restriction)| Check::new(restriction).is_some());
            for (nth, _) in checked {
                layout.others.extend(position_of(layout.columns[*nth]).map(|position| Varying { nth: *nth, position }));
            }
        }
        layout
    }

    /// Returns false if a request may need rows that were not copied, as after a change to a setting.
    fn serves(&self, restrictions: &[(usize, Restriction)]) -> bool {
        restrictions.iter().map(|(column, _)| column).eq(&self.columns)
            && self.fixed.iter().all(|(nth, own)| restrictions[*nth].1 == *own)
    }
}

/// A restriction in the form that tests values.
enum Check {
    Compared(Datum, fn(Ordering) -> bool),
    Among(ValueSet),
}

impl Check {
    fn new(restriction: &Restriction) -> Option<Check> {
        Some(match restriction {
            Restriction::OneOf(values) if values.len() == 1 => Check::Compared(values[0].clone(), Ordering::is_eq),
            Restriction::OneOf(values) => Check::Among(ValueSet::new(values).ok()?),
            Restriction::Above(value, true) => Check::Compared(value.clone(), Ordering::is_ge),
            Restriction::Above(value, false) => Check::Compared(value.clone(), Ordering::is_gt),
            Restriction::Below(value, true) => Check::Compared(value.clone(), Ordering::is_le),
            Restriction::Below(value, false) => Check::Compared(value.clone(), Ordering::is_lt),
            Restriction::IsNull
            | Restriction::IsNotNull
            | Restriction::StartsWith(_)
            | Restriction::Terms(..)
            | Restriction::Near(_)
            | Restriction::Passes(_) => {
                return None;
            }
        })
    }

    /// Returns false if the value violates the restriction. An error is left to the condition.
    fn admits(&self, value: &Datum) -> bool {
        match self {
            _ if value.is_null() => false,
            Check::Compared(bound, test) => value.compare(bound).ok().is_none_or(*test),
            Check::Among(set) => !matches!(set.test(value), Ok(Datum::Bool(false))),
        }
    }
}

pub(super) struct TemporaryIndex {
    layout: Layout,
    /// The number of values in a row. The last is its ID if the scan needs one.
    width: usize,
    /// The values of all rows, in the order in which they were read.
    values: Vec<Datum>,
    /// The numbers of the rows, by group.
    rows: Vec<usize>,
    /// The number of the group for each key.
    groups: KeyTable,
    /// The part of `rows` for each group.
    extents: Vec<Range<usize>>,
    usage: Usage,
}

impl TemporaryIndex {
    /// Reads the rows within `restrictions`, which include the [fixed ones](fixed_restrictions). Returns `None` if the
    /// backend returns more than `max_rows`, and fails with 53200 if they need more than `max_bytes`, or more than half
    /// of the memory that the statement has left.
    pub async fn build(
        m: &mut Machine<'_>,
        scan: &Scan,
        bounds: &[Bound<'_>],
        request: &ScanRequest<'_>,
        restrictions: Vec<(usize, Restriction)>,
        max_rows: u64,
        max_bytes: usize,
    ) -> Result<Option<TemporaryIndex>> {
        let layout = Layout::new(scan, bounds, request);
        let mut checks = Vec::<(usize, Check)>::new();
        let checked = if layout.first_rows.is_some() { &[][..] } else { layout.fixed.as_slice() };
        for (nth, restriction) in checked {
            let column = layout.columns[*nth];
            checks.extend(scan.read.iter().position(|own| *own == column).zip(Check::new(restriction)));
        }
        let whole = ScanRequest {
            restrictions,
            alternatives: Vec::new(),
            implied: request.implied.clone(),
            order: if request.first_rows.is_some() { request.order.clone() } else { Vec::new() },
            expected_rows: None,
            ..*request
        };
        let mut input = m.backend.scan(whole)?;
        let mut index = TemporaryIndex {
            layout,
            width: scan.read.len() + usize::from(scan.identifies_rows),
            values: Vec::new(),
            rows: Vec::new(),
            groups: KeyTable::default(),
            extents: Vec::new(),
            usage: m.usage(),
        };
        let mut row_groups = Vec::new();
        let mut key = Vec::new();
        let mut count = 0_u64;
        loop {
            let batch = input.next_rows().await?;
            let mut bytes = 0;
            if batch.is_empty() {
                break;
            }
            for mut row in batch {
                count += 1;
                if count > max_rows {
                    return Ok(None);
                }
                if count.is_multiple_of(ITEMS_PER_STEP) {
                    m.step().await?;
                }
                if checks.iter().all(|(position, check)| check.admits(&row.values[*position])) {
                    row.values.extend(scan.identifies_rows.then(|| row.id.map_or(Datum::Null, Datum::Bytea)));
                    bytes += index.add(row.values, &mut key, &mut row_groups)?;
                }
            }
            index.usage.add_bytes(bytes)?;
            if index.bytes() > max_bytes {
                return Err(Error::new(ErrorKind::OutOfMemory, "temporary index is too large"));
            }
        }
        // The statement needs no index, but it does need memory for its other operators.
        m.usage().add_bytes(index.bytes())?;
        index.values.shrink_to_fit();
        index.arrange(&row_groups);
        let unsorted_groups = if index.layout.order.is_empty() { 0 } else { index.extents.len() };
        for group in 0..unsorted_groups {
            if (group as u64).is_multiple_of(ITEMS_PER_STEP) {
                m.step().await?;
            }
            index.sort(group)?;
        }
        index.keep_first_rows();
        Ok(Some(index))
    }

    /// Drops the rows that may follow one which the backend has omitted.
    fn keep_first_rows(&mut self) {
        let Some(count) = self.layout.first_rows else { return };
        let kept = if self.layout.order.is_empty() { count.max(MAX_UNORDERED_FIRST_ROWS) } else { count };
        for extent in &mut self.extents {
            extent.end = extent.end.min(extent.start + kept);
        }
    }

    /// Returns true if the backend was asked for only the first rows of each group.
    pub fn has_only_first_rows(&self) -> bool {
        self.layout.first_rows.is_some()
    }

    /// Returns the numbers of the rows in the group of a run, if the table may have further ones.
    pub fn incomplete_group(&self, request: &ScanRequest<'_>) -> Option<Vec<usize>> {
        let count = self.layout.first_rows?;
        let extent = self.find_groups(&request.restrictions)?.pop()?;
        (extent.len() >= count).then(|| self.rows[extent].to_vec())
    }

    /// Adds a row unless no run can need it, and appends its group to `row_groups`. Returns the memory that it takes.
    fn add(&mut self, row: Vec<Datum>, key: &mut Vec<u8>, row_groups: &mut Vec<usize>) -> Result<usize> {
        if self.layout.equalities.iter().chain(&self.layout.ranges).any(|own| row[own.position].is_null()) {
            return Ok(0);
        }
        key.clear();
        for equality in &self.layout.equalities {
            row[equality.position].append_key(key)?;
        }
        let mut bytes = ROW_BYTES + row.iter().map(Datum::memory_size).sum::<usize>();
        let (group, is_new) = self.groups.insert(key);
        if is_new {
            bytes += GROUP_BYTES + key.len();
        }
        row_groups.push(group);
        self.values.extend(row);
        Ok(bytes)
    }

    /// Lists the rows by group. Those of a group keep their order.
    fn arrange(&mut self, row_groups: &[usize]) {
        let mut sizes = vec![0_usize; self.groups.len()];
        let mut start = 0;
        for group in row_groups {
            sizes[*group] += 1;
        }
        for size in sizes {
            self.extents.push(start..start);
            start += size;
        }
        self.rows = vec![0; row_groups.len()];
        for (row, group) in row_groups.iter().enumerate() {
            let extent = &mut self.extents[*group];
            self.rows[extent.end] = row;
            extent.end += 1;
        }
    }

    fn sort(&mut self, group: usize) -> Result<()> {
        let extent = self.extents[group].clone();
        let mut keys = Vec::with_capacity(extent.len() * self.layout.order.len() * buffer::INITIAL_KEY_BYTES);
        let mut entries: Vec<(Range<usize>, usize)> = Vec::with_capacity(extent.len());
        for row in &self.rows[extent.clone()] {
            let start = keys.len();
            for (position, order) in &self.layout.order {
                buffer::append_sort_key(&self.row(*row)[*position], *order, &mut keys)?;
            }
            entries.push((start..keys.len(), *row));
        }
        entries.sort_by_key(|(key, _)| &keys[key.clone()]);
        for (slot, (_, row)) in self.rows[extent].iter_mut().zip(entries) {
            *slot = row;
        }
        Ok(())
    }

    pub fn row(&self, number: usize) -> &[Datum] {
        &self.values[number * self.width..][..self.width]
    }

    pub fn bytes(&self) -> usize {
        self.usage.bytes()
    }

    /// Returns the rows for one run of the scan, or `None` if the backend must read them.
    pub fn read<'a>(self: &Arc<Self>, scan: &'a Scan, request: &ScanRequest<'_>) -> Option<Cursor<'a>> {
        let layout = &self.layout;
        let restrictions = request.restrictions.as_slice();
        if !layout.serves(restrictions) {
            return None;
        }
        let mut extents = self.find_groups(restrictions)?;
        for range in &layout.ranges {
            let restriction = &restrictions[range.nth].1;
            let check = Check::new(restriction)?;
            let admits = |row: usize| check.admits(&self.row(row)[range.position]);
            let limits_start = matches!(restriction, Restriction::Above(..)) != layout.order[0].1.descending;
            for extent in &mut extents {
                let rows = &self.rows[extent.clone()];
                if limits_start {
                    extent.start += rows.partition_point(|row| !admits(*row));
                } else {
                    extent.end = extent.start + rows.partition_point(|row| admits(*row));
                }
            }
        }
        let mut checks: Vec<(ColumnId, Check)> = Vec::new();
        for other in &layout.others {
            checks.push((scan.columns[scan.read[other.position]], Check::new(&restrictions[other.nth].1)?));
        }
        let order = layout.order.iter().map(|(position, order)| (scan.read[*position], *order));
        let common_keys = order.zip(&request.order).take_while(|(own, requested)| own == *requested).count();
        let sorted_keys = if extents.len() > 1 { 0 } else { common_keys };
        let matches = Matches { index: Arc::clone(self), scan, slots: extents.into_iter().flatten() };
        let cursor = Cursor::new(matches).sorted_by(sorted_keys);
        if checks.is_empty() {
            return Some(cursor);
        }
        Some(cursor.filter(move |m| Ok(checks.iter().all(|(column, check)| check.admits(m.get(*column))))))
    }

    /// Returns the extent of each group that satisfies the equalities.
    fn find_groups(&self, restrictions: &[(usize, Restriction)]) -> Option<Vec<Range<usize>>> {
        let Some((last, leading)) = self.layout.equalities.split_last() else { return Some(self.extents.clone()) };
        let mut key = Vec::with_capacity(buffer::INITIAL_KEY_BYTES);
        let mut extents = Vec::<Range<usize>>::new();
        for equality in leading {
            let Restriction::OneOf(values) = &restrictions[equality.nth].1 else { return None };
            match values.as_slice() {
                [] => return Some(extents),
                [value] => value.append_key(&mut key).ok()?,
                _ => return None,
            }
        }
        let (Restriction::OneOf(values), prefix) = (&restrictions[last.nth].1, key.len()) else { return None };
        for value in values {
            key.truncate(prefix);
            value.append_key(&mut key).ok()?;
            extents.extend(self.groups.find(&key).map(|group| self.extents[group].clone()));
        }
        // A list can repeat a value.
        extents.sort_unstable_by_key(|extent| extent.start);
        extents.dedup();
        Some(extents)
    }
}

struct Matches<'a> {
    index: Arc<TemporaryIndex>,
    scan: &'a Scan,
    /// The remaining indexes into [`TemporaryIndex::rows`].
    slots: Flatten<std::vec::IntoIter<Range<usize>>>,
}

#[dyn_async]
impl<'a> Operator<'a> for Matches<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        Ok(self.try_next(m).unwrap_or(false))
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        let Some(slot) = self.slots.next() else { return Some(false) };
        let columns = self.scan.read.iter().map(|index| self.scan.columns[*index]).chain([self.scan.row_id]);
        for (column, value) in columns.zip(self.index.row(self.index.rows[slot])) {
            m.set(column, value.clone());
        }
        Some(true)
    }
}
