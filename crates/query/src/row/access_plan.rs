//! Chooses the index and the key ranges of a scan in the row executor.
//!
//! Invariant: the ranges cover every row that satisfies the request's restrictions.

use super::row_source::ScanContext;
use super::stored_table::{EqualityPath, StoredTable};
use super::terms::Cover;
use super::{index_keys, mixed_order};
use crate::read::{AccessPath, narrow_domain};
use crate::{datums, schema};
use atoll_model::{Column, ColumnId, Domain, HiddenValue, Index, IndexId, SqlType, Table, Value};
use atoll_sql::algebra::{BoundKind, Order, ROW_ADDRESS};
use atoll_sql::eval::{Restriction, ScanRequest};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Bound;

pub(super) type Domains = Vec<(ColumnId, Domain)>;

/// Returns the values that the restrictions allow in each column.
pub(super) fn domains(table: &StoredTable, restrictions: &[(usize, Restriction)]) -> Domains {
    let mut domains = crate::row_address::key_domains(&table.table, restrictions);
    for (number, restriction) in restrictions.iter().filter(|(number, _)| *number != ROW_ADDRESS) {
        let column = table.restricted_column(*number);
        let stored = |value| match column.ty {
            SqlType::Bytea if column.hidden => index_keys::sort_key(value).ok(),
            _ => datums::equal_stored(value, &column.ty),
        };
        let bound = |value, inclusive: bool| {
            stored(value).map_or(Bound::Unbounded, if inclusive { Bound::Included } else { Bound::Excluded })
        };
        let domain = match restriction {
            Restriction::OneOf(values) if schema::is_searchable(column) || schema::is_exact_composite(column) => {
                let mut values: Vec<Value> = values.iter().filter_map(stored).collect();
                values.sort_by(|a, b| a.compare(b).unwrap_or(Ordering::Equal));
                values.dedup_by(|a, b| a.matches(b));
                Domain::Values(values)
            }
            Restriction::Above(value, inclusive) if has_stored_order(column) => {
                Domain::Range(bound(value, *inclusive), Bound::Unbounded)
            }
            Restriction::Below(value, inclusive) if has_stored_order(column) => {
                Domain::Range(Bound::Unbounded, bound(value, *inclusive))
            }
            _ => continue,
        };
        narrow_domain(&mut domains, column.id, domain);
    }
    domains
}

/// Adds a bound whose value is not known yet, for EXPLAIN. The domains can then choose an index, but no fragments.
pub(super) fn assume_bound(table: &StoredTable, number: usize, kind: &BoundKind<'_>, domains: &mut Domains) {
    if number == ROW_ADDRESS {
        return;
    }
    let column = table.restricted_column(number);
    let any = Value::Bool(true);
    let (lower, upper) = match domains.iter().find(|(id, _)| *id == column.id) {
        Some((_, Domain::Values(_))) => return,
        Some((_, Domain::Range(lower, upper))) => (lower.clone(), upper.clone()),
        None => (Bound::Unbounded, Bound::Unbounded),
    };
    let domain = match kind {
        BoundKind::Above(..) if has_stored_order(column) => Domain::Range(Bound::Included(any), upper),
        BoundKind::Below(..) if has_stored_order(column) => Domain::Range(lower, Bound::Included(any)),
        BoundKind::Above(..) | BoundKind::Below(..) | BoundKind::Matches(..) => return,
        _ if schema::is_searchable(column) || schema::is_exact_composite(column) => Domain::Values(vec![any]),
        _ => return,
    };
    domains.retain(|(id, _)| *id != column.id);
    domains.push((column.id, domain));
}

/// Returns true if every site orders the values of a column as SQL does.
fn has_stored_order(column: &Column) -> bool {
    let is_ordered_type = !matches!(column.ty, SqlType::Char(_) | SqlType::Bytea | SqlType::Time(_));
    column.hidden || (datums::is_searchable(&column.ty) && column.has_stored_order() && is_ordered_type)
}

