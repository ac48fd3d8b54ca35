//! Gets the terms of a row, which it either stores or [leaves to be derived](atoll_model::derived_terms).

use crate::rows::codec::{IndexCodec, TableCodec};
use atoll_model::derived_terms::{DeriveTerms, is_marker};
use atoll_model::{ColumnMask, Error, IndexId, Result, Value};
use std::borrow::Cow;

impl IndexCodec {
    /// Returns the positions that [`TableCodec::terms_of`] may need.
    pub(in crate::rows) fn term_positions(&self) -> impl Iterator<Item = usize> {
        self.terms.iter().chain(&self.term_inputs).copied()
    }

    /// Returns the columns to read if a row has an unread value that its terms depend on.
    pub(in crate::rows) fn unread_terms(&self, row: &[Value]) -> Option<ColumnMask> {
        let terms = self.terms?;
        if is_marker(&row[terms]) {
            self.term_inputs.iter().any(|at| row[*at].is_unread()).then(|| ColumnMask::of(self.term_positions()))
        } else {
            row[terms].is_unread().then(|| ColumnMask::of([terms]))
        }
    }

    /// Returns true if two versions of a row can have different terms.
    pub(in crate::rows) fn terms_differ(&self, old: &[Value], new: &[Value]) -> bool {
        self.terms.is_some_and(|terms| {
            old[terms] != new[terms]
                || (is_marker(&old[terms]) && self.term_inputs.iter().any(|at| !old[*at].is_same_as(&new[*at])))
        })
    }
}

impl TableCodec {
    /// Sets the function that derives terms. Without one, the codec fails for a row that does not store its terms.
    #[must_use]
    pub fn deriving_terms(self, derive_terms: Option<DeriveTerms>) -> Self {
        TableCodec { derive_terms, ..self }
    }

    /// Returns the packed terms of a row, or NULL if it has none in this index.
    pub(in crate::rows) fn terms_of<'r>(&self, index: &IndexCodec, row: &'r [Value]) -> Result<Cow<'r, Value>> {
        let Some(stored) = index.terms.map(|position| &row[position]) else { return Ok(Cow::Owned(Value::Null)) };
        if let Value::Unread(unread) = stored {
            return Err(unread.error());
        }
        if !is_marker(stored) {
            return Ok(Cow::Borrowed(stored));
        }
        for position in &index.term_inputs {
            if let Value::Unread(unread) = &row[*position] {
                return Err(unread.error());
            }
        }
        let Some((derive, definition)) = self.derive_terms.zip(self.table.index(IndexId(index.id))) else {
            return Err(Error::internal(format!("cannot derive the terms of index \"{}\"", index.name)));
        };
        derive(&self.table, definition, row).map(Cow::Owned)
    }
}
