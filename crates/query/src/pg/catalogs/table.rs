//! System tables, each defined by its columns and a function that generates its rows.

use crate::jobs::batch_plan::ScalarFunctions;
use crate::pg::functions::{SessionAccess, SessionHooks};
use crate::pg::{OID, VECTOR};
use crate::read::AtollTable;
use crate::rows;
use async_trait::async_trait;
use atoll_model::{Catalog, FragmentId, RelationId, Row, SYSTEM_SCHEMA, SqlType, Table, Value};
use atoll_ports::cluster::Cluster;
use atoll_ports::splits::FragmentLoad;
use datafusion::arrow::datatypes::{Field, Schema, SchemaRef};
use datafusion::catalog::{SchemaProvider, Session, TableProvider};
use datafusion::common::DataFusionError;
use datafusion::datasource::TableType;
use datafusion::datasource::memory::MemorySourceConfig;
use datafusion::execution::SessionState;
use datafusion::logical_expr::Expr;
use datafusion::physical_plan::ExecutionPlan;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// The inputs from which a system table's rows are generated.
pub struct RowContext<'a> {
    /// The catalog.
    pub catalog: &'a Catalog,
    /// The cluster, for statistics.
    pub cluster: &'a Arc<dyn Cluster>,
    /// The columns of each view. Filled only for tables defined with [`SystemTableDefinition::with_views`].
    pub views: BTreeMap<RelationId, Vec<(String, SqlType)>>,
    /// The load of each fragment. Filled only for tables defined with [`SystemTableDefinition::with_loads`].
    pub loads: BTreeMap<FragmentId, FragmentLoad>,
    /// The session's settings.
    pub settings: Vec<(&'static str, String)>,
    /// The current session, if any.
    pub session: Option<&'a Arc<dyn SessionAccess>>,
}

/// The inputs for a system table whose rows need remote calls.
pub struct AsyncRowContext {
    /// The cluster.
    pub cluster: Arc<dyn Cluster>,
    /// The current session, if any.
    pub session: Option<Arc<dyn SessionAccess>>,
    /// The planner's scalar functions.
    pub functions: ScalarFunctions,
}