/// How a scan finds its rows.
pub(super) struct AccessPlan {
    pub(super) path: AccessPath,
    /// The leading keys of the requested order that the ranges provide.
    pub(super) order: Vec<Order>,
    /// The number of those keys that have only one value in each range.
    pub(super) fixed_keys: usize,
    /// The alternatives that inverted indexes offer.
    pub(super) covers: Vec<Cover>,
}

impl AccessPlan {
    pub(super) fn choose(
        cx: &dyn ScanContext,
        stored: &StoredTable,
        request: &ScanRequest<'_>,
        domains: &Domains,
        max_ranges: usize,
    ) -> Self {
        let usable = with_usable_indexes(cx, &stored.table);
        let table = &*usable;
        // An index is used however small the table seems, because the statistics of external sites can be outdated.
        let mut path = AccessPath::choose_within(table, domains, u64::MAX, max_ranges);
        let covers = if path.unique { Vec::new() } else { covers(stored, table, &request.restrictions) };
        if !covers.is_empty() {
            return AccessPlan { path, order: Vec::new(), fixed_keys: 0, covers };
        }
        let sort_key = |(number, order): &(usize, Order)| {
            let column = stored.restricted_column(*number);
            (
                column,
                Order { nulls_first: if column.not_null { order.descending } else { order.nulls_first }, ..*order },
            )
        };
        let mut order: Vec<_> = request.order.iter().map(sort_key).collect();
        let needs_few_rows = request.expected_rows.is_some();
        let uniform = order.iter().take_while(|(_, own)| mixed_order::follows(*own, order[0].1.descending)).count();
        // A mixed order takes several scans, which need not share a snapshot at an external database.
        if uniform < order.len() && (!needs_few_rows || cx.is_external(table)) {
            order.truncate(uniform);
        }
        if !path.is_bounded() {
            // The order matters most. A partial index comes next, because it skips rows.
            let merit = |path: &AccessPath| {
                (if needs_few_rows { sorted_keys(&order, table, path).0 } else { 0 }, path.equality_columns > 0)
            };
            let others = table.valid_indexes().filter_map(|index| whole_index(index, domains));
            path = others.fold(path, |best, other| if merit(&other) > merit(&best) { other } else { best });
        }
        let (keys, fixed_keys) = match sorted_keys(&order, table, &path) {
            (0, _) if needs_few_rows && uniform > 0 && !cx.is_external(table) => {
                (sorted_by_row_key(&order[..uniform], table, &path), 0)
            }
            sorted => sorted,
        };
        order.truncate(if needs_few_rows || keys == request.order.len() { keys } else { 0 });
        AccessPlan { path, order: order.into_iter().map(|(_, order)| order).collect(), fixed_keys, covers }
    }

    /// Returns a path for each alternative of an OR, or none unless they can replace a scan of all rows.
    pub(super) fn union_paths(&self, cx: &dyn ScanContext, table: &Table, alternatives: &[Domains]) -> Vec<AccessPath> {
        // Several scans need not share a snapshot at an external database.
        if alternatives.is_empty() || self.path.is_bounded() || !self.covers.is_empty() || cx.is_external(table) {
            return Vec::new();
        }
        let usable = with_usable_indexes(cx, table);
        let path = |domains: &Domains| {
            // A union stops when it has too many rows, so even a range with an open end is worth trying.
            let others = usable.valid_indexes().filter_map(|index| whole_index(index, domains));
            std::iter::once(AccessPath::choose(&usable, domains, u64::MAX)).chain(others).find(AccessPath::is_bounded)
        };
        alternatives.iter().map(path).collect::<Option<Vec<_>>>().unwrap_or_default()
    }
}

