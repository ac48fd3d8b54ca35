//! Rejects a scan by blocks of `ctid` that would let a client miss rows.
//!
//! A client divides a table's reported pages into ranges, and may assume PostgreSQL's limit on the rows of a page. But
//! a row's address follows from its key, and can exceed both. The server cannot tell whether a range is the client's
//! last, because the size that the client has read may be stale.
//!
//! Invariant: if a client has computed the end of a range, instead of reading it from a row, no row lies beyond it.
//! The exceptions are the statements of DuckDB and Airbyte, which always leave their last range open.

use crate::row::RowPlan;
use crate::row::rewrites::address_columns::{AddressColumns, Content, has_address_type};
use crate::row::rewrites::address_inputs;
use crate::row::state::context::RunContext;
use crate::row::tables::stored_table::StoredTable;
use crate::row_address::{self, PAGE_BYTES, SLOTS_PER_BLOCK, ZERO_SLOT};
use crate::{datums, row_id, rows};
use atoll_macros::dyn_async;
use atoll_model::{Error, Result, SqlType, Value};
use atoll_ports::cluster::Transaction;
use atoll_ports::site::{KeyRange, ScanRequest};
use atoll_sql::algebra::{self, Expr, ExprKind, ROW_ADDRESS, Relation};
use atoll_sql::catalog::TypeId;
use atoll_sql::eval::{Restriction, StoredRow, TableRows};
use atoll_sql::types::{Datum, Tid};
use futures::TryStreamExt;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The greatest offset of a row in a page of PostgreSQL.
const MAX_HEAP_OFFSET: u64 = 291;

/// Makes a scan run an [`EndCheck`] before it returns a row, if its restrictions call for one.
pub(crate) fn checked(
    rows: Box<dyn TableRows>,
    plan: &RowPlan,
    cx: &RunContext,
    stored: &Arc<StoredTable>,
    restrictions: &[(usize, Restriction)],
) -> Box<dyn TableRows> {
    let Some(end) = RangeEnd::of(restrictions) else { return rows };
    let bytes = |at: usize| cx.cluster.sites().statistics(&stored.table, stored.table.fragments[at].id).bytes;
    let pages = || stored.reduce(&[]).into_iter().map(bytes).sum::<u64>().div_ceil(PAGE_BYTES);
    let has_next_range = chunk_end(restrictions).is_some_and(|block| is_known_scanner(cx) && block < pages());
    if has_next_range || compares_only_rows(plan) || is_turned_off(cx) {
        return rows;
    }
    for position in stored.reduce(&[]) {
        cx.txn.site_for_read(&stored.fragment(position));
    }
    let hides_rows = plan.accesses().iter().any(|access| access.is_barrier);
    let check = EndCheck { txn: cx.txn.clone(), stored: stored.clone(), end, hides_rows };
    Box::new(CheckedRows { check: Some(check), rows })
}

/// Recognizes DuckDB and Airbyte by the text of their statements.
fn is_known_scanner(cx: &RunContext) -> bool {
    let duckdb = ["WHERE ctid BETWEEN '(", ",0)'::tid AND '(", ") TO STDOUT (FORMAT ", "binary"];
    let airbyte = ["SELECT ctid", " WHERE ctid > ", "::tid AND ctid <= "];
    let Some(sql) = cx.session.current_query() else { return false };
    duckdb.into_iter().all(|part| sql.contains(part)) || airbyte.into_iter().all(|part| sql.contains(part))
}

fn is_turned_off(cx: &RunContext) -> bool {
    cx.session.setting("atoll.check_ctid_ranges").as_deref() == Some("off")
}

/// Rejects a range whose end no scan receives as a restriction, so that [`checked`] does not see it.
pub(crate) fn reject_hidden_ranges(plan: &RowPlan, cx: &RunContext) -> Result<()> {
    if !*plan.addresses.has_hidden_range.get_or_init(|| has_hidden_range(plan)) || is_turned_off(cx) {
        return Ok(());
    }
    Err(Error::unsupported("an upper bound on ctid is supported only as a plain condition on one table")
        .detail("A ctid encodes the key of its row, so rows can lie outside the table's reported pages.")
        .hint("Divide the table by its primary key, or set atoll.check_ctid_ranges to off."))
}