/// The function that generates a system table's rows.
#[derive(Clone, Copy)]
enum RowGenerator {
    /// Uses only local state.
    Local(fn(&RowContext<'_>) -> Vec<Row>),
    /// Queries sites or other nodes.
    Remote(fn(AsyncRowContext) -> BoxFuture<'static, Vec<Row>>),
}

/// The definition of a system table.
#[derive(Clone)]
pub struct SystemTableDefinition {
    /// The table name.
    pub name: &'static str,
    pub(super) columns: Vec<(&'static str, SqlType)>,
    /// Positions of the `int2vector` and `oidvector` columns.
    vectors: Vec<usize>,
    /// Positions of the `oid` columns.
    oids: Vec<usize>,
    rows: RowGenerator,
    needs_view_columns: bool,
    /// Position of the first of the trailing columns that need fragment loads.
    first_load_column: Option<usize>,
}

impl SystemTableDefinition {
    /// Declares that the rows need the columns of the views.
    pub fn with_views(mut self) -> Self {
        self.needs_view_columns = true;
        self
    }

    /// Declares that the columns from `column` onward need fragment loads, which are fetched from all nodes.
    pub fn with_loads(mut self, column: &str) -> Self {
        self.first_load_column = self.columns.iter().position(|(name, _)| *name == column);
        self
    }
}

/// Defines a table. Columns are written as `name:type` with a one-letter type: o oid, t text, i int4, s int2, l int8, b
/// boolean, f real, d double, z timestamptz, j jsonb, v int2vector, w oidvector. Upper case denotes an array.
pub fn table(
    name: &'static str,
    columns: &'static str,
    rows: fn(&RowContext<'_>) -> Vec<Row>,
) -> SystemTableDefinition {
    define(name, columns, RowGenerator::Local(rows))
}

/// Like [`table`], for rows that are fetched from sites or other nodes.
pub fn async_table(
    name: &'static str,
    columns: &'static str,
    rows: fn(AsyncRowContext) -> BoxFuture<'static, Vec<Row>>,
) -> SystemTableDefinition {
    define(name, columns, RowGenerator::Remote(rows))
}

fn define(name: &'static str, columns: &'static str, rows: RowGenerator) -> SystemTableDefinition {
    let (mut vectors, mut oids) = (vec![], vec![]);
    let columns = columns
        .split_whitespace()
        .enumerate()
        .map(|(position, column)| {
            let (name, letter) = column.split_once(':').unwrap_or((column, "t"));
            let scalar = match letter.to_ascii_lowercase().as_str() {
                "o" | "l" | "w" => SqlType::Int8,
                "i" => SqlType::Int4,
                "s" | "v" => SqlType::Int2,
                "b" => SqlType::Bool,
                "f" => SqlType::Float4,
                "d" => SqlType::Float8,
                "j" => SqlType::Jsonb,
                "z" => SqlType::TimestampTz(None),
                _ => SqlType::Text,
            };
            let vector = matches!(letter, "v" | "w");
            if vector {
                vectors.push(position);
            }
            if letter == "o" {
                oids.push(position);
            }
            let array = vector || letter.chars().all(|c| c.is_ascii_uppercase());
            (name, if array { SqlType::Array(Box::new(scalar)) } else { scalar })
        })
        .collect();
    SystemTableDefinition { name, columns, vectors, oids, rows, needs_view_columns: false, first_load_column: None }
}

/// Defines a table that is always empty, because no such objects exist.
pub fn empty(name: &'static str, columns: &'static str) -> SystemTableDefinition {
    table(name, columns, |_| vec![])
}

/// Builds a text value.
pub fn t(text: impl Into<String>) -> Value {
    Value::Text(text.into())
}

/// Builds an OID value.
pub fn o(oid: impl Into<i64>) -> Value {
    Value::Int8(oid.into())
}

/// Builds a boolean value.
pub fn b(value: bool) -> Value {
    Value::Bool(value)
}

/// Builds a text value or NULL.
pub fn optional_text(text: Option<String>) -> Value {
    text.map_or(Value::Null, Value::Text)
}

/// Builds a timestamp from microseconds since the Unix epoch, or NULL.
pub fn time(micros: Option<i64>) -> Value {
    micros.map_or(Value::Null, Value::TimestampTz)
}

/// Builds a text array.
pub fn texts(texts: impl IntoIterator<Item = String>) -> Value {
    Value::Array(texts.into_iter().map(Value::Text).collect())
}

/// A schema of system tables.
pub struct SystemSchema {
    tables: BTreeMap<&'static str, Arc<SystemTable>>,
    /// The catalog in which to look up internal stored tables, if this schema exposes them.
    internal: Option<Arc<Catalog>>,
}

impl SystemSchema {
    /// Also exposes the internal stored tables of `catalog`.
    pub(super) fn with_internal_tables(self, catalog: &Arc<Catalog>) -> Self {
        SystemSchema { internal: Some(catalog.clone()), ..self }
    }

    fn internal(&self, name: &str) -> Option<&Arc<Table>> {
        self.internal.as_ref()?.table(&format!("{SYSTEM_SCHEMA}{name}"))
    }

    pub(super) fn new(
        definitions: Vec<SystemTableDefinition>,
        catalog: Arc<Catalog>,
        cluster: Arc<dyn Cluster>,
    ) -> Self {
        let tables = definitions
            .into_iter()
            .map(|definition| {
                let mut fields: Vec<Field> = definition.columns.iter().map(|(n, t)| t.field(n, true)).collect();
                for position in &definition.vectors {
                    fields[*position].metadata_mut().insert(VECTOR.into(), "yes".into());
                }
                for position in &definition.oids {
                    fields[*position].metadata_mut().insert(OID.into(), "yes".into());
                }
                let schema = Arc::new(Schema::new(fields));
                let name = definition.name;
                (name, Arc::new(SystemTable { definition, schema, catalog: catalog.clone(), cluster: cluster.clone() }))
            })
            .collect();
        SystemSchema { tables, internal: None }
    }
}

impl fmt::Debug for SystemSchema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.tables.keys()).finish()
    }
}

#[async_trait]
impl SchemaProvider for SystemSchema {
    fn table_names(&self) -> Vec<String> {
        self.tables.keys().map(ToString::to_string).collect()
    }

    async fn table(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>, DataFusionError> {
        let internal =
            || Some(Arc::new(AtollTable::new(self.internal(name)?.clone(), None, false)) as Arc<dyn TableProvider>);
        Ok(self.tables.get(name).map(|t| t.clone() as Arc<dyn TableProvider>).or_else(internal))
    }

    fn table_exist(&self, name: &str) -> bool {
        self.tables.contains_key(name) || self.internal(name).is_some()
    }
}

pub(super) struct SystemTable {
    definition: SystemTableDefinition,
    schema: SchemaRef,
    catalog: Arc<Catalog>,
    cluster: Arc<dyn Cluster>,
}

impl fmt::Debug for SystemTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SystemTable").field(&self.definition.name).finish()
    }
}

impl SystemTable {
    /// Returns the columns of each view, taken from its plan.
    async fn views(
        &self,
        session: &dyn Session,
    ) -> Result<BTreeMap<RelationId, Vec<(String, SqlType)>>, DataFusionError> {
        let public = session
            .as_any()
            .downcast_ref::<SessionState>()
            .and_then(|state| state.catalog_list().catalog(&state.config_options().catalog.default_catalog))
            .and_then(|database| database.schema(&session.config_options().catalog.default_schema));
        let mut columns = BTreeMap::new();
        for view in self.catalog.views.values() {
            let Some(table) = (match &public {
                // A view that can no longer be planned is shown without columns.
                Some(public) => public.table(&view.name).await.ok().flatten(),
                None => None,
            }) else {
                continue;
            };
            let schema = table.schema();
            let typed = schema.fields().iter().filter_map(|f| Some((f.name().clone(), SqlType::of_field(f)?)));
            columns.insert(view.id, typed.collect());
        }
        Ok(columns)
    }
}

#[async_trait]
impl TableProvider for SystemTable {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }

