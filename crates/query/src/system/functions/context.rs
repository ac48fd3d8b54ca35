//! The arguments and the context of a call of a system function.

use crate::access::{Identity, SessionAccess};
use crate::system::Relations;
use atoll_model::{Catalog, Result};
use atoll_sql::catalog::{Function, TypeId};
use atoll_sql::types::{Array, Datum, Field, FromDatum, Record, RowType, Settings};
use std::sync::Arc;

/// What the functions can access.
#[derive(Clone, Copy)]
pub struct CallContext<'a> {
    /// The statement's catalog.
    pub catalog: &'a Arc<Catalog>,
    /// The session's user and role.
    pub identity: &'a Identity,
    /// The settings with which values are printed.
    pub settings: &'a Settings,
    /// The session.
    pub session: &'a dyn SessionAccess,
    /// The system tables.
    pub relations: &'a dyn Relations,
}

/// A function with its arguments.
pub(super) struct Call<'a> {
    pub(super) function: &'a Function,
    pub(super) arguments: &'a [Datum],
}

impl<'a> Call<'a> {
    /// Returns an argument as a Rust type. An argument beyond the last one is NULL.
    pub(super) fn argument<T: FromDatum<'a>>(&self, index: usize) -> Result<T> {
        static NULL: Datum = Datum::Null;
        self.arguments.get(index).unwrap_or(&NULL).get()
    }

    /// Returns true if an optional argument is present and true.
    pub(super) fn flag(&self, index: usize) -> bool {
        self.arguments.get(index) == Some(&Datum::Bool(true))
    }

    /// Returns the type of the rows of a function with several output parameters.
    pub(super) fn row_type(&self) -> Arc<RowType> {
        let fields = self.function.outputs.iter().map(|&(name, ty)| Field { name: name.into(), ty: ty.into() });
        Arc::new(RowType::new(fields.collect()))
    }

    /// Returns the result of a set-returning function with several output parameters.
    pub(super) fn records(&self, rows: Vec<Vec<Datum>>) -> Datum {
        let row_type = self.row_type();
        let records = rows.into_iter().map(|row| Datum::Record(Record::new(row_type.clone(), row)));
        Array::from_elements(TypeId::RECORD, records.collect()).into()
    }
}

/// The code of a function that never waits.
pub(super) type Code = fn(&CallContext<'_>, &Call<'_>) -> Result<Datum>;