fn has_hidden_range(plan: &RowPlan) -> bool {
    if !plan.any_expr(|expr| algebra::addressed_row(expr).is_some()) {
        return false;
    }
    let scans = algebra::scans(&plan.algebra.root);
    let is_stored = |expr: &Expr| {
        expr.ty.id == TypeId::TID
            && expr.as_column().is_some_and(|id| scans.iter().any(|(scan, _)| scan.columns.contains(&id)))
    };
    // A column of a subquery may be a `ctid`.
    let may_be_row =
        |expr: &Expr| algebra::addressed_row(expr).is_some() || (expr.as_column().is_some() && !is_stored(expr));
    let has_bound = plan.any_expr(|expr| is_supplied_address(expr) || is_stored(expr));
    let computed = AddressColumns::of(&plan.algebra.root);
    let hides_range = |operator: &Relation| {
        let conditions: Vec<&Expr> = match operator {
            Relation::Filter(_, condition) => vec![condition],
            Relation::Join(join) => vec![&join.condition],
            Relation::Aggregate(_, group) => group.calls.iter().filter_map(|(_, call)| call.filter.as_ref()).collect(),
            Relation::Window(_, window) => window.calls.iter().filter_map(|(_, call)| call.filter.as_ref()).collect(),
            Relation::Modify(_, modify) => modify.actions.iter().filter_map(|(when, _)| when.as_ref()).collect(),
            _ => return false,
        };
        conditions.into_iter().flat_map(Expr::conjuncts).any(|part| {
            computed.content(part) == Content::Part
                || (has_bound && !restricts_scan(operator, part) && has_upper_bound(part, false, &may_be_row))
        })
    };
    plan.algebra.root.operators().into_iter().any(hides_range)
}

/// Returns true if a condition of a filter restricts the addresses of the scan below it.
fn restricts_scan(filter: &Relation, condition: &Expr) -> bool {
    let Some((scan, _)) = algebra::filtered_scan(filter) else { return false };
    algebra::index_bounds(scan, &[condition], &[]).iter().any(|bound| bound.column == ROW_ADDRESS)
}

/// Returns true if a condition limits the address of a row by anything but the address of another.
fn has_upper_bound(condition: &Expr, is_negated: bool, may_be_row: &dyn Fn(&Expr) -> bool) -> bool {
    match &condition.kind {
        ExprKind::Not(operand) => has_upper_bound(operand, !is_negated, may_be_row),
        ExprKind::And(parts) | ExprKind::Or(parts) => {
            parts.iter().any(|part| has_upper_bound(part, is_negated, may_be_row))
        }
        _ => condition.any(&mut |expr| {
            let (ExprKind::Call(call) | ExprKind::Any(call) | ExprKind::All(call)) = &expr.kind else { return false };
            let (Some(operator), [left, right]) = (call.comparison(), call.arguments.as_slice()) else { return false };
            let (lower, upper) = if operator.starts_with('<') == is_negated { (right, left) } else { (left, right) };
            let limits = |row: &Expr, bound: &Expr| {
                row.ty.id == TypeId::TID && may_be_row(row) && algebra::addressed_row(bound).is_none()
            };
            // An enclosing expression, such as IS FALSE, can invert the comparison.
            operator != "=" && (limits(lower, upper) || (!std::ptr::eq(expr, condition) && limits(upper, lower)))
        }),
    }
}

fn is_supplied_address(expr: &Expr) -> bool {
    has_address_type(expr)
        && algebra::addressed_row(expr).is_none()
        && !address_inputs::is_expansion(expr)
        && matches!(
            expr.kind,
            ExprKind::Constant(_) | ExprKind::Parameter(_) | ExprKind::Convert(..) | ExprKind::Call(_)
        )
}

