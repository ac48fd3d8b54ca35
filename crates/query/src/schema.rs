//! The catalog as the binder sees it: tables, fragments, views and system tables.
//!
//! Invariants:
//! - A [`Definitions`] belongs to one catalog version, so it always resolves a name in the same way.
//! - The `oid` of a stored table or view is its [`RelationId`], and that of a fragment is its table's. The `oid` of a
//!   system table or an input table is never a [`RelationId`].

mod computed;
mod detached;
mod indexes;
mod rules;
mod tables;
mod visibility;

pub use crate::system::definitions::is_embedded;
pub use computed::has_other_sort_keys;
pub(crate) use computed::is_searchable;
pub(crate) use detached::bind_index;
pub use detached::derivable_form;
pub(crate) use indexes::has_stored_order;
pub use rules::applicable_policies;
pub(crate) use rules::{transition_table, triggers_read_version};
pub(crate) use tables::is_exact_composite;
pub use tables::{input_table, not_null_condition, row_of};
pub use visibility::sees_database;

use crate::access::{Identity, TransitionTable};
use crate::catalogs::{self, SystemTable};
use crate::extensions::DataFusionFunctions;
use crate::names::{self, SearchPath};
use crate::partition_keys::PartitionKeys;
use crate::system::{self, functions};
use crate::user_types;
use atoll_model::datetime::XmlInput;
use atoll_model::{Catalog, DatabaseId, Error, ErrorKind, RelationId, RelationName, Result, Table, Tag, View};
use atoll_sql::algebra;
use atoll_sql::bind::{Context, Extensions, LiteralDependency, Schema, TableOid};
use atoll_sql::catalog::Function;
use atoll_sql::planner::CorrelatedColumns;
use atoll_sql::syntax::parse_query;
use atoll_sql::syntax::tree::{Dml, Name};
use atoll_sql::types::{Collation, Settings, Type};
use computed::ComputedBinder;
use parking_lot::Mutex;
use std::cell::Cell;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use tables::{INPUT_OID, column_order, empty_table, plain_column, stored_table};

/// Maximum nesting depth of views.
const MAX_VIEW_DEPTH: usize = 32;

/// The results of [`Definitions::visible_part`], by role, current database and latest catalog.
type VisibilityCache = Mutex<HashMap<(Arc<str>, DatabaseId, atoll_model::CatalogVersion), Option<Arc<Definitions>>>>;

/// The caller of a statement.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    pub identity: &'a Identity,
    pub transition_tables: &'a [TransitionTable],
    /// True for a change that a subscription applies.
    pub(crate) is_replicated: bool,
}

