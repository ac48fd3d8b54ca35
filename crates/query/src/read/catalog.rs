//! Name resolution for schema `public`: tables, declared fragments, views and sequences.
//!
//! Invariant: a provider is tied to one catalog version, so it always resolves a name in the same way. Each version has
//! its own provider.

use super::error::map_error;
use super::table::AtollTable;
use crate::broker::BrokerTable;
use crate::read::error::external;
use async_trait::async_trait;
use atoll_model::{Catalog, Error, ErrorKind, View};
use datafusion::catalog::memory::MemoryCatalogProvider;
use datafusion::catalog::{CatalogProvider, MemoryCatalogProviderList, SchemaProvider, TableProvider};
use datafusion::common::{Column, DataFusionError, Result};
use datafusion::datasource::{TableType, ViewTable};
use datafusion::execution::SessionState;
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder};
use datafusion::sql::parser::Statement as PlannedStatement;
use std::fmt;
use std::sync::Arc;

/// Name of the only database.
pub(crate) const DATABASE: &str = "atoll";
/// Name of the schema of user tables.
pub(crate) const PUBLIC: &str = "public";
/// Maximum nesting depth of views.
const MAX_VIEW_DEPTH: usize = 32;

/// The DataFusion provider for schema `public` of one catalog version.
pub(crate) struct AtollSchemaProvider {
    catalog: Arc<Catalog>,
    show_hidden: bool,
    /// A session state without a catalog, which supplies the functions and rules for planning views.
    template: Arc<SessionState>,
    /// The other schemas, which views may read.
    other_schemas: Arc<[(String, Arc<dyn SchemaProvider>)]>,
    /// A relation name that resolves to the given rows instead of the catalog entry.
    row_override: Option<(String, Arc<dyn TableProvider>)>,
    depth: usize,
}

impl fmt::Debug for AtollSchemaProvider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AtollSchemaProvider").field("version", &self.catalog.version).finish_non_exhaustive()
    }
}

impl AtollSchemaProvider {
    /// Creates a provider for `catalog`.
    pub(crate) fn new(
        catalog: Arc<Catalog>,
        show_hidden: bool,
        template: Arc<SessionState>,
        other_schemas: Arc<[(String, Arc<dyn SchemaProvider>)]>,
    ) -> Self {
        AtollSchemaProvider { catalog, show_hidden, template, other_schemas, row_override: None, depth: 0 }
    }

    /// Returns `pg_catalog`. As in PostgreSQL, it is searched before `public` for unqualified names.
    fn system(&self) -> Option<&Arc<dyn SchemaProvider>> {
        self.other_schemas.iter().find(|(name, _)| name == "pg_catalog").map(|(_, schema)| schema)
    }

    async fn plan_view(&self, view: &View) -> Result<LogicalPlan> {
        if self.depth >= MAX_VIEW_DEPTH {
            return Err(external(Error::new(ErrorKind::ProgramLimit, "views are nested too deeply")));
        }
        let inner = AtollSchemaProvider {
            catalog: self.catalog.clone(),
            show_hidden: false,
            template: self.template.clone(),
            other_schemas: self.other_schemas.clone(),
            row_override: None,
            depth: self.depth + 1,
        };
        let state = with_public_schema(&self.template, Arc::new(inner), &self.other_schemas)?;
        let ast = crate::pg::parse_one(&view.query).map_err(external)?;
        let ast = Box::pin(super::rewritten(&state, ast)).await.map_err(external)?;
        let plan = state.statement_to_plan(PlannedStatement::Statement(Box::new(ast))).await?;
        super::complexity::check(&plan)?;
        super::dependencies::check(&plan)?;
        let plan = crate::pg::zones::resolve_stored_literals(plan)?;
        if view.columns.is_empty() {
            return Ok(plan);
        }
        let renamed: Vec<Expr> = plan
            .schema()
            .iter()
            .enumerate()
            .map(|(column_index, (qualifier, field))| {
                let column = Expr::Column(Column::new(qualifier.cloned(), field.name()));
                match view.columns.get(column_index) {
                    Some(name) => column.alias(name),
                    None => column,
                }
            })
            .collect();
        LogicalPlanBuilder::from(plan).project(renamed)?.build()
    }
}

