//! The catalog as the binder sees it: tables, fragments, views and system tables.
//!
//! Invariants:
//! - A [`Definitions`] belongs to one catalog version, so it always resolves a name in the same way.
//! - The `oid` of a stored table or view is its [`RelationId`], and that of a fragment is its table's. The `oid` of a
//!   system table or an input table is never a [`RelationId`].

use crate::access::Identity;
use crate::catalogs::{self, SystemTable};
use crate::datums;
use crate::extensions::DataFusionFunctions;
use crate::names::{self, PUBLIC, SearchPath};
use crate::system::{self, functions};
use atoll_model::{
    Catalog, ColumnId, DatabaseId, Error, ErrorKind, Generated, RelationId, RelationName, Result, Table, View,
};
use atoll_sql::algebra::{self, ColumnDefault, UniqueKey};
use atoll_sql::bind::{Context, Extensions, Schema};
use atoll_sql::catalog::Function;
use atoll_sql::syntax::tree::{Dml, Expr, Name};
use atoll_sql::syntax::{build, parse_expression, parse_query};
use atoll_sql::types::{Settings, Type};
use parking_lot::Mutex;
use std::cell::Cell;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

/// Maximum nesting depth of views.
const MAX_VIEW_DEPTH: usize = 32;
/// The `oid` of every [`input_table`].
const INPUT_OID: u32 = 0;

/// The literals of stored definitions are read in UTC and with the default date order.
pub static DEFINITION_SETTINGS: LazyLock<Settings> = LazyLock::new(Settings::default);

/// Where the rows of a table come from.
#[derive(Clone)]
pub enum Source {
    /// All fragments of a stored table.
    Table(Arc<Table>),
    /// The fragment at this position of a stored table.
    Fragment(Arc<Table>, usize),
    /// A topic whose events are stored at a broker.
    Broker(Arc<Table>),
    /// A table whose rows are generated.
    System(&'static SystemTable),
    /// The rows that the statement's caller supplies.
    Input,
}

/// The tables and views of one catalog, each translated when it is first used.
pub struct Definitions {
    catalog: Arc<Catalog>,
    /// The key is the name in the catalog.
    translations: Mutex<HashMap<RelationName, Translation>>,
}

#[derive(Clone)]
struct Translation {
    table: Arc<algebra::Table>,
    /// The length of the longest chain of views that starts with this relation.
    view_depth: usize,
}

impl Definitions {
    /// Creates the definitions of a catalog.
    pub fn new(catalog: Arc<Catalog>) -> Self {
        Definitions { catalog, translations: Mutex::default() }
    }

    /// Returns the catalog.
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    /// Returns the table, fragment or view that has this name in the catalog.
    ///
    /// # Errors
    /// Those of binding a view's query.
    pub fn relation(&self, name: &RelationName) -> Result<Option<Arc<algebra::Table>>> {
        CatalogSchema::stored(self, self.catalog.database_of(name.schema())).relation(name)
    }

    /// Returns the catalog's name of a table, fragment or view that was resolved with these definitions.
    pub fn name_of(&self, table: &algebra::Table) -> Option<RelationName> {
        let name = self.catalog.relation_name(RelationId(table.oid))?;
        let is_fragment = name.system_name().is_none() && table.name != name.as_str();
        Some(if is_fragment { name.sibling(&table.name) } else { name.clone() })
    }

    /// Returns the source of a table that was resolved with these definitions.
    ///
    /// # Errors
    /// XX000 for a view.
    pub fn source(&self, table: &algebra::Table) -> Result<Source> {
        let Some(stored) = self.catalog.tables.get(&RelationId(table.oid)) else {
            return match catalogs::by_oid(table.oid) {
                Some(system) => Ok(Source::System(system)),
                None if table.oid == INPUT_OID => Ok(Source::Input),
                None => Err(Error::internal(format!("relation \"{}\" has no rows of its own", table.name))),
            };
        };
        if self.catalog.broker_topic(stored.id).is_some() {
            return Ok(Source::Broker(stored.clone()));
        }
        let is_fragment = table.name != stored.name.as_str() && table.schema != catalogs::ATOLL;
        Ok(match is_fragment.then(|| self.catalog.fragment(stored.name.sibling(&table.name))).flatten() {
            Some((_, position)) => Source::Fragment(stored.clone(), position),
            None => Source::Table(stored.clone()),
        })
    }

    /// Checks that a table can be read. The binder does not, because a refresh must be able to name its target.
    ///
    /// # Errors
    /// 55000 for a materialized view that has not been populated.
    pub fn check_populated(&self, table: &algebra::Table) -> Result<()> {
        if self.catalog.materialized.get(&RelationId(table.oid)).is_none_or(|view| view.as_of.is_some()) {
            return Ok(());
        }
        let message = format!("materialized view \"{}\" has not been populated", table.name);
        Err(Error::new(ErrorKind::NotInPrerequisiteState, message).hint("Use the REFRESH MATERIALIZED VIEW command."))
    }
}

impl system::Relations for Definitions {
    fn system_oid(&self, schema: &str, name: &str) -> Option<u32> {
        catalogs::oid_of(schema, name)
    }

