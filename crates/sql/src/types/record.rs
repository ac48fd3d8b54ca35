//! Row values.
//!
//! Invariant: a record has one value for each field of its row type. Every chain of nested values passes through
//! records, so growing the stack here protects `Drop`, `PartialEq` and `Debug` of all values.

use super::{Datum, RowType};
use crate::catalog::TypeId;
use crate::stack;
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::fmt;
use std::sync::Arc;

/// The maximum number of records that may be nested in each other.
const MAX_DEPTH: usize = 1000;

/// A row value.
#[derive(Clone)]
pub struct Record(Arc<Contents>);

struct Contents {
    row_type: Arc<RowType>,
    values: Vec<Datum>,
    /// The sum of the values' sizes.
    size: usize,
    /// The number of nested records, including this one.
    depth: usize,
}

impl Record {
    /// Creates a record. If the values come from a query, call [`Record::check_limits`] afterwards.
    pub fn new(row_type: Arc<RowType>, values: Vec<Datum>) -> Record {
        let size = Datum::total_size(&values);
        let depth = max_depth(&values) + 1;
        Record(Arc::new(Contents { row_type, values, size, depth }))
    }

    /// Returns the names and types of the fields.
    pub fn row_type(&self) -> &Arc<RowType> {
        &self.0.row_type
    }

    /// Returns the values of the fields.
    pub fn values(&self) -> &[Datum] {
        &self.0.values
    }

    /// Checks the record's depth and size, in constant time. A recursive query can add a level and double the size in
    /// each iteration.
    ///
    /// # Errors
    /// 54001 if the record is nested too deeply, and 54000 if it is too large.
    pub fn check_limits(&self) -> Result<()> {
        if self.0.depth > MAX_DEPTH {
            return Err(Error::new(ErrorKind::StatementTooComplex, "stack depth limit exceeded")
                .detail(format!("Row values may be nested at most {MAX_DEPTH} levels deep.")));
        }
        check_value_size(self.size())
    }

    /// Returns the sum of the values' [sizes](Datum::size).
    pub(super) fn size(&self) -> usize {
        self.0.size
    }
}

/// Returns the depth of the deepest record among `values` and their elements.
fn max_depth(values: &[Datum]) -> usize {
    let depth = |value: &Datum| match value {
        Datum::Record(record) => record.0.depth,
        Datum::Array(array) if array.element_type() == TypeId::RECORD => max_depth(array.elements()),
        _ => 0,
    };
    values.iter().map(depth).max().unwrap_or(0)
}

impl Drop for Contents {
    fn drop(&mut self) {
        if self.depth > 1 {
            stack::grow(|| self.values.clear());
        }
    }
}

impl PartialEq for Record {
    fn eq(&self, other: &Record) -> bool {
        self.row_type() == other.row_type() && stack::grow(|| self.values() == other.values())
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        stack::grow(|| f.debug_tuple("Record").field(&self.values()).finish())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Field, Settings};

    /// Wraps NULL `depth` times in a record that has `width` copies of it.
    fn nested(depth: usize, width: usize) -> Datum {
        let field = Field { name: "f".into(), ty: TypeId::RECORD.into() };
        let row_type = Arc::new(RowType::new(vec![field; width]));
        (0..depth).fold(Datum::Null, |inner, _| Record::new(row_type.clone(), vec![inner; width]).into())
    }

    #[test]
    fn deep_records_are_rejected_without_a_stack_overflow() {
        let deep = nested(50_000, 1);
        assert!(deep == deep.clone());
        assert_eq!(deep.compare(&deep).map_err(|error| error.kind()), Err(ErrorKind::StatementTooComplex));
        let text = deep.try_to_text(&Settings::default());
        assert_eq!(text.map_err(|error| error.kind()), Err(ErrorKind::StatementTooComplex));
    }

    #[test]
    fn shared_values_count_towards_the_size_limit() {
        let wide = nested(200, 2);
        assert_eq!(wide.append_key(&mut Vec::new()).map_err(|error| error.kind()), Err(ErrorKind::ProgramLimit));
    }
}
