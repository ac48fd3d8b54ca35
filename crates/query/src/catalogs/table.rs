//! System tables, each declared by its columns and a function that generates its rows.
//!
//! [`declare!`](super::declare) builds rows column by column. Most other generators return stored values: an OID or an
//! interval as a `bigint`, a vector as an array, and a `"char"` or `regproc` as its text.
//!
//! Invariant: [`SystemTable::rows`] returns values of the declared types.

use super::keys::{self, KEYS, Key};
use super::rows::{Cell, Rows};
use super::scope::Scope;
use crate::access::SessionAccess;
use crate::datums;
use crate::system::lookup::{self, regproc};
use crate::system::members::TableEntry;
use crate::system::{Reader, TextDependencies, acl, definitions};
use atoll_model::{
    Catalog, DatabaseId, Error, ErrorKind, PersistentMap, RelationId, RelationName, Result, Routine, Row, Securable,
    Sequence, SqlType, Table, UserType, Value, View, Zone,
};
use atoll_ports::cluster::Cluster;
use atoll_sql::algebra;
use atoll_sql::catalog::{TypeId, functions, type_named};
use atoll_sql::eval::ScanRequest;
use atoll_sql::functions::Environment;
use atoll_sql::types::{Datum, Interval, Settings, Type};
use futures::future::BoxFuture;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::vec::IntoIter;

pub(crate) const INFORMATION_SCHEMA: &str = "information_schema";

pub(crate) const ATOLL: &str = "atoll";

pub(crate) const PG_CATALOG: &str = "pg_catalog";

/// The estimated rows of a table without keys, and the least for one with keys.
const DEFAULT_ROWS: usize = 100;
const MIN_KEYED_ROWS: usize = 1000;
/// The cost of starting a lookup, in generated rows: with local state, and if it may have to query a site.
const LOOKUP_ROWS: usize = 16;
const WAITING_LOOKUP_ROWS: usize = 256;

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
    /// The objects whose rows are needed. A generator may return further rows.
    pub scope: &'a Scope,
    /// All system tables, by OID.
    pub system_tables: &'a BTreeMap<u32, SystemTable>,
}

