//! System tables, each declared by its columns and a function that generates its rows.
//!
//! Most generators return stored values: an OID as a `bigint`, a vector as an array, and a `"char"` or `regproc` as its
//! text.
//!
//! Invariant: [`SystemTable::rows`] returns values of the declared types.

use crate::access::SessionAccess;
use crate::datums;
use crate::system::functions::regproc;
use atoll_model::{Catalog, ColumnId, Error, Result, Row, SYSTEM_SCHEMA, SqlType, Table, Value, View};
use atoll_ports::cluster::Cluster;
use atoll_sql::algebra;
use atoll_sql::catalog::{TypeId, type_named};
use atoll_sql::types::{Array, Datum};
use futures::future::BoxFuture;
use std::sync::Arc;

/// The facts about relations that only the binder can determine.
pub trait Relations: Sync {
    /// Returns the columns of a view, or none if its query no longer binds.
    fn view_columns(&self, view: &View) -> Vec<algebra::Column>;
    /// Returns the columns that a table's CHECK constraint reads, in order of appearance.
    fn check_columns(&self, table: &Table, constraint: &str) -> Option<Vec<ColumnId>>;
}

/// The inputs from which a system table's rows are generated.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The statement's catalog.
    pub catalog: &'a Arc<Catalog>,
    /// The cluster, for its statistics and state.
    pub cluster: &'a Arc<dyn Cluster>,
    /// The current session.
    pub session: &'a dyn SessionAccess,
    /// The bound definitions of `catalog`.
    pub relations: &'a dyn Relations,
    /// The current role.
    pub user: &'a str,
    /// The indexes of the columns that the statement reads. The other columns have arbitrary values.
    pub read: &'a [usize],
}

impl<'a> Context<'a> {
    /// Returns the stored tables of the schema `public`.
    pub(super) fn user_tables(&self) -> impl Iterator<Item = &'a Table> + use<'a> {
        self.catalog.tables.values().map(Arc::as_ref).filter(|table| !table.name.starts_with(SYSTEM_SCHEMA))
    }
}