    fn system_name(&self, oid: u32) -> Option<(&'static str, &'static str)> {
        catalogs::name_of(oid)
    }
}

impl catalogs::Relations for Definitions {
    fn view_columns(&self, view: &View) -> Vec<algebra::Column> {
        self.relation(&view.name).ok().flatten().map(|view| view.columns.clone()).unwrap_or_default()
    }

    fn check_columns(&self, table: &Table, constraint: &str) -> Option<Vec<ColumnId>> {
        let translated = self.relation(&table.name).ok()??;
        let (_, condition) = translated.checks.iter().find(|(name, _)| name == constraint)?;
        let schema = CatalogSchema::stored(self, self.catalog.database_of(table.name.schema()));
        let context = Context { schema: &schema, settings: &DEFINITION_SETTINGS, text: "" };
        let plan = context.check(&translated, condition).ok()?;
        let (scan, _) = algebra::scans(&plan.root).pop()?;
        let visible = table.columns.iter().filter(|column| !column.hidden).map(|column| column.id);
        let mut unread: HashMap<_, _> = scan.columns.iter().copied().zip(visible).collect();
        let mut read = Vec::new();
        plan.root.walk_exprs(&mut |expr| expr.for_each_column(&mut |column| read.extend(unread.remove(&column))));
        // A condition that is only a column does not appear as an expression.
        read.extend(plan.root.columns().iter().filter_map(|column| unread.remove(column)));
        Some(read)
    }
}

/// The definitions while one statement is bound.
pub struct CatalogSchema<'a> {
    definitions: &'a Definitions,
    path: SearchPath,
    input: Option<Arc<algebra::Table>>,
    /// The number of views whose translation is waiting for this one.
    enclosing_views: usize,
    /// The greatest view depth of the relations that have been resolved.
    view_depth: Cell<usize>,
}

impl<'a> CatalogSchema<'a> {
    /// Creates the schema for one statement.
    pub fn new(definitions: &'a Definitions, identity: &Identity) -> Self {
        CatalogSchema::with_path(definitions, SearchPath::new(&definitions.catalog, identity))
    }

    /// Creates the schema for a stored definition of a database.
    pub fn stored(definitions: &'a Definitions, database: DatabaseId) -> Self {
        CatalogSchema::with_path(definitions, SearchPath::stored(&definitions.catalog, database))
    }

    /// Returns the search path.
    pub fn path(&self) -> &SearchPath {
        &self.path
    }

    fn with_path(definitions: &'a Definitions, path: SearchPath) -> Self {
        CatalogSchema { definitions, path, input: None, enclosing_views: 0, view_depth: Cell::new(0) }
    }

    /// Makes the name of an [`input_table`] refer to it in FROM, except within views.
    #[must_use]
    pub fn with_input(self, input: Arc<algebra::Table>) -> Self {
        CatalogSchema { input: Some(input), ..self }
    }

    /// Returns the catalog.
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.definitions.catalog
    }

    fn relation(&self, name: &RelationName) -> Result<Option<Arc<algebra::Table>>> {
        let cached = self.definitions.translations.lock().get(name).cloned();
        let translation = if let Some(translation) = cached {
            translation
        } else {
            let Some(translation) = self.translate(name)? else { return Ok(None) };
            self.definitions.translations.lock().entry(name.clone()).or_insert(translation).clone()
        };
        check_view_depth(self.enclosing_views + translation.view_depth)?;
        self.view_depth.set(self.view_depth.get().max(translation.view_depth));
        Ok(Some(translation.table))
    }

    fn translate(&self, name: &RelationName) -> Result<Option<Translation>> {
        let catalog = self.catalog();
        let Some(table) = catalog.table(name).or_else(|| Some(catalog.fragment(name)?.0)) else {
            return catalog.view(name).map(|view| self.view(view).map_err(Error::without_position)).transpose();
        };
        let (schema, name) = names::qualified(catalog, name);
        let table = stored_table(table, schema, name)?;
        Ok(Some(Translation { table: Arc::new(table), view_depth: 0 }))
    }

    fn view(&self, view: &View) -> Result<Translation> {
        let schema = CatalogSchema {
            enclosing_views: self.enclosing_views + 1,
            ..CatalogSchema::stored(self.definitions, self.path.database())
        };
        check_view_depth(schema.enclosing_views)?;
        let query = parse_query(&view.query)?;
        let context = Context { schema: &schema, settings: &DEFINITION_SETTINGS, text: &view.query };
        let plan = context.statement(&Dml::Query(Box::new(query.clone())), &[])?;
        let columns = plan.output.into_iter().flatten().enumerate();
        let columns = columns
            .map(|(index, column)| plain_column(view.columns.get(index).map_or(column.name, Name::from), column.ty));
        let table = empty_table(view.id.0, self.catalog().schema_name(view.name.schema()), &view.name);
        let table = algebra::Table { columns: columns.collect(), view: Some(query), ..table };
        Ok(Translation { table: Arc::new(table), view_depth: schema.view_depth.get() + 1 })
    }
}

