//! Lets a row that predates an index have entries without storing its hidden values, so that the build writes no row.
//!
//! The missing value of each such column is a [marker], and an embedded site *derives* the real value from the visible
//! columns. It does that for the columns of a B-tree whenever it reads them, so the next update stores them. Only sites
//! need terms, so their marker stays in the row until a statement changes one of their inputs.
//!
//! Invariants:
//! - No site returns or stores a marker in a column of a B-tree. A row from a backup or from the change log can have
//!   one, so a node replaces it before it writes that row.
//! - The marker of terms is valid in any row, because it stands for the terms that a writer would store. Copies of rows
//!   therefore need not know about it.
//! - Every release derives the same values, or it would leave entries behind. Trigrams, `citext` and `lower` therefore
//!   use [fixed tables](crate::unicode) in every locale, and no value depends on the sort keys of ICU.
//!   Tests: `stored_terms_do_not_change`, `case_mappings_do_not_change`.

use crate::{Column, Error, ErrorKind, HiddenValue, Index, Result, Table, Value};
use std::sync::Arc;

/// No sort key and no [packed](crate::packed) list consists of this byte.
const MARKER: [u8; 1] = [0x80];

/// The expressions of an index, bound without a catalog.
pub trait Derivation: Send + Sync {
    /// Returns the positions of the columns that the expressions read.
    fn inputs(&self) -> &[usize];

    /// Computes the [hidden values](Index::hidden) of the index from the values of the inputs.
    ///
    /// # Errors
    /// Those of the expressions.
    fn derive(&self, inputs: Vec<Value>) -> Result<Vec<Value>>;
}

impl dyn Derivation {
    /// Computes the `nth` hidden value. It is NULL if an expression fails for the row. Only the build reports that, so
    /// the row can still be corrected or deleted while the index is invalid.
    ///
    /// # Errors
    /// Those that do not depend on the row alone.
    pub fn derive_or_null(&self, inputs: Vec<Value>, nth: usize) -> Result<Value> {
        match self.derive(inputs) {
            Ok(mut values) => Ok(values.swap_remove(nth)),
            Err(error) if matches!(error.kind(), ErrorKind::Internal | ErrorKind::OutOfMemory) => Err(error),
            Err(_) => Ok(Value::Null),
        }
    }
}

/// Binds the expressions of an index. It fails if they need the catalog.
pub type BindDerivation = fn(&Table, &Index) -> Result<Arc<dyn Derivation>>;

/// The [`BindDerivation`] of a process without SQL.
///
/// # Errors
/// Always 0A000.
pub fn unavailable(_: &Table, _: &Index) -> Result<Arc<dyn Derivation>> {
    Err(Error::unsupported("evaluating expressions is not supported in this process"))
}

/// Returns true if a column has a built-in type. Sites have no catalog, and a restore changes object IDs.
pub fn can_be_input(column: &Column) -> bool {
    column.declared.is_none_or(|declared| declared.ty.object().is_none() && !declared.ty.holds_object_ids())
}

/// Returns the value that stands for `content`, if that can be derived.
pub fn marker(content: HiddenValue) -> Option<Value> {
    match content {
        // The flag itself is true or NULL.
        HiddenValue::Member => Some(Value::Bool(false)),
        HiddenValue::SortKey(_) | HiddenValue::Terms => Some(Value::Bytea(MARKER.to_vec())),
        _ => None,
    }
}

/// Returns true if the value of an index's hidden column is a [marker].
pub fn is_marker(value: &Value) -> bool {
    matches!(value, Value::Bool(false)) || matches!(value, Value::Bytea(bytes) if *bytes == MARKER)
}

/// Returns true if [markers](marker) can stand for all hidden values of an index, provided that sites can bind it.
pub fn can_mark_rows(table: &Table, index: &Index) -> bool {
    // The rows of other partitions get the markers too. They must derive NULL, because they get no entries.
    let has_guards = table.partition_member(&index.name).is_some_and(|member| member.guards > 0);
    !index.hidden.is_empty()
        && index.hidden.iter().all(|(_, content)| marker(*content).is_some())
        && !table.is_shadow_index(index.id)
        && (!has_guards || table.guarded_fragments(index).is_some())
}

/// Returns true if the rows that predate an index have [markers](marker).
pub fn marks_earlier_rows(table: &Table, index: &Index) -> bool {
    let first = index.hidden.first().and_then(|(id, _)| table.position(*id));
    first.is_some_and(|position| is_marker(&table.columns[position].missing))
}

/// Returns true if `new` has a B-tree whose values sites must derive, in columns that `old` lacks. External databases
/// cannot do that.
pub fn adds_derived_columns(old: &Table, new: &Table) -> bool {
    let is_added = |index: &Index| index.hidden.iter().any(|(id, _)| old.position(*id).is_none());
    new.indexes.iter().any(|index| index.is_btree() && marks_earlier_rows(new, index) && is_added(index))
}