impl<'a> Context<'a> {
    /// Finds a table of `pg_catalog` by name.
    pub(super) fn catalog_table(&self, name: &str) -> Option<&'a SystemTable> {
        self.system_tables.values().find(|table| table.definition.name == name && table.definition.schema == PG_CATALOG)
    }

    /// Returns true if a user-defined object is in the current database, and in a schema of the scope.
    pub(super) fn includes(&self, name: &RelationName) -> bool {
        self.scope.has_schema(name.schema().0) && self.reader.contains(name)
    }

    /// Returns those objects of a collection that are in the scope.
    fn objects<T>(&self, all: &'a PersistentMap<RelationId, Arc<T>>, name: fn(&T) -> &RelationName) -> IntoIter<&'a T> {
        let mut objects: Vec<&'a T> = self.scope.select(all).into_iter().map(|(_, object)| &**object).collect();
        objects.retain(|object| self.includes(name(object)));
        objects.into_iter()
    }

    pub(super) fn tables(&self) -> IntoIter<&'a Table> {
        self.objects::<Table>(self.reader.catalog.tables(), |table| &table.name)
    }

    /// Returns the tables, each followed by its partitions.
    pub(super) fn entries(&self) -> IntoIter<TableEntry<'a>> {
        let catalog = self.reader.catalog;
        let all = self.tables().flat_map(|table| TableEntry::of(catalog, table).with_partitions());
        Vec::from_iter(all.filter(|entry| self.scope.has_oid(entry.oid()))).into_iter()
    }

    pub(super) fn views(&self) -> IntoIter<&'a View> {
        self.objects::<View>(self.reader.catalog.views(), |view| &view.name)
    }

    pub(super) fn sequences(&self) -> IntoIter<&'a Sequence> {
        self.objects::<Sequence>(self.reader.catalog.sequences(), |sequence| &sequence.name)
    }

    pub(super) fn types(&self) -> IntoIter<&'a UserType> {
        self.objects::<UserType>(self.reader.catalog.types(), |ty| &ty.name)
    }

    pub(super) fn routines(&self) -> IntoIter<&'a Routine> {
        Vec::from_iter(self.routines_and_operators().filter(|routine| routine.kind.is_callable())).into_iter()
    }

    /// Returns the routines together with the operators and casts.
    pub(super) fn routines_and_operators(&self) -> IntoIter<&'a Routine> {
        self.objects::<Routine>(self.reader.catalog.routines(), |routine| &routine.name)
    }

    /// Returns the dependencies of the objects' stored texts, in any database.
    pub(super) fn text_dependencies(&self) -> Cow<'a, [TextDependencies]> {
        let relations = self.reader.relations;
        let Some(oids) = self.scope.oids() else { return Cow::Borrowed(relations.text_dependencies()) };
        let mut all = Vec::new();
        for (object, texts) in oids.iter().flat_map(|oid| self.reader.catalog.texts().of(RelationId(*oid))) {
            let used = crate::system::texts::dependencies(relations, &object, &texts);
            all.push((object, used));
        }
        Cow::Owned(all)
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
    /// The keys, each with the index of its column.
    keys: Vec<(usize, Key)>,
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
        let position = |name: &str| columns.iter().position(|column| column.name == name).expect("a key is a column");
        let declared = KEYS.iter().filter(|(table, _)| *table == name && schema != ATOLL).flat_map(|(_, keys)| *keys);
        let keys: Vec<(usize, Key)> = declared.map(|(column, key)| (position(column), *key)).collect();
        let indexes = keys
            .iter()
            .filter(|(_, key)| *key != Key::Schema)
            .map(|(column, _)| algebra::Index::plain([*column]))
            .collect();
        let (unique_keys, computed, checks) = Default::default();
        let schema = schema.into();
        let name = name.into();
        let definition = algebra::Table {
            oid,
            row_type_oid,
            schema,
            name,
            columns,
            column_order: Vec::new(),
            unique_keys,
            pending_not_null: Vec::new(),
            indexes,
            fragment_key: algebra::FragmentKey::default(),
            computed,
            checks,
            view: None,
        };
        SystemTable { definition: Arc::new(definition), rows, keys }
    }

    /// Returns the table as the binder sees it.
    pub fn definition(&self) -> &Arc<algebra::Table> {
        &self.definition
    }

    /// Returns roughly how many objects are visited to generate all rows. It takes constant time.
    pub fn estimated_rows(&self, catalog: &Catalog) -> usize {
        let objects = match self.definition.name.as_str() {
            _ if self.definition.indexes.is_empty() => return DEFAULT_ROWS,
            "pg_proc" => functions().len() + catalog.routines().len(),
            "parameters" | "role_routine_grants" | "routine_privileges" | "routines" => catalog.routines().len(),
            "domains" | "pg_enum" | "pg_range" => catalog.types().len(),
            "pg_trigger" | "triggers" => catalog.triggers().len(),
            _ => catalog.names().len() + catalog.types().len(),
        };
        objects.max(MIN_KEYED_ROWS)
    }

    /// Returns the objects that can have the rows of a request, and the cost of generating their rows in the unit of
    /// [`SystemTable::estimated_rows`]. Returns `None` if the request restricts no key.
    pub fn scope(
        &self,
        catalog: &Catalog,
        database: DatabaseId,
        request: &ScanRequest<'_>,
        environment: &dyn Fn() -> Arc<dyn Environment + Send>,
    ) -> Option<(Scope, usize)> {
        let scope =
            keys::scope(catalog, database, &self.keys, &request.restrictions, &request.alternatives, environment);
        let start = if matches!(self.rows, RowGenerator::Columns(_)) { LOOKUP_ROWS } else { WAITING_LOOKUP_ROWS };
        let cost = match (&scope.objects, &scope.schemas) {
            (Some(_), _) => start + scope.visited,
            (None, Some(_)) => self.estimated_rows(catalog),
            (None, None) => return None,
        };
        Some((scope, cost))
    }

    /// Returns true if the rows come from this node's memory.
    pub fn is_local(&self) -> bool {
        !matches!(self.rows, RowGenerator::Fallible(_) | RowGenerator::Remote(_))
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
                let mut rows = Rows::new(&self.definition, cx.read);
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
        (Value::Int8(micros), TypeId::INTERVAL) => Datum::Interval(Interval::from_micros(micros)),
        (Value::Text(text), TypeId::CHAR) => Datum::Char(text.bytes().next().unwrap_or(0)),
        (Value::Text(name), TypeId::REGPROC) => regproc(&name),
        (Value::Text(text), TypeId::PG_LSN | TypeId::NUMERIC) => {
            Datum::parse(&text, &Type::from(ty), &Settings::with_zone(&Zone::UTC))?
        }
        (Value::Array(values), _) => {
            let element = ty.element().ok_or_else(mismatch)?;
            values.into_iter().map(|value| convert(value, element)).collect::<Result<Vec<_>>>()?.datum(ty)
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
pub(super) fn database_name(catalog: &Catalog, database: DatabaseId) -> Value {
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