impl Schema for CatalogSchema<'_> {
    fn database(&self) -> &str {
        self.catalog().database_name(self.path.database())
    }

    fn search_path(&self) -> &[Name] {
        self.path.names()
    }

    fn has_schema(&self, name: &str) -> bool {
        names::is_system_schema(name) || !matches!(self.path.schema(self.catalog(), name), Ok(None))
    }

    fn table(&self, schema: &str, name: &str) -> Result<Option<Arc<algebra::Table>>> {
        if let Some(system) = names::is_system_schema(schema).then(|| catalogs::by_name(schema, name)).flatten() {
            return Ok(Some(system.definition().clone()));
        }
        self.path.relation(self.catalog(), Some(schema), name)?.map_or(Ok(None), |name| self.relation(&name))
    }

    fn input(&self) -> Option<&Arc<algebra::Table>> {
        self.input.as_ref()
    }

    fn extensions(&self) -> Option<&dyn Extensions> {
        Some(&DataFusionFunctions)
    }

    fn has_session_function(&self, function: &Function) -> bool {
        functions::exists(function)
    }

    fn definition_settings(&self) -> Option<&Settings> {
        Some(&DEFINITION_SETTINGS)
    }
}

fn check_view_depth(depth: usize) -> Result<()> {
    if depth > MAX_VIEW_DEPTH {
        return Err(Error::new(ErrorKind::ProgramLimit, "views are nested too deeply"));
    }
    Ok(())
}

/// Defines a table in `public` whose rows the caller of a statement supplies.
pub fn input_table(name: &str, columns: impl IntoIterator<Item = (Name, Type)>) -> Arc<algebra::Table> {
    let columns = columns.into_iter().map(|(name, ty)| plain_column(name, ty)).collect();
    Arc::new(algebra::Table { columns, ..empty_table(INPUT_OID, PUBLIC, name) })
}

fn plain_column(name: Name, ty: Type) -> algebra::Column {
    algebra::Column { name, ty, not_null: false, default: None }
}

fn empty_table(oid: u32, schema: &str, name: &str) -> algebra::Table {
    let (columns, unique_keys, indexes, checks) = Default::default();
    algebra::Table { oid, schema: schema.into(), name: name.into(), columns, unique_keys, indexes, checks, view: None }
}

/// Translates a stored table, which has the given name in statements.
fn stored_table(table: &Table, schema: &str, name: &str) -> Result<algebra::Table> {
    let visible: Vec<_> = table.columns.iter().filter(|column| !column.hidden).collect();
    let index_of = |id: &ColumnId| visible.iter().position(|column| column.id == *id);
    let mut translated = empty_table(table.id.0, schema, name);
    for column in &visible {
        let default = match (&column.generated, &column.default) {
            (Some(Generated::Always(id)), _) => Some(ColumnDefault::Identity { sequence: id.0, always: true }),
            (Some(Generated::ByDefault(id)), _) => Some(ColumnDefault::Identity { sequence: id.0, always: false }),
            (None, Some(text)) => Some(ColumnDefault::Expression(stored_expression(text))),
            (None, None) => None,
        };
        let (name, ty) = (Name::from(&column.name), datums::type_of(&column.ty)?);
        translated.columns.push(algebra::Column { name, ty, not_null: column.not_null, default });
    }
    let unique = table.indexes.iter().filter(|index| index.unique).map(|index| (&index.name, &index.columns, false));
    for (name, columns, primary) in table.primary_key.iter().map(|name| (name, &table.key, true)).chain(unique) {
        let columns = columns.iter().map(index_of).collect::<Option<_>>();
        let columns = columns.ok_or_else(|| Error::internal("a unique key has a hidden column"))?;
        translated.unique_keys.push(UniqueKey { name: name.into(), columns, primary });
    }
    for columns in std::iter::once(&table.key).chain(table.indexes.iter().map(|index| &index.columns)) {
        let searchable = columns.iter().map_while(index_of).take_while(|at| datums::is_searchable(&visible[*at].ty));
        translated.indexes.push(searchable.collect());
    }
    for check in &table.checks {
        translated.checks.push((Name::from(&check.name), stored_expression(&check.expression)));
    }
    translated.checks.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(translated)
}

/// Parses a default or a CHECK condition. Invalid text becomes a call of a function with that text as its name. The
/// table thus stays readable, and the writes that need the expression fail with an error that quotes it.
fn stored_expression(text: &str) -> Expr {
    parse_expression(text).unwrap_or_else(|_| build::call(text, []))
}
