//! Estimates the size of an INSERT whose number of rows is known before it runs.
//!
//! Invariant: a statement that filters, joins, groups or limits its rows has no estimate.

use super::plan::RowPlan;
use crate::datums;
use crate::schema::Source;
use atoll_ports::cluster::Cluster;
use atoll_sql::algebra::{Action, Expr, ExprKind, Relation};
use atoll_sql::types::Datum;

/// The size of a stored row without long values.
const MIN_ROW_BYTES: u64 = 16;

/// Returns a low estimate of the bytes that an INSERT stores, if it reads a whole table or a series of constant length.
pub fn load_bytes(plan: &RowPlan, cluster: &dyn Cluster) -> Option<u64> {
    let mut relation: &Relation = &plan.algebra.root;
    let mut computed: Vec<&Expr> = Vec::new();
    let (rows, copied_bytes) = loop {
        relation = match relation {
            Relation::Modify(input, modify) => {
                let [(None, Action::Insert(values, None))] = modify.actions.as_slice() else { return None };
                computed = values.iter().collect();
                input
            }
            Relation::Map(input, columns) => {
                computed.extend(columns.iter().map(|(_, expr)| expr));
                input
            }
            Relation::Project(input, _) | Relation::Sort(input, _) => input,
            Relation::Functions { calls, .. } => break (series_length(&calls.first()?.expr)?, 0),
            Relation::Scan(scan) if scan.sample.is_none() => {
                let Ok(Source::Table(table)) = plan.source(&scan.table) else { return None };
                let sizes = table.fragments.iter().map(|fragment| cluster.sites().statistics(table, fragment.id));
                let (rows, bytes) = sizes.fold((0_u64, 0_u64), |sum, size| (sum.0 + size.rows, sum.1 + size.bytes));
                break (rows, if scan.read.len() < datums::visible_positions(table).len() { 0 } else { bytes });
            }
            _ => return None,
        };
    };
    let row_bytes = computed.into_iter().filter_map(text_length).fold(MIN_ROW_BYTES, u64::saturating_add);
    Some(rows.saturating_mul(row_bytes).max(copied_bytes))
}

fn series_length(expr: &Expr) -> Option<u64> {
    match &expr.kind {
        ExprKind::Call(call) if call.function.name == "generate_series" => {
            let distance = integer(call.arguments.get(1)?)?.checked_sub(integer(call.arguments.first()?)?)?;
            let step = call.arguments.get(2).map_or(Some(1), integer)?;
            Some(u64::try_from(distance.checked_div(step)?).ok()? + 1)
        }
        _ => None,
    }
}

fn text_length(expr: &Expr) -> Option<u64> {
    match &expr.kind {
        ExprKind::Constant(Datum::Text(text) | Datum::Bpchar(text)) => Some(text.len() as u64),
        ExprKind::Call(call) if call.function.name == "md5" => Some(32),
        ExprKind::Call(call) if call.function.name == "repeat" => {
            text_length(call.arguments.first()?)?.checked_mul(u64::try_from(integer(call.arguments.get(1)?)?).ok()?)
        }
        _ => None,
    }
}

fn integer(expr: &Expr) -> Option<i64> {
    match &expr.kind {
        ExprKind::Constant(value @ (Datum::Int4(_) | Datum::Int8(_))) => value.try_get::<i64>(),
        _ => None,
    }
}
