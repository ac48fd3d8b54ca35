//! System tables, each declared by its columns and a function that generates its rows.
//!
//! [`declare!`](super::declare) builds rows column by column. Most other generators return stored values: an OID as a
//! `bigint`, a vector as an array, and a `"char"` or `regproc` as its text.
//!
//! Invariant: [`SystemTable::rows`] returns values of the declared types.

use super::rows::Rows;
use crate::access::SessionAccess;
use crate::datums;
use crate::system::lookup::{self, regproc};
use crate::system::{Reader, acl, definitions};
use atoll_model::{Catalog, Error, ErrorKind, RelationId, RelationName, Result, Row, Securable, SqlType, Value, Zone};
use atoll_ports::cluster::Cluster;
use atoll_sql::algebra;
use atoll_sql::catalog::{TypeId, type_named};
use atoll_sql::types::{Array, Datum, Settings, Type};
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) const INFORMATION_SCHEMA: &str = "information_schema";

pub(crate) const ATOLL: &str = "atoll";

pub(crate) const PG_CATALOG: &str = "pg_catalog";

/// The inputs from which a system table's rows are generated.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The part of the statement's catalog that the role may see.
    pub catalog: &'a Arc<Catalog>,
    /// The latest catalog, which decides what the role may read.
    pub rights: &'a Catalog,
    /// The cluster, for its statistics and state.
    pub cluster: &'a Arc<dyn Cluster>,
    /// The current session.
    pub session: &'a dyn SessionAccess,
    /// The catalog as the session's search path shows it.
    pub reader: &'a Reader<'a>,
    /// The OID of the relation that is read.
    pub oid: u32,
    /// The current role.
    pub user: &'a str,
    /// The indexes of the columns that the statement reads. The other columns have arbitrary values.
    pub read: &'a [usize],
    /// All system tables, by OID.
    pub system_tables: &'a BTreeMap<u32, SystemTable>,
}

impl<'a> Context<'a> {
    /// Finds a table of `pg_catalog` by name.
    pub(super) fn catalog_table(&self, name: &str) -> Option<&'a SystemTable> {
        self.system_tables.values().find(|table| table.definition.name == name && table.definition.schema == PG_CATALOG)
    }

    /// Returns the name of the current database.
    pub(super) fn database(&self) -> &'a str {
        self.catalog.databases().name_of(self.reader.path.database())
    }

    /// Returns the name of an object's schema.
    pub(super) fn schema(&self, name: &RelationName) -> &'a str {
        lookup::schema_name(self.catalog, name.schema().0).unwrap_or_default()
    }

    pub(super) fn role(&self, name: &str) -> u32 {
        definitions::role_oid(self.catalog, name)
    }

    /// Returns the OID of the role that owns an object.
    pub(super) fn owner(&self, id: RelationId) -> u32 {
        self.role(self.catalog.security().owner_of(id))
    }

    /// Returns an access control list, unless it is the default one.
    pub(super) fn acl(&self, object: Securable) -> Option<Vec<String>> {
        acl::format_acl(self.catalog, object)
    }
}

type PendingRows<'a> = BoxFuture<'a, Result<Vec<Vec<Datum>>>>;