/// Returns the index and the key prefix for restrictions that each give a column one value, as in most lookups of a
/// join. The index is chosen once for the plan.
pub(super) fn choose_prefix(
    stored: &StoredTable,
    restrictions: &[(usize, Restriction)],
) -> Option<(Option<IndexId>, Vec<Value>)> {
    let is_equality = |(number, restriction): &(usize, Restriction)| {
        matches!(restriction, Restriction::OneOf(values) if values.len() == 1)
            && *number < stored.visible.len()
            && schema::is_searchable(stored.column(*number))
    };
    if restrictions.is_empty() || !restrictions.iter().all(is_equality) {
        return None;
    }
    let numbers = restrictions.iter().map(|(number, _)| *number);
    let path = stored.equality_path.get_or_init(|| {
        let any_value = |number: usize| (stored.column(number).id, Domain::Values(vec![Value::Bool(true)]));
        let domains: Domains = numbers.clone().map(any_value).collect();
        let path = AccessPath::choose(&stored.table, &domains, u64::MAX);
        let offset = |column: &ColumnId| domains.iter().position(|(own, _)| own == column);
        let prefix = index_columns(&stored.table, &path).iter().map_while(offset).collect();
        EqualityPath { restricted: numbers.clone().collect(), index: path.index, prefix }
    });
    if path.prefix.is_empty() || numbers.ne(path.restricted.iter().copied()) {
        return None;
    }
    let mut prefix = Vec::with_capacity(path.prefix.len());
    for offset in &path.prefix {
        let (number, Restriction::OneOf(values)) = &restrictions[*offset] else { return None };
        prefix.push(datums::equal_stored(values.first()?, &stored.column(*number).ty)?);
    }
    Some((path.index, prefix))
}

/// Returns a table without the indexes that are newer than the snapshot.
fn with_usable_indexes<'t>(cx: &dyn ScanContext, table: &'t Table) -> Cow<'t, Table> {
    let mut usable = Cow::Borrowed(table);
    for newer in table.valid_indexes().filter(|index| !cx.can_use_index(table, index.id)) {
        usable.to_mut().indexes.retain(|index| index.id != newer.id);
    }
    usable
}

/// Returns a scan of an index, unless that index may lack some of the rows.
fn whole_index(index: &Index, domains: &Domains) -> Option<AccessPath> {
    let has_all_rows = index.is_btree() && index.hidden_column(HiddenValue::Member).is_none();
    let all_rows = || has_all_rows.then(|| AccessPath { index: Some(index.id), ..AccessPath::full_scan() });
    AccessPath::for_key(&index.columns, Some(index.id), domains).or_else(all_rows)
}

fn covers(stored: &StoredTable, table: &Table, restrictions: &[(usize, Restriction)]) -> Vec<Cover> {
    let of_restriction = |(number, restriction): &(usize, Restriction)| {
        let Restriction::Terms(key, terms) = restriction else { return None };
        let column = Some(stored.restricted_column(*number).id);
        let index = table.indexes.iter().find(|index| index.hidden_column(HiddenValue::Terms) == column)?;
        Some(Cover::all(index.id, *key, terms))
    };
    restrictions.iter().filter_map(of_restriction).flatten().collect()
}

pub(super) fn index_columns<'t>(table: &'t Table, path: &AccessPath) -> &'t [ColumnId] {
    path.index.and_then(|id| table.index(id)).map_or(&table.key, |index| &index.columns)
}

/// Returns the number of leading sort keys that follow the primary key, if each range has one value of a whole index.
/// An embedded site keeps such entries in the order of their rows.
fn sorted_by_row_key(order: &[(&Column, Order)], table: &Table, path: &AccessPath) -> usize {
    let has_one_value =
        |index: &Index| index.is_btree() && !index.unique && path.equality_columns == index.columns.len();
    if !path.index.and_then(|id| table.index(id)).is_some_and(has_one_value) {
        return 0;
    }
    table.key.iter().zip(order).take_while(|(id, (column, _))| **id == column.id && has_stored_order(column)).count()
}

/// Returns the number of leading sort keys by which each range can be read, and the number of index columns with only
/// one value that they start with.
fn sorted_keys(order: &[(&Column, Order)], table: &Table, path: &AccessPath) -> (usize, usize) {
    if order.is_empty() || path.unique {
        return (0, 0);
    }
    let agrees = |(id, (column, _)): &(&ColumnId, &(&Column, Order))| **id == column.id && has_stored_order(column);
    let columns = index_columns(table, path);
    let count = |fixed: usize| columns[path.equality_columns - fixed..].iter().zip(order).take_while(agrees).count();
    (0..=path.equality_columns).map(|fixed| (count(fixed), fixed)).max().unwrap_or_default()
}