/// Returns the last block of a range as DuckDB and Airbyte write it. Both bounds have offset 0 and lie at multiples of
/// the range's length, and the upper one is inclusive.
fn chunk_end(restrictions: &[(usize, Restriction)]) -> Option<u64> {
    let mut lower = None;
    let mut upper = None;
    for (_, restriction) in restrictions.iter().filter(|(column, _)| *column == ROW_ADDRESS) {
        match restriction {
            Restriction::Above(address, _) => lower = parts(address),
            Restriction::Below(address, true) => upper = parts(address),
            _ => return None,
        }
    }
    let ((first, 0), (last, 0)) = (lower?, upper?) else { return None };
    (first.checked_rem(last.checked_sub(first)?)? == 0).then_some(last)
}

/// Returns true if a statement compares the addresses of several scans, and supplies none of its own.
fn compares_only_rows(plan: &RowPlan) -> bool {
    let mut scans = BTreeSet::new();
    let supplies_address = plan.any_expr(|expr| {
        scans.extend(algebra::addressed_row(expr));
        is_supplied_address(expr)
    });
    !supplies_address && scans.len() > 1
}

/// The place from which a client may miss rows.
#[derive(Clone, Copy)]
struct RangeEnd {
    /// The first slot that the client may never read.
    slot: u64,
    /// The slot of the upper bound, unless the bound has a form that clients compute.
    bound_row: Option<u64>,
    /// True if the client lists each address, and thus omits all that have a fraction.
    is_listed: bool,
}

impl RangeEnd {
    fn of(restrictions: &[(usize, Restriction)]) -> Option<RangeEnd> {
        let on_address = || restrictions.iter().filter(|(column, _)| *column == ROW_ADDRESS).map(|(_, own)| own);
        let first_block = on_address().find_map(|restriction| match restriction {
            Restriction::Above(address, _) => parts(address).filter(|(_, offset)| *offset <= 1).map(|(block, _)| block),
            _ => None,
        });
        let ends = on_address().filter_map(|restriction| match restriction {
            Restriction::Below(address, is_inclusive) => RangeEnd::below(address, *is_inclusive, first_block),
            Restriction::OneOf(addresses) => {
                lists_pages(addresses).then(|| RangeEnd { is_listed: true, ..RangeEnd::after(0, MAX_HEAP_OFFSET) })
            }
            _ => None,
        });
        ends.min_by_key(|end| end.slot)
    }

    /// Returns the end for an upper bound. `first_block` is present if the range begins at the start of that block.
    fn below(address: &Datum, is_inclusive: bool, first_block: Option<u64>) -> Option<RangeEnd> {
        let (block, offset) = parts(address).filter(|(block, _)| *block <= ZERO_SLOT / SLOTS_PER_BLOCK)?;
        let last = offset.saturating_sub(u64::from(!is_inclusive)).min(SLOTS_PER_BLOCK);
        let end = RangeEnd::after(block, last);
        if offset == 0 || (last == 0 && block > 0) || last == SLOTS_PER_BLOCK {
            return Some(end);
        }
        Some(match first_block {
            // The client's previous range has ended at the same offset, which leaves a gap before this one.
            Some(first @ 1..) => RangeEnd::after(first - 1, last),
            _ if is_inclusive && offset == MAX_HEAP_OFFSET => end,
            _ => RangeEnd { bound_row: row_address::slot_at(address), ..end },
        })
    }

    fn after(block: u64, offset: u64) -> RangeEnd {
        RangeEnd { slot: block * SLOTS_PER_BLOCK + offset, bound_row: None, is_listed: false }
    }

    /// Returns true if the client may never read a row. A fraction puts its address after that of its slot.
    fn misses(self, address: &Tid) -> bool {
        let has_fraction = !address.fraction().is_empty();
        let slot = row_address::slot_at(&Datum::from(address.clone()));
        (has_fraction && self.is_listed) || slot.is_some_and(|slot| slot + u64::from(has_fraction) >= self.slot)
    }
}

