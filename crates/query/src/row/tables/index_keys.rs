//! The stored form of a computed index key, and the columns from which it is computed.

use atoll_model::{Result, Value};
use atoll_sql::algebra::{ComputedIndex, Expr};
use atoll_sql::types::Datum;
use std::collections::BTreeSet;

/// Returns the content of `HiddenValue::SortKey`.
pub(crate) fn sort_key(value: &Datum) -> Result<Value> {
    let mut bytes = Vec::new();
    value.append_key(&mut bytes).map(|()| Value::Bytea(bytes))
}

/// Returns the indexes of the columns that an index is computed from.
pub(crate) fn read_columns(index: &ComputedIndex) -> BTreeSet<usize> {
    columns_of(index.keys.iter().map(|key| &key.expr).chain(&index.predicate))
}

pub(crate) fn columns_of<'e>(exprs: impl IntoIterator<Item = &'e Expr>) -> BTreeSet<usize> {
    let mut read = BTreeSet::new();
    exprs.into_iter().for_each(|expr| expr.for_each_column(&mut |column| read.extend([column.index()])));
    read
}
