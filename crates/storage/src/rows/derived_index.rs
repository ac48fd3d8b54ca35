//! What a codec keeps of the indexes whose hidden values it [derives](super::derived).

use atoll_model::derived_values::Derivation;
use atoll_model::{Error, Result, Value};
use std::sync::Arc;

/// An index whose hidden columns can have markers.
#[derive(Clone)]
pub(super) struct DerivedIndex {
    /// The positions of the hidden columns.
    pub(super) hidden: Vec<usize>,
    /// True if the markers are the missing values of those columns.
    pub(super) marks_earlier_rows: bool,
    /// An error matters only to a row with a marker. A definition can be inconsistent between the steps of a statement.
    pub(super) derivation: Result<Arc<dyn Derivation>>,
}

/// A column of a B-tree whose value must be derived for the rows that predate it.
pub(super) struct DerivedColumn {
    pub(super) position: usize,
    /// Its place among the hidden columns of the index.
    pub(super) nth: usize,
    pub(super) index: DerivedIndex,
}

impl DerivedIndex {
    pub(super) fn inputs(&self) -> &[usize] {
        self.derivation.as_deref().map_or(&[], Derivation::inputs)
    }

    pub(super) fn derivation(&self) -> Result<&Arc<dyn Derivation>> {
        let unbound =
            |error: &Error| Error::internal(format!("cannot derive the values of an index: {}", error.message()));
        self.derivation.as_ref().map_err(unbound)
    }

    /// Returns the `nth` hidden value. `read` returns the value of the row at a position.
    pub(super) fn value(&self, nth: usize, read: impl FnMut(&usize) -> Result<Value>) -> Result<Value> {
        let inputs = self.inputs().iter().map(read).collect::<Result<_>>()?;
        self.derivation()?.derive_or_null(inputs, nth)
    }
}
