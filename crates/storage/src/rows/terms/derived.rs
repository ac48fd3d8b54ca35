//! Gets the terms of a row, which it either stores or [leaves to be derived](atoll_model::derived_values).

use crate::rows::codec::IndexCodec;
use atoll_model::derived_values::is_marker;
use atoll_model::{ColumnMask, Error, Result, Value};
use std::borrow::Cow;

impl IndexCodec {
    /// Returns the positions that [`IndexCodec::terms_of`] may need.
    pub(in crate::rows) fn term_positions(&self) -> impl Iterator<Item = usize> {
        self.terms.iter().flat_map(|terms| std::iter::once(terms).chain(self.inputs())).copied()
    }

    /// Returns the columns to read if a row has an unread value that its terms depend on.
    pub(in crate::rows) fn unread_terms(&self, row: &[Value]) -> Option<ColumnMask> {
        let terms = self.terms?;
        if is_marker(&row[terms]) {
            self.inputs().iter().any(|at| row[*at].is_unread()).then(|| ColumnMask::of(self.term_positions()))
        } else {
            row[terms].is_unread().then(|| ColumnMask::of([terms]))
        }
    }

    /// Returns true if two versions of a row can have different terms.
    pub(in crate::rows) fn terms_differ(&self, old: &[Value], new: &[Value]) -> bool {
        self.terms.is_some_and(|terms| {
            old[terms] != new[terms]
                || (is_marker(&old[terms]) && self.inputs().iter().any(|at| !old[*at].is_same_as(&new[*at])))
        })
    }

    /// Returns the packed terms of a row, or NULL if it has none in this index.
    pub(in crate::rows) fn terms_of<'r>(&self, row: &'r [Value]) -> Result<Cow<'r, Value>> {
        let read = |position: &usize| match &row[*position] {
            Value::Unread(unread) => Err(unread.error()),
            value => Ok(value),
        };
        let Some(terms) = self.terms else { return Ok(Cow::Owned(Value::Null)) };
        let stored = read(&terms)?;
        if !is_marker(stored) {
            return Ok(Cow::Borrowed(stored));
        }
        let Some(derived) = &self.derived else {
            return Err(Error::internal(format!("cannot derive the terms of index \"{}\"", self.name)));
        };
        derived.value(0, |position| read(position).cloned()).map(Cow::Owned)
    }
}