/// The function that generates a system table's rows.
#[derive(Clone, Copy)]
enum RowGenerator {
    /// Uses only local state.
    Local(fn(&Context<'_>) -> Vec<Row>),
    /// Uses only local state, and returns values that already have the declared types.
    Typed(fn(&Context<'_>) -> Vec<Vec<Datum>>),
    /// Queries sites or other nodes.
    Remote(fn(Context<'_>) -> BoxFuture<'_, Vec<Row>>),
}

/// A system table without its schema and OID.
#[derive(Clone, Copy)]
pub(super) struct Declaration {
    pub(super) name: &'static str,
    columns: &'static str,
    rows: RowGenerator,
}

/// Declares a table. Each column is written as `name:type` or `name:type[]`, with the type's name in `pg_type`.
pub(super) fn table(name: &'static str, columns: &'static str, rows: fn(&Context<'_>) -> Vec<Row>) -> Declaration {
    Declaration { name, columns, rows: RowGenerator::Local(rows) }
}

/// Like [`table`], for rows that are fetched from sites or other nodes.
pub(super) fn async_table(
    name: &'static str,
    columns: &'static str,
    rows: fn(Context<'_>) -> BoxFuture<'_, Vec<Row>>,
) -> Declaration {
    Declaration { name, columns, rows: RowGenerator::Remote(rows) }
}

/// Like [`table`], for rows that need no conversion.
pub(super) fn datum_table(
    name: &'static str,
    columns: &'static str,
    rows: fn(&Context<'_>) -> Vec<Vec<Datum>>,
) -> Declaration {
    Declaration { name, columns, rows: RowGenerator::Typed(rows) }
}

/// Declares a table that is always empty, because no such objects exist.
pub(super) fn empty(name: &'static str, columns: &'static str) -> Declaration {
    table(name, columns, |_| vec![])
}

/// A table whose rows are generated when a statement reads it.
pub struct SystemTable {
    definition: Arc<algebra::Table>,
    rows: RowGenerator,
}

impl SystemTable {
    pub(super) fn new(oid: u32, schema: &str, Declaration { name, columns, rows }: Declaration) -> Self {
        let columns = columns.split_whitespace().map(parse_column).collect::<Option<Vec<_>>>();
        let columns = columns.expect("every declared column has a built-in type");
        let (unique_keys, indexes, checks) = Default::default();
        let (schema, name) = (schema.into(), name.into());
        let definition = algebra::Table { oid, schema, name, columns, unique_keys, indexes, checks, view: None };
        SystemTable { definition: Arc::new(definition), rows }
    }

    /// Returns the table as the binder sees it.
    pub fn definition(&self) -> &Arc<algebra::Table> {
        &self.definition
    }

    /// Generates the rows, each with a value for every column.
    ///
    /// # Errors
    /// Those of converting a value to its column's type.
    pub async fn rows(&self, cx: &Context<'_>) -> Result<Vec<Vec<Datum>>> {
        let rows = match self.rows {
            RowGenerator::Local(rows) => rows(cx),
            RowGenerator::Typed(rows) => return Ok(rows(cx)),
            RowGenerator::Remote(rows) => rows(*cx).await,
        };
        rows.into_iter().map(|row| self.convert_row(row)).collect()
    }

    fn convert_row(&self, row: Row) -> Result<Vec<Datum>> {
        let algebra::Table { name, columns, .. } = &*self.definition;
        if row.len() != columns.len() {
            return Err(Error::internal(format!("a row of \"{name}\" has {} values", row.len())));
        }
        row.into_iter().zip(columns).map(|(value, column)| convert(value, column.ty.id)).collect()
    }
}

fn parse_column(declaration: &str) -> Option<algebra::Column> {
    let (name, ty) = declaration.split_once(':')?;
    let ty = match ty.strip_suffix("[]") {
        Some(element) => type_named(element)?.array()?,
        None => type_named(ty)?,
    };
    Some(algebra::Column { name: name.into(), ty: ty.into(), not_null: false, default: None })
}

fn convert(value: Value, ty: TypeId) -> Result<Datum> {
    let mismatch = || Error::internal(format!("a generated value does not have type {ty}"));
    Ok(match (value, ty) {
        (Value::Int8(oid), TypeId::OID | TypeId::XID) => Datum::Oid(oid.try_into().map_err(|_| mismatch())?),
        (Value::Text(text), TypeId::CHAR) => Datum::Char(text.bytes().next().unwrap_or(0)),
        (Value::Text(name), TypeId::REGPROC) => regproc(&name),
        (Value::Array(values), _) => {
            let element = ty.element().ok_or_else(mismatch)?;
            let elements = values.into_iter().map(|value| convert(value, element)).collect::<Result<_>>()?;
            match ty {
                TypeId::INT2VECTOR | TypeId::OIDVECTOR => Array::vector(element, elements).into(),
                _ => Array::from_elements(element, elements).into(),
            }
        }
        (value, TypeId::JSONB) => datums::from_stored(value, &SqlType::Jsonb)?,
        // The stored type only tells how to read a text value.
        (value, _) => datums::from_stored(value, &SqlType::Text)?,
    })
}

/// Builds a text value.
pub(super) fn t(text: impl Into<String>) -> Value {
    Value::Text(text.into())
}

/// Builds an OID value.
pub(super) fn o(oid: u32) -> Value {
    Value::Int8(oid.into())
}

/// Builds a boolean value.
pub(super) fn b(value: bool) -> Value {
    Value::Bool(value)
}

/// Builds a text value or NULL.
pub(super) fn optional_text(text: Option<String>) -> Value {
    text.map_or(Value::Null, Value::Text)
}

/// Builds a timestamp from microseconds since the Unix epoch, or NULL.
pub(super) fn time(micros: Option<i64>) -> Value {
    micros.map_or(Value::Null, Value::TimestampTz)
}

/// Builds a text array.
pub(super) fn texts(texts: impl IntoIterator<Item = String>) -> Value {
    Value::Array(texts.into_iter().map(Value::Text).collect())
}

/// Builds a `double precision` value or NULL.
pub(super) fn optional_float(value: Option<f64>) -> Value {
    value.map_or(Value::Null, Value::Float8)
}
