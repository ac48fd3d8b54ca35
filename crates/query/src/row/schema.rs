//! The catalog as the binder sees it.
//!
//! Invariant: a relation that the row executor cannot read, such as a system catalog, is omitted and never replaced by
//! another one of the same name.

use super::functions;
use crate::datums;
use crate::read::{DATABASE, PUBLIC};
use atoll_model::{Catalog, ColumnId, Error, Generated, Result, SYSTEM_SCHEMA, Table, View};
use atoll_sql::algebra::{self, ColumnDefault, UniqueKey};
use atoll_sql::bind::{Context, Schema};
use atoll_sql::catalog::Function;
use atoll_sql::syntax::tree::{Dml, Name};
use atoll_sql::syntax::{parse_expression, parse_query};
use atoll_sql::types::Settings;
use parking_lot::Mutex;
use std::cell::Cell;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

const SYSTEM_SCHEMAS: [&str; 3] = ["pg_catalog", "information_schema", "atoll"];
/// Maximum nesting depth of views.
const MAX_VIEW_DEPTH: usize = 32;

static SEARCH_PATH: [Name; 1] = [Name::new_static(PUBLIC)];
/// The literals of stored definitions are read in UTC and with the default date order.
static DEFINITION_SETTINGS: LazyLock<Settings> = LazyLock::new(Settings::default);

/// The tables and views of one catalog, each translated when it is first used.
pub(crate) struct Definitions {
    catalog: Arc<Catalog>,
    /// `None` for a relation that is omitted.
    translated: Mutex<HashMap<String, Option<Arc<algebra::Table>>>>,
}

impl Definitions {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Self {
        Definitions { catalog, translated: Mutex::default() }
    }
}

/// The definitions while one statement is bound.
pub(super) struct CatalogSchema<'a> {
    definitions: &'a Definitions,
    view_depth: usize,
    has_omitted: Cell<bool>,
}

impl<'a> CatalogSchema<'a> {
    pub(super) fn new(definitions: &'a Definitions) -> Self {
        CatalogSchema { definitions, view_depth: 0, has_omitted: Cell::new(false) }
    }

    pub(super) fn catalog(&self) -> &Arc<Catalog> {
        &self.definitions.catalog
    }

    /// Returns true if the binder has asked for a relation that may exist but is omitted.
    pub(super) fn has_omitted_relations(&self) -> bool {
        self.has_omitted.get()
    }

    fn translate(&self, name: &str) -> Option<Arc<algebra::Table>> {
        if let Some(translated) = self.definitions.translated.lock().get(name) {
            return translated.clone();
        }
        let catalog = self.catalog();
        let is_unpopulated = catalog.materialized(name).is_some_and(|view| view.as_of.is_none());
        let translated = match (catalog.table(name), catalog.view(name)) {
            (Some(table), _) if !is_unpopulated && catalog.broker_topic(table.id).is_none() => stored_table(table).ok(),
            (_, Some(view)) if self.view_depth < MAX_VIEW_DEPTH => self.view(view).ok(),
            (_, Some(_)) => return None,
            _ => None,
        };
        self.definitions.translated.lock().entry(name.to_owned()).or_insert(translated.map(Arc::new)).clone()
    }

    fn view(&self, view: &View) -> Result<algebra::Table> {
        let query = parse_query(&view.query)?;
        let schema = CatalogSchema { view_depth: self.view_depth + 1, ..CatalogSchema::new(self.definitions) };
        let context = Context { schema: &schema, settings: &DEFINITION_SETTINGS, text: &view.query };
        let plan = context.statement(&Dml::Query(Box::new(query.clone())), &[])?;
        let columns = plan.output.into_iter().flatten().enumerate().map(|(index, column)| algebra::Column {
            name: view.columns.get(index).map_or(column.name, Name::from),
            ty: column.ty,
            not_null: false,
            default: None,
        });
        Ok(algebra::Table { columns: columns.collect(), view: Some(query), ..empty_table(view.id.0, &view.name) })
    }
}

impl Schema for CatalogSchema<'_> {
    fn database(&self) -> &str {
        DATABASE
    }

    fn search_path(&self) -> &[Name] {
        &SEARCH_PATH
    }

    fn has_schema(&self, name: &str) -> bool {
        name == PUBLIC || SYSTEM_SCHEMAS.contains(&name)
    }

    fn table(&self, schema: &str, name: &str) -> Option<Arc<algebra::Table>> {
        let may_be_system_table = name.starts_with("pg_") || name.starts_with(SYSTEM_SCHEMA);
        let table = match schema {
            PUBLIC if !may_be_system_table && !self.catalog().names.contains_key(name) => return None,
            PUBLIC if !may_be_system_table => self.translate(name),
            "pg_catalog" if !may_be_system_table => return None,
            _ if !self.has_schema(schema) => return None,
            _ => None,
        };
        self.has_omitted.set(self.has_omitted.get() || table.is_none());
        table
    }

    fn has_session_function(&self, function: &Function) -> bool {
        functions::exists(function)
    }

    fn definition_settings(&self) -> Option<&Settings> {
        Some(&DEFINITION_SETTINGS)
    }
}

/// Returns the positions of the columns that statements can name. The binder numbers only these.
pub(super) fn visible_positions(table: &Table) -> Vec<usize> {
    (0..table.columns.len()).filter(|position| !table.columns[*position].hidden).collect()
}

fn empty_table(oid: u32, name: &str) -> algebra::Table {
    let (schema, name) = (Name::new_static(PUBLIC), Name::from(name));
    let (columns, unique_keys, indexes, checks) = Default::default();
    algebra::Table { oid, schema, name, columns, unique_keys, indexes, checks, view: None }
}

fn stored_table(table: &Table) -> Result<algebra::Table> {
    let visible: Vec<_> = table.columns.iter().filter(|column| !column.hidden).collect();
    let index_of = |id: &ColumnId| visible.iter().position(|column| column.id == *id);
    let mut translated = empty_table(table.id.0, &table.name);
    for column in &visible {
        let default = match (&column.generated, &column.default) {
            (Some(Generated::Always(id)), _) => Some(ColumnDefault::Identity { sequence: id.0, always: true }),
            (Some(Generated::ByDefault(id)), _) => Some(ColumnDefault::Identity { sequence: id.0, always: false }),
            (None, Some(text)) => Some(ColumnDefault::Expression(parse_expression(text)?)),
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
        translated.checks.push((Name::from(&check.name), parse_expression(&check.expression)?));
    }
    translated.checks.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(translated)
}