/// The literals of stored definitions are read in UTC and with the default date order.
pub static DEFINITION_SETTINGS: LazyLock<Settings> =
    LazyLock::new(|| Settings { xml_input: XmlInput::Unchecked, ..Settings::default() });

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
    /// The objects that each stored text refers to.
    pub(crate) text_dependencies: std::sync::OnceLock<Vec<system::TextDependencies>>,
    /// The statistics objects of each table that has any.
    pub(crate) correlated_columns: std::sync::OnceLock<HashMap<RelationId, Vec<CorrelatedColumns>>>,
    /// False while the expressions of a table are bound, because resolving their names can lead back to that table.
    binds_computed: bool,
    visible_parts: VisibilityCache,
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
        Definitions {
            catalog,
            translations: Mutex::default(),
            text_dependencies: Default::default(),
            correlated_columns: Default::default(),
            binds_computed: true,
            visible_parts: Mutex::default(),
        }
    }

    /// Like [`Definitions::new`], but binds no generated columns or index expressions. That is enough to bind an
    /// expression over a row, and much cheaper for a table that has many.
    pub fn without_computed(catalog: Arc<Catalog>) -> Self {
        Definitions { binds_computed: false, ..Definitions::new(catalog) }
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
        CatalogSchema::stored(self, self.catalog.schemas().database_of(name.schema())).relation(name)
    }

    /// Returns the catalog's name of a table, fragment or view that was resolved with these definitions.
    pub fn name_of(&self, table: &algebra::Table) -> Option<RelationName> {
        let name = self.catalog.relation_name(RelationId(table.oid))?;
        let is_fragment = name.system_name().is_none() && table.name != name.as_str();
        Some(if is_fragment { name.sibling(&table.name) } else { name.clone() })
    }

    /// Returns any type, including the row type of a view, a partition or a system table.
    ///
    /// # Errors
    /// Those of binding a view's query.
    pub fn type_of(&self, reference: atoll_model::TypeRef) -> Result<Type> {
        let relation = match self.catalog.views().get(&RelationId(reference.oid)) {
            Some(view) => self.relation(&view.name)?,
            None if let Some((table, position)) = self.catalog.placement().fragment_by_oid(reference.oid) => {
                self.relation(&table.name.sibling(&table.fragments[position].name))?
            }
            None => catalogs::by_oid(reference.oid).map(|system| system.definition().clone()),
        };
        user_types::resolve(&self.catalog, reference).or_else(|error| {
            let row = relation.map(|relation| relation.row_type());
            row.and_then(|row| if reference.array { row.array() } else { Some(row) }).ok_or(error)
        })
    }

    /// Returns the source of a table that was resolved with these definitions.
    ///
    /// # Errors
    /// XX000 for a view.
    pub fn source(&self, table: &algebra::Table) -> Result<Source> {
        self.find_source(table)
            .ok_or_else(|| Error::internal(format!("relation \"{}\" has no rows of its own", table.name)))
    }

    /// Like [`Self::source`], for a relation that may be a view.
    pub fn find_source(&self, table: &algebra::Table) -> Option<Source> {
        let Some(stored) = self.catalog.tables().get(&RelationId(table.oid)) else {
            return match catalogs::by_oid(table.oid) {
                Some(system) => Some(Source::System(system)),
                None if self.catalog.sequences().contains_key(&RelationId(table.oid)) => {
                    Some(Source::System(&catalogs::SEQUENCE))
                }
                None => (table.oid == INPUT_OID).then_some(Source::Input),
            };
        };
        if self.catalog.topics().broker_topic(stored.id).is_some() {
            return Some(Source::Broker(stored.clone()));
        }
        let is_fragment = table.name != stored.name.as_str() && table.schema != catalogs::ATOLL;
        Some(match is_fragment.then(|| self.catalog.fragment(stored.name.sibling(&table.name))).flatten() {
            Some((_, position)) => Source::Fragment(stored.clone(), position),
            None => Source::Table(stored.clone()),
        })
    }

    /// Returns the OID under which `pg_class` lists a relation. It does not list those of the schema `atoll`.
    pub(crate) fn class_oid(&self, table: &algebra::Table) -> Option<u32> {
        if table.schema == catalogs::ATOLL || table.oid == INPUT_OID {
            return None;
        }
        match self.find_source(table) {
            Some(Source::Fragment(stored, position)) => Some(stored.fragments[position].oid()),
            _ => Some(table.oid),
        }
    }

    /// Checks that a table can be read. The binder does not, because a refresh must be able to name its target.
    ///
    /// # Errors
    /// 55000 for a materialized view that has not been populated.
    pub fn check_populated(&self, table: &algebra::Table) -> Result<()> {
        if self.catalog.materialized().get(&RelationId(table.oid)).is_none_or(|view| view.as_of.is_some()) {
            return Ok(());
        }
        let message = format!("materialized view \"{}\" has not been populated", table.name);
        Err(Error::new(ErrorKind::NotInPrerequisiteState, message).hint("Use the REFRESH MATERIALIZED VIEW command."))
    }
}