    fn table_type(&self) -> TableType {
        TableType::View
    }

    async fn scan(
        &self,
        session: &dyn Session,
        projection: Option<&Vec<usize>>,
        _: &[Expr],
        _: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>, DataFusionError> {
        let views = if self.definition.needs_view_columns { self.views(session).await? } else { BTreeMap::new() };
        let hooks = session.config_options().extensions.get::<SessionHooks>().and_then(|h| h.0.as_ref());
        let settings = hooks.map(|h| h.settings()).unwrap_or_default();
        let is_read = |first: usize| projection.is_none_or(|columns| columns.iter().any(|position| *position >= first));
        let loads =
            match self.definition.first_load_column.filter(|first| is_read(*first)).map(|_| self.cluster.splitter()) {
                Some(splitter) => splitter.loads().await.into_iter().map(|load| (load.fragment, load)).collect(),
                None => BTreeMap::new(),
            };
        let rows = match self.definition.rows {
            RowGenerator::Local(rows) => rows(&RowContext {
                catalog: &self.catalog,
                cluster: &self.cluster,
                views,
                loads,
                settings,
                session: hooks,
            }),
            RowGenerator::Remote(rows) => {
                let functions = session.scalar_functions().clone();
                rows(AsyncRowContext { cluster: self.cluster.clone(), session: hooks.cloned(), functions }).await
            }
        };
        let types: Vec<SqlType> = self.definition.columns.iter().map(|(_, t)| t.clone()).collect();
        let batch = rows::to_batch(&self.schema, &types, &rows).map_err(|e| DataFusionError::External(Box::new(e)))?;
        Ok(MemorySourceConfig::try_new_exec(&[vec![batch]], self.schema.clone(), projection.cloned())?)
    }
}