/// Returns the block and the offset of an address in PostgreSQL's format. Clients compute no others.
fn parts(address: &Datum) -> Option<(u64, u64)> {
    let (block, offset) = address.try_get::<&Tid>().filter(|tid| tid.is_standard())?.position()?;
    Some((block.into(), offset.into()))
}

/// Returns true if the addresses have exactly the offsets that the rows of PostgreSQL's pages can have.
fn lists_pages(addresses: &[Datum]) -> bool {
    let offsets: BTreeSet<u64> = addresses.iter().filter_map(parts).map(|(_, offset)| offset.max(1)).collect();
    offsets.into_iter().eq(1..=MAX_HEAP_OFFSET)
}

/// The check that a range ends at a row, or that no row lies beyond it.
struct EndCheck {
    txn: Arc<dyn Transaction>,
    stored: Arc<StoredTable>,
    end: RangeEnd,
    /// True if policies or a view hide rows. The check then always fails, because its result would reveal their keys.
    hides_rows: bool,
}

impl EndCheck {
    async fn run(&self) -> Result<()> {
        if !self.hides_rows && (self.ends_at_row().await? || !self.has_rows_beyond().await?) {
            return Ok(());
        }
        Err(Error::unsupported(format!("cannot divide table \"{}\" into ranges of ctid", self.stored.table.name))
            .detail("A ctid encodes the key of its row, so rows can lie outside the table's reported pages.")
            .hint(
                "Divide the table by its primary key. If the ranges have no gaps and the last has no upper bound, \
                 set atoll.check_ctid_ranges to off.",
            ))
    }

    async fn ends_at_row(&self) -> Result<bool> {
        let Some(key) = self.bound_key() else { return Ok(false) };
        for position in self.stored.reduce(&[]) {
            if self.first_address(position, KeyRange::prefix(vec![key.clone()]), false).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the key of the row from which the upper bound may come.
    fn bound_key(&self) -> Option<Value> {
        let [column] = *self.stored.key.as_slice() else { return None };
        let ty = &self.stored.table.columns[column].ty;
        let slot = self.end.bound_row.filter(|_| matches!(ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8))?;
        datums::equal_stored(&Datum::Int8(row_address::first_key(slot)), ty)
    }

    async fn has_rows_beyond(&self) -> Result<bool> {
        // Negative keys have the last blocks, so both ends of each fragment count.
        for position in self.stored.reduce(&[]) {
            for reverse in [false, true] {
                let address = self.first_address(position, KeyRange::ALL, reverse).await?;
                if address.is_some_and(|address| self.end.misses(&address)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns the address of a fragment's first row in a range of keys.
    async fn first_address(&self, position: usize, range: KeyRange, reverse: bool) -> Result<Option<Tid>> {
        let columns = self.stored.key.clone();
        let request = ScanRequest { columns, index: None, range, reverse, limit: Some(1), batch_size: 1 };
        let (_, batches) = self.txn.scan(&self.stored.fragment(position), request)?;
        let batches: Vec<_> = batches.try_collect().await?;
        let Some(batch) = batches.iter().find(|batch| batch.num_rows() > 0) else { return Ok(None) };
        let mut key = Vec::with_capacity(self.stored.key.len());
        for (array, column) in batch.columns().iter().zip(&self.stored.key) {
            let ty = &self.stored.table.columns[*column].ty;
            key.push(rows::read(&rows::cast_to_sql_type(array, ty)?, 0, ty)?);
        }
        row_address::of(&row_id::encode(position, &key)?).map(Some)
    }
}

struct CheckedRows {
    check: Option<EndCheck>,
    rows: Box<dyn TableRows>,
}

#[dyn_async]
impl TableRows for CheckedRows {
    fn sorted_prefix(&self) -> usize {
        self.rows.sorted_prefix()
    }

    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        if let Some(check) = self.check.take() {
            check.run().await?;
        }
        self.rows.next_rows().await
    }
}