/// The definitions while one statement is bound.
pub struct CatalogSchema<'a> {
    definitions: &'a Definitions,
    path: SearchPath,
    stored_path: SearchPath,
    uses_stored_path: Cell<bool>,
    /// True if only stored definitions may use user-defined routines, operators and casts.
    built_ins_only: bool,
    is_check_only: bool,
    input: Option<Arc<algebra::Table>>,
    user_operators: std::cell::OnceCell<atoll_sql::bind::UserOperators>,
    variables: Option<&'a dyn atoll_sql::bind::Variables>,
    caller: Option<Caller<'a>>,
    /// The number of views whose translation is waiting for this one.
    enclosing_views: usize,
    /// The greatest view depth of the relations that have been resolved.
    view_depth: Cell<usize>,
    /// What the statement's literals depend on, if their values are fixed when it is bound.
    literal_dependency: Option<Cell<LiteralDependency>>,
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

    /// Applies the policies for a role.
    pub(crate) fn for_role(self, caller: Option<Caller<'a>>) -> Self {
        CatalogSchema { caller, ..self }
    }

    /// Hides user-defined routines, operators and casts from the statement's own text.
    pub(crate) fn with_built_ins_only(self, built_ins_only: bool) -> Self {
        CatalogSchema { built_ins_only, ..self }
    }

    /// Chooses whether the values of literals such as `'now'` are fixed when the statement is bound.
    pub(crate) fn with_fixed_literals(self, are_fixed: bool) -> Self {
        CatalogSchema { literal_dependency: are_fixed.then(Cell::default), ..self }
    }

    /// Returns what the fixed literals so far depend on.
    pub(crate) fn literal_dependency(&self) -> LiteralDependency {
        self.literal_dependency.as_ref().map(Cell::get).unwrap_or_default()
    }

    fn hides_user_code(&self) -> bool {
        self.built_ins_only && !self.uses_stored_path.get()
    }

    /// Returns the search path.
    pub fn path(&self) -> &SearchPath {
        if self.uses_stored_path.get() { &self.stored_path } else { &self.path }
    }

    pub(crate) fn with_path(definitions: &'a Definitions, path: SearchPath) -> Self {
        CatalogSchema {
            definitions,
            stored_path: SearchPath::stored(&definitions.catalog, path.database()),
            path,
            uses_stored_path: Cell::new(false),
            built_ins_only: false,
            is_check_only: false,
            input: None,
            variables: None,
            user_operators: std::cell::OnceCell::new(),
            caller: None,
            enclosing_views: 0,
            view_depth: Cell::new(0),
            literal_dependency: None,
        }
    }

    /// Lets the statement read the variables of a routine.
    #[must_use]
    pub fn with_variables(self, variables: &'a dyn atoll_sql::bind::Variables) -> Self {
        CatalogSchema { variables: Some(variables), ..self }
    }

    /// Declares that the statement is only checked. Its plan must not run.
    #[must_use]
    pub fn for_check(self) -> Self {
        CatalogSchema { is_check_only: true, ..self }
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
        if let Some(sequence) = catalog.sequence(name) {
            let columns = catalogs::SEQUENCE.definition().columns.clone();
            let table = algebra::Table {
                columns,
                ..empty_table(sequence.id.0, catalog.schemas().name_of(name.schema()), name)
            };
            return Ok(Some(Translation { table: Arc::new(table), view_depth: 0 }));
        }
        let fragment = catalog.fragment(name);
        let Some(table) = catalog.table(name).or(fragment.map(|(table, _)| table)) else {
            return catalog.view(name).map(|view| self.view(view).map_err(Error::without_position)).transpose();
        };
        let (schema, name) = names::qualified(catalog, name);
        let mut translated = stored_table(catalog, table, schema, name)?;
        if let Some((_, position)) = fragment.filter(|(_, position)| table.has_own_order(*position)) {
            translated.column_order = column_order(table, position);
            translated.row_type_oid = Some(table.fragments[position].oid());
        }
        Ok(Some(Translation { table: self.with_computed(table, translated), view_depth: 0 }))
    }

    /// Adds the generated columns and the indexes to the translation of a table.
    fn with_computed(&self, table: &Table, mut translated: algebra::Table) -> Arc<algebra::Table> {
        let catalog = self.catalog();
        indexes::add_indexes(catalog, table, &mut translated);
        if self.definitions.binds_computed && table.has_computed_columns() {
            let plain = Definitions::without_computed(catalog.clone());
            let schema = CatalogSchema::stored(&plain, catalog.schemas().database_of(table.name.schema()));
            let context = Context { schema: &schema, settings: &DEFINITION_SETTINGS, text: "" };
            translated.computed = ComputedBinder { context, catalog, table, row: Arc::new(translated.clone()) }.bind();
            indexes::hide_other_sort_keys(table, &mut translated);
        }
        Arc::new(translated)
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
        let columns = columns.map(|(index, column)| algebra::Column {
            collation: column.collation,
            ..plain_column(view.columns.get(index).map_or(column.name, Name::from), column.ty)
        });
        let table = empty_table(view.id.0, self.catalog().schemas().name_of(view.name.schema()), &view.name);
        let table = algebra::Table { columns: columns.collect(), view: Some(query), ..table };
        Ok(Translation { table: Arc::new(table), view_depth: schema.view_depth.get() + 1 })
    }
}