/// The function that generates a system table's rows.
#[derive(Clone, Copy)]
pub(super) enum RowGenerator {
    /// Uses only local state, and computes only the columns that are read.
    Columns(fn(&Context<'_>, &mut Rows<'_>)),
    /// Queries other nodes, and fails if they do.
    Fallible(fn(Context<'_>) -> PendingRows<'_>),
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
    pub(super) columns: &'static str,
    pub(super) rows: RowGenerator,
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
    pub(super) fn new(
        oid: u32,
        row_type_oid: Option<u32>,
        schema: &str,
        Declaration { name, columns, rows }: Declaration,
    ) -> Self {
        let columns = columns.split_whitespace().map(parse_column).collect::<Option<Vec<_>>>();
        let columns = columns.expect("every declared column has a built-in type");
        let (unique_keys, indexes, computed, checks) = Default::default();
        let schema = schema.into();
        let name = name.into();
        let definition = algebra::Table {
            oid,
            row_type_oid,
            schema,
            name,
            columns,
            unique_keys,
            indexes,
            computed,
            checks,
            view: None,
        };
        SystemTable { definition: Arc::new(definition), rows }
    }

    /// Returns the table as the binder sees it.
    pub fn definition(&self) -> &Arc<algebra::Table> {
        &self.definition
    }

    /// Generates the rows, each with a value for every column.
    ///
    /// # Errors
    /// 42501 if the role may not read the table, and those of converting a value to its column's type.
    pub async fn rows(&self, cx: &Context<'_>) -> Result<Vec<Vec<Datum>>> {
        let name = self.definition.name.as_str();
        if !acl::may_read_system_table(cx.rights, cx.user, name) {
            return Err(Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied for table {name}")));
        }
        let rows = match self.rows {
            RowGenerator::Columns(generate) => {
                let mut rows = Rows::new(&self.definition.columns, cx.read);
                generate(cx, &mut rows);
                return Ok(rows.finish());
            }
            RowGenerator::Fallible(rows) => return rows(*cx).await,
            RowGenerator::Local(rows) => rows(cx),
            RowGenerator::Typed(rows) => return Ok(rows(cx)),
            RowGenerator::Remote(rows) => rows(*cx).await,
        };
        rows.into_iter().map(|row| self.convert_row(row)).collect()
    }

    pub(super) fn convert_row(&self, row: Row) -> Result<Vec<Datum>> {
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
    Some(algebra::Column { name: name.into(), ty: ty.into(), not_null: false, default: None, collation: None })
}

fn convert(value: Value, ty: TypeId) -> Result<Datum> {
    let mismatch = || Error::internal(format!("a generated value does not have type {ty}"));
    Ok(match (value, ty) {
        (Value::Int8(oid), TypeId::OID | TypeId::XID) => Datum::Oid(oid.try_into().map_err(|_| mismatch())?),
        (Value::Text(text), TypeId::CHAR) => Datum::Char(text.bytes().next().unwrap_or(0)),
        (Value::Text(name), TypeId::REGPROC) => regproc(&name),
        (Value::Text(text), TypeId::PG_LSN) => Datum::parse(&text, &Type::from(ty), &Settings::with_zone(&Zone::UTC))?,
        (Value::Array(values), _) => {
            let element = ty.element().ok_or_else(mismatch)?;
            let elements = values.into_iter().map(|value| convert(value, element)).collect::<Result<_>>()?;
            match ty {
                TypeId::INT2VECTOR | TypeId::OIDVECTOR => Array::vector(element, elements).into(),
                _ => Array::from_elements(element, elements).into(),
            }
        }
        (value, TypeId::JSONB) => datums::from_stored(value, &SqlType::Jsonb)?,
        (value, TypeId::INET) => datums::from_stored(value, &SqlType::Inet)?,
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

/// Builds a node's ID, or NULL.
pub(super) fn optional_node(node: Option<atoll_model::NodeId>) -> Value {
    node.map_or(Value::Null, |node| Value::Int8(node.0.into()))
}

/// Builds the name of a database, or NULL if it has been dropped.
pub(super) fn database_name(catalog: &Catalog, database: atoll_model::DatabaseId) -> Value {
    catalog.databases().get(&database).map_or(Value::Null, |database| t(&database.name))
}

/// Builds a text array.
pub(super) fn texts(texts: impl IntoIterator<Item = String>) -> Value {
    Value::Array(texts.into_iter().map(Value::Text).collect())
}

/// Builds a `double precision` value or NULL.
pub(super) fn optional_float(value: Option<f64>) -> Value {
    value.map_or(Value::Null, Value::Float8)
}