/// Returns a session state in which `name` resolves to `rows`. Inside views, the name still resolves to the original
/// relation.
///
/// # Errors
/// `Internal` if the state was not created by [`with_public_schema`].
pub(crate) fn with_row_override(
    state: &SessionState,
    name: &str,
    rows: &Arc<dyn TableProvider>,
) -> atoll_model::Result<SessionState> {
    let schema = state.catalog_list().catalog(DATABASE).and_then(|database| database.schema(PUBLIC));
    let public = schema.as_ref().and_then(|schema| schema.downcast_ref::<AtollSchemaProvider>());
    let public = public.ok_or_else(|| Error::internal("planner state has no catalog"))?;
    let with_rows = AtollSchemaProvider {
        catalog: public.catalog.clone(),
        show_hidden: public.show_hidden,
        template: public.template.clone(),
        other_schemas: public.other_schemas.clone(),
        row_override: Some((name.to_owned(), rows.clone())),
        depth: public.depth,
    };
    with_public_schema(state, Arc::new(with_rows), &public.other_schemas).map_err(map_error)
}

/// Returns the catalog that a session state plans against.
///
/// # Errors
/// `Internal` if the state was not created by [`with_public_schema`].
pub(crate) fn catalog_from_state(state: &SessionState) -> atoll_model::Result<Arc<Catalog>> {
    let public = state.catalog_list().catalog(DATABASE).and_then(|database| database.schema(PUBLIC));
    public
        .as_ref()
        .and_then(|schema| schema.downcast_ref::<AtollSchemaProvider>())
        .map(|schema| schema.catalog.clone())
        .ok_or_else(|| Error::internal("planner state has no catalog"))
}

/// Returns a copy of `template` that uses the given provider for schema `public`.
pub(crate) fn with_public_schema(
    template: &SessionState,
    public: Arc<dyn SchemaProvider>,
    other_schemas: &[(String, Arc<dyn SchemaProvider>)],
) -> Result<SessionState> {
    let database = MemoryCatalogProvider::new();
    database.register_schema(PUBLIC, public)?;
    for (name, schema) in other_schemas {
        database.register_schema(name, schema.clone())?;
    }
    let list = MemoryCatalogProviderList::new();
    datafusion::catalog::CatalogProviderList::register_catalog(&list, DATABASE.to_owned(), Arc::new(database));
    let mut state = template.clone();
    state.register_catalog_list(Arc::new(list));
    Ok(state)
}

#[async_trait]
impl SchemaProvider for AtollSchemaProvider {
    fn table_names(&self) -> Vec<String> {
        self.catalog
            .tables
            .values()
            .map(|t| t.name.clone())
            .chain(self.catalog.views.values().map(|v| v.name.clone()))
            .collect()
    }

    async fn table(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>, DataFusionError> {
        if let Some(system) = self.system()
            && let Some(table) = system.table(name).await?
        {
            return Ok(Some(table));
        }
        if let Some((_, rows)) = self.row_override.as_ref().filter(|(override_name, _)| override_name == name) {
            return Ok(Some(rows.clone()));
        }
        if self.catalog.materialized(name).is_some_and(|view| view.as_of.is_none()) {
            let message = format!("materialized view \"{name}\" has not been populated");
            let error = Error::new(ErrorKind::NotInPrerequisiteState, message);
            return Err(external(error.hint("Use the REFRESH MATERIALIZED VIEW command.")));
        }
        if let Some(table) = self.catalog.table(name) {
            if self.catalog.broker_topic(table.id).is_some() {
                return Ok(Some(Arc::new(BrokerTable::new(self.catalog.clone(), table.clone()))));
            }
            return Ok(Some(Arc::new(AtollTable::new(table.clone(), None, self.show_hidden))));
        }
        if let Some((table, fragment_index)) = self.catalog.fragment(name) {
            return Ok(Some(Arc::new(AtollTable::new(table.clone(), Some(fragment_index), self.show_hidden))));
        }
        if let Some(view) = self.catalog.view(name) {
            let plan = self.plan_view(view).await.map_err(|e| external(map_error(e)))?;
            return Ok(Some(Arc::new(ViewTable::new(plan, Some(view.query.clone())))));
        }
        Ok(None)
    }

    async fn table_type(&self, name: &str) -> Result<Option<TableType>> {
        Ok(match (self.catalog.table(name), self.catalog.view(name)) {
            (Some(_), _) => Some(TableType::Base),
            (_, Some(_)) => Some(TableType::View),
            _ => self.catalog.fragment(name).map(|_| TableType::Base),
        })
    }

    fn table_exist(&self, name: &str) -> bool {
        self.system().is_some_and(|s| s.table_exist(name))
            || self.catalog.table(name).is_some()
            || self.catalog.view(name).is_some()
            || self.catalog.fragment(name).is_some()
    }
}
