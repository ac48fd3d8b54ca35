//! Remembers the results of a correlated subquery that runs often, by the values that it reads from enclosing queries.
//!
//! Invariant: those values determine the result, and values with equal keys are identical.

use super::buffer::Usage;
use super::key_table::KeyTable;
use super::machine::Machine;
use crate::algebra::{ColumnId, ExprKind, Relation, Subquery};
use crate::types::Datum;
use std::collections::BTreeSet;

/// The number of runs after which results are remembered.
const MIN_RUNS: usize = 2048;
/// The size at which a memo stops growing. It is then given up unless it has had as many hits as entries.
const MAX_BYTES: usize = 2 << 20;

pub(super) enum Memo {
    Counting(usize),
    Active(Box<Results>),
    Off,
}

pub(super) struct Results {
    columns: Vec<ColumnId>,
    keys: KeyTable,
    values: Vec<Datum>,
    hits: usize,
    usage: Usage,
}

/// Counts a run of the subquery at `address`. Returns the key of that run, if its result can be remembered.
pub(super) fn key(m: &mut Machine<'_>, subquery: &Subquery, address: usize) -> Option<Vec<u8>> {
    if let Memo::Counting(runs) = m.memos.entry(address).or_insert(Memo::Counting(0)) {
        *runs += 1;
        (*runs >= MIN_RUNS).then_some(())?;
        let keys = KeyTable::default();
        let usage = m.usage();
        let results = inputs(subquery).map(|columns| Results { columns, keys, values: Vec::new(), hits: 0, usage });
        m.memos.insert(address, results.map(Box::new).map_or(Memo::Off, Memo::Active));
    }
    let Memo::Active(results) = m.memos.get(&address)? else { return None };
    results.columns.iter().all(|column| has_exact_key(m.get(*column))).then_some(())?;
    m.key(&results.columns).ok()
}

impl Memo {
    pub fn find(&mut self, key: &[u8]) -> Option<Datum> {
        let Memo::Active(results) = self else { return None };
        let number = results.keys.find(key)?;
        results.hits += 1;
        Some(results.values[number].clone())
    }

    pub fn insert(&mut self, key: &[u8], value: &Datum) {
        let Memo::Active(results) = self else { return };
        if results.usage.bytes() + key.len() + value.memory_size() > MAX_BYTES {
            if results.hits < results.values.len() {
                *self = Memo::Off;
            }
        } else if results.usage.add(key, std::slice::from_ref(value)).is_err() {
            *self = Memo::Off;
        } else if let (_, true) = results.keys.insert(key) {
            results.values.push(value.clone());
        }
    }
}

/// Returns false if a different value may have the same key, as 1.0 and 1.00 do.
fn has_exact_key(value: &Datum) -> bool {
    use Datum::{Bool, Date, Int2, Int4, Int8, Null, Text, Timestamp, TimestampTz, Uuid};
    matches!(value, Null | Bool(_) | Int2(_) | Int4(_) | Int8(_) | Text(_) | Uuid(_))
        || matches!(value, Date(_) | Timestamp(_) | TimestampTz(_))
}

/// Returns the columns of enclosing queries that a subquery reads, unless its result depends on anything else.
fn inputs(subquery: &Subquery) -> Option<Vec<ColumnId>> {
    (subquery.value.as_column().is_some() || subquery.value.as_constant().is_some()).then_some(())?;
    let mut exprs = vec![&subquery.value];
    let mut defined = BTreeSet::<ColumnId>::new();
    for operator in subquery.relation.operators() {
        match operator {
            Relation::Scan(scan) if scan.sample.is_some() => return None,
            Relation::CommonTableScan { correlated: true, .. } | Relation::Lock(..) | Relation::Modify(..) => {
                return None;
            }
            Relation::Aggregate(_, own) if own.calls.iter().any(|(_, call)| call.call.routine.is_some()) => {
                return None;
            }
            Relation::Window(_, own) if own.calls.iter().any(|(_, call)| call.call.routine.is_some()) => return None,
            _ => operator.for_each_expr(&mut |expr| exprs.push(expr)),
        }
        defined.extend(operator.columns());
    }
    let mut read = BTreeSet::<ColumnId>::new();
    for expr in exprs {
        let varies = expr.any(&mut |part| match &part.kind {
            // A function of the session can read a setting that the statement changes.
            ExprKind::Call(call) => call.code.is_none(),
            kind => matches!(kind, ExprKind::Operand),
        });
        (!varies && !expr.is_volatile()).then_some(())?;
        expr.for_each_column(&mut |column| _ = read.insert(column));
    }
    read.retain(|column| !defined.contains(column));
    read.extend(&subquery.outer_columns);
    Some(read.into_iter().collect())
}
