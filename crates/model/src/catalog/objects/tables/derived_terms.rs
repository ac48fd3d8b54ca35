//! Lets a row that predates an inverted index have entries without storing its terms, so that the build writes no row.
//!
//! Such a row has a [marker] in place of its [terms](crate::HiddenValue::Terms), and an embedded site derives them from
//! the indexed columns whenever it needs them. The marker is the missing value of the hidden column, and stays until a
//! statement changes one of those columns.
//!
//! Invariants:
//! - The marker is valid in any row, because it stands for the terms that a writer would store. Copies of rows
//!   therefore need not know about it.
//! - Every release derives the same terms, or it would leave entries behind. Trigrams and `citext` therefore use
//!   [fixed tables](crate::unicode), and no term depends on a collation. Test: `stored_terms_do_not_change`.

use crate::{HiddenValue, Index, IndexKey, Result, Table, Value};

/// No [packed](crate::packed) list consists of this byte.
const MARKER: [u8; 1] = [0x80];

/// Computes the packed terms of a row, for an index that has [`inputs`].
pub type DeriveTerms = fn(&Table, &Index, &[Value]) -> Result<Value>;

/// Returns the value that stands for the terms of a row.
pub fn marker() -> Value {
    Value::Bytea(MARKER.to_vec())
}

/// Returns true for the [marker].
pub fn is_marker(value: &Value) -> bool {
    matches!(value, Value::Bytea(bytes) if *bytes == MARKER)
}

/// Returns the position of each key of an inverted index, if its terms can be derived. That takes columns of built-in
/// types, because sites have no catalog, and no predicate.
pub fn inputs(table: &Table, index: &Index) -> Option<Vec<usize>> {
    index.hidden_column(HiddenValue::Terms).filter(|_| !index.is_btree())?;
    let definition = index.definition.as_deref().filter(|definition| definition.predicate.is_none())?;
    let input = |key: &IndexKey| {
        let position = table.position(*key.column()?)?;
        let declared = table.columns[position].declared.map(|declared| declared.ty);
        let needs_catalog = declared.is_some_and(|ty| ty.object().is_some() || ty.holds_object_ids());
        (!needs_catalog).then_some(position)
    };
    definition.keys.iter().map(input).collect()
}

/// Returns true if the rows that predate an index have the [marker].
pub fn marks_earlier_rows(table: &Table, index: &Index) -> bool {
    let position = index.hidden_column(HiddenValue::Terms).and_then(|id| table.position(id));
    position.is_some_and(|position| is_marker(&table.columns[position].missing))
}