impl Schema for CatalogSchema<'_> {
    fn database(&self) -> &str {
        self.catalog().databases().name_of(self.path.database())
    }

    fn search_path(&self) -> &[Name] {
        self.path().names()
    }

    fn use_stored_path(&self, is_used: bool) -> bool {
        self.uses_stored_path.replace(is_used)
    }

    fn stored_object(&self, ty: atoll_sql::catalog::TypeId, name: &str) -> Option<u32> {
        let path = self.uses_stored_path.get().then(|| self.path().clone())?;
        system::lookup::find(&system::Reader::new(self.definitions, path), ty, name).ok()
    }

    fn has_schema(&self, name: &str) -> bool {
        names::is_system_schema(name) || !matches!(self.path().schema(self.catalog(), name), Ok(None))
    }

    fn table(&self, schema: &str, name: &str) -> Result<Option<Arc<algebra::Table>>> {
        if let Some(system) = names::is_system_schema(schema).then(|| catalogs::by_name(schema, name)).flatten() {
            return Ok(Some(system.definition().clone()));
        }
        let Some(name) = self.path().relation(self.catalog(), Some(schema), name)? else { return Ok(None) };
        if self.caller.is_some_and(|caller| caller.identity.restricts_views) && self.catalog().view(&name).is_some() {
            let message = format!("access to non-system view \"{name}\" is restricted");
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
        }
        self.relation(&name)
    }

    fn user_type(&self, schema: &str, name: &str) -> Result<Option<Type>> {
        let schema = self.path().schema(self.catalog(), schema)?;
        schema.map_or(Ok(None), |schema| user_types::named(self.catalog(), schema, name))
    }

    fn routines(&self, schema: &str, name: &str) -> Result<Vec<Arc<algebra::Routine>>> {
        if self.hides_user_code() {
            return Ok(Vec::new());
        }
        let catalog = self.catalog();
        let Some(schema) = self.path().schema(catalog, schema)? else { return Ok(Vec::new()) };
        // An overload can have the row type of the view that is being translated. The limit on the depth of views ends
        // that recursion, and the view then does not see the overload.
        let overloads = catalog.routines().named(&RelationName::new(schema, name)).filter(|routine| {
            let mut views = routine.types().filter_map(|ty| catalog.views().get(&RelationId(ty.oid)));
            views.all(|view| self.relation(&view.name).is_ok())
        });
        overloads
            .map(|routine| crate::signatures::translate(catalog, routine, &|ty| self.definitions.type_of(ty)))
            .collect()
    }

    fn user_operators(&self) -> Option<&atoll_sql::bind::UserOperators> {
        if self.hides_user_code() {
            return None;
        }
        Some(
            self.user_operators
                .get_or_init(|| crate::signatures::user_operators(self.catalog(), self.path().database())),
        )
    }

    fn variables(&self) -> Option<&dyn atoll_sql::bind::Variables> {
        self.variables
    }

    fn input(&self) -> Option<&Arc<algebra::Table>> {
        self.input.as_ref()
    }

    fn default_collation(&self) -> Option<Collation> {
        Collation::of_database(self.catalog().databases().get(&self.path.database())?.locale.as_ref()?)
    }

    fn has_collated_columns(&self) -> bool {
        self.catalog().tags().any(Tag::Collated)
    }

    fn field_collation(&self, table: u32, index: usize) -> Option<Collation> {
        let entry = system::members::TableEntry::find(self.catalog(), table)?;
        crate::collations::of_column(self.catalog(), entry.columns().get(index)?)
    }

    fn extension_schema(&self, extension: &str) -> Option<&str> {
        let installed = self.catalog().extension(self.path.database(), extension)?;
        Some(self.catalog().schemas().name_of(installed.name.schema()))
    }

    fn collation(&self, schema: &str, name: &str) -> Result<Option<Collation>> {
        let Some(schema) = self.path().schema(self.catalog(), schema)? else { return Ok(None) };
        Ok(self.catalog().collations().named(&RelationName::new(schema, name)).map(|found| Collation::defined(found)))
    }

    fn has_search_objects(&self) -> bool {
        self.catalog().auxiliaries().have_text_search(self.path.database())
    }

    fn search_object(&self, ty: atoll_sql::catalog::TypeId, name: &str) -> Option<atoll_sql::types::Datum> {
        let path = self.has_search_objects().then(|| self.path().clone())?;
        system::auxiliaries::search_object(&system::Reader::new(self.definitions, path), ty, name)
    }

    fn search_definition(&self, oid: u32) -> Option<String> {
        system::auxiliaries::search_definition(self.catalog(), self.path.database(), oid)
    }

    fn extensions(&self) -> Option<&dyn Extensions> {
        Some(&DataFusionFunctions)
    }

    fn is_check_only(&self) -> bool {
        self.is_check_only
    }

    fn table_oid(&self, table: &algebra::Table) -> TableOid {
        match self.definitions.find_source(table) {
            Some(Source::Fragment(stored, position)) if stored.fragments[position].bounds.declared_key().is_none() => {
                TableOid::Fixed(stored.fragments[position].oid())
            }
            Some(Source::Table(stored) | Source::Fragment(stored, _))
                if self.catalog().placement().has_declared_fragments(&stored) =>
            {
                TableOid::PartitionKey(PartitionKeys::new(&stored, table).inputs().collect())
            }
            _ => TableOid::Fixed(table.oid),
        }
    }

    fn catalog_row_version(&self, table: &algebra::Table) -> Option<u32> {
        // PostgreSQL reserves the IDs below 3.
        system::definitions::is_catalog_table(table.oid).then(|| (self.catalog().version().0 as u32).saturating_add(3))
    }

    fn rules(&self) -> Option<&dyn atoll_sql::bind::Rules> {
        Some(self)
    }

    fn has_session_function(&self, function: &Function) -> bool {
        functions::exists(function)
    }

    fn is_routine(&self, function: &Function) -> bool {
        functions::routines::is_routine(function)
    }

    fn definition_settings(&self) -> Option<&Settings> {
        Some(&DEFINITION_SETTINGS)
    }

    fn quotes_all_identifiers(&self) -> bool {
        self.caller.is_some_and(|caller| caller.identity.quotes_all_identifiers)
    }

    fn fix_literal(&self, dependency: LiteralDependency) -> bool {
        let Some(so_far) = &self.literal_dependency else { return false };
        so_far.set(so_far.get().max(dependency));
        true
    }
}

fn check_view_depth(depth: usize) -> Result<()> {
    if depth > MAX_VIEW_DEPTH {
        return Err(Error::new(ErrorKind::ProgramLimit, "views are nested too deeply"));
    }
    Ok(())
}
