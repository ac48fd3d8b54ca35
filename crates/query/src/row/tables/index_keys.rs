//! The stored form of a computed index key, and the columns from which it is computed.

use atoll_model::{HiddenValue, Index, Result, Value, packed};
use atoll_sql::algebra::{ComputedIndex, Expr};
use atoll_sql::functions::index_terms;
use atoll_sql::types::{Datum, interval_bounds};
use std::collections::BTreeSet;

/// Returns the content of `HiddenValue::SortKey`.
pub(crate) fn sort_key(value: &Datum) -> Result<Value> {
    let mut bytes = Vec::new();
    value.append_key(&mut bytes).map(|()| Value::Bytea(bytes))
}

/// Returns the content of a hidden column for a row that is in the index, and has these keys.
pub(crate) fn hidden_value(
    index: &Index,
    bound: &ComputedIndex,
    content: HiddenValue,
    keys: &[Datum],
) -> Result<Value> {
    let definition = index.declared();
    Ok(match content {
        HiddenValue::Member => Value::Bool(true),
        HiddenValue::SortKey(nth) if definition.nulls_not_distinct || !keys[nth].is_null() => sort_key(&keys[nth])?,
        HiddenValue::SortKey(_) | HiddenValue::Guard | HiddenValue::Pending => Value::Null,
        HiddenValue::Vector if keys[0].is_null() => Value::Null,
        HiddenValue::Vector => {
            let mut bytes = Vec::new();
            keys[0].encode(&mut bytes);
            Value::Bytea(bytes)
        }
        HiddenValue::Terms => index_terms::pack(&bound.term_kinds(), keys)?,
        HiddenValue::Intervals(nth) => {
            Some(interval_bounds(&keys[nth])?).filter(|bounds| !bounds.is_empty()).map_or(Value::Null, packed::pack)
        }
        HiddenValue::End(nth) => interval_bounds(&keys[nth])?.pop().map_or(Value::Null, Value::Bytea),
    })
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
