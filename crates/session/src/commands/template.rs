//! CREATE DATABASE, which can copy a template: it runs the template's `atoll.definitions` and inserts its rows.
//!
//! Invariants:
//! - The copy is one transaction, which excludes all other DDL and all writes to the template.
//! - The definitions run as the bootstrap role, so rows are inserted only after every object has its owner. Otherwise
//!   a function in an index or a constraint would run with that role's privileges.

use super::{create_large_object_tables, data_steps, materialized, namespaces};
use crate::ddl;
use crate::settings::Settings;
use crate::statement::StatementContext;
use atoll_model::{
    BOOTSTRAP_ROLE, Catalog, CatalogCommand, Column, DatabaseId, DdlScope, Error, Footprint, PUBLIC_SCHEMA,
    RelationName, Result, Securable, Table, large_object_table, large_object_tables,
};
use atoll_ports::session::Execution;
use atoll_query::row::BindOptions;
use atoll_query::system::definitions::is_embedded;
use atoll_query::{datums, names, user_types};
use atoll_sql::syntax::tree::{ConstraintKind, Dml, Statement, TableAction, TableSource, UtilityOption};
use atoll_sql::syntax::{self, parse_query, quote_identifier};
use atoll_sql::types::{self, Datum};
use std::sync::Arc;

/// The settings with which the definitions are printed and run, whatever those of the session are.
const SETTINGS: [(&str, &str); 6] = [
    ("check_function_bodies", "off"),
    ("client_min_messages", "error"),
    ("DateStyle", "ISO, MDY"),
    ("extra_float_digits", "1"),
    ("IntervalStyle", "postgres"),
    ("restrict_nonsystem_relation_kind", ""),
];

/// Runs the statement `CREATE DATABASE name options`, which was parsed from `text`.
pub(super) async fn create_database(
    cx: &StatementContext,
    statement: &Statement,
    name: &str,
    options: &[UtilityOption],
    text: &str,
) -> Result<Execution> {
    // Binding checks the privileges.
    cx.with_binder(|binder| ddl::bind(statement, binder))?;
    let find_template = || ddl::template_of(&cx.catalog(), options).map(|found| found.map(|own| own.id));
    if let Some(template) = find_template()? {
        namespaces::wait_until_unused(cx, template, "source database", false).await?;
        cx.txn.lock_footprint(&Footprint { scope: DdlScope::Catalog, ..Footprint::default() }).await?;
    }
    // The name may have passed to another database before the lock was granted.
    let template = find_template()?;
    let execution = Box::pin(namespaces::run_ddl(cx, statement, text)).await?;
    let Some(template) = template else { return Ok(execution) };
    let catalog = cx.catalog();
    let created = catalog.databases().named(name).ok_or_else(|| Error::internal("the new database is missing"))?;
    let copy = DatabaseCopy { source: context_in(cx, template)?, target: context_in(cx, created.id)? };
    let context = format!("copying database \"{}\"", catalog.databases().name_of(template));
    Box::pin(copy.run()).await.map_err(|error| error.without_position().within(context))?;
    Ok(execution)
}

/// Returns the context of the bootstrap role in a database.
fn context_in(cx: &StatementContext, database: DatabaseId) -> Result<StatementContext> {
    let mut settings = Settings::clone(cx.settings());
    settings.restrict_to(BOOTSTRAP_ROLE, true);
    settings.set_database(database);
    settings.use_stored_path();
    SETTINGS.into_iter().try_for_each(|(name, value)| settings.set(name, Some(value)))?;
    Ok(cx.with_settings(Arc::new(settings)))
}

/// The copy of a template into an empty database.
struct DatabaseCopy {
    source: StatementContext,
    target: StatementContext,
}

impl DatabaseCopy {
    async fn run(&self) -> Result<()> {
        let tables = self.lock_template().await?;
        let script = self.script().await?;
        let mut postponed = vec![];
        for text in &script {
            for parsed in parse_definition(text)? {
                if follows_rows(&parsed.statement) {
                    postponed.push((parsed.statement, text));
                } else {
                    self.define(parsed.statement, text).await?;
                }
            }
        }
        self.copy_tables(tables).await?;
        for (statement, text) in postponed {
            self.define(statement, text).await?;
        }
        self.copy_sequences().await?;
        self.copy_large_objects().await
    }

    fn is_in_template(&self, catalog: &Catalog, name: &RelationName) -> bool {
        let schemas = catalog.schemas();
        name.system_name().is_none()
            && !schemas.is_temporary(name.schema())
            && schemas.database_of(name.schema()) == self.source.identity().database
    }

    /// Returns the name that the copy of a relation has.
    fn copied_name(&self, name: &RelationName) -> Result<RelationName> {
        let catalog = self.target.catalog();
        let schemas = catalog.schemas();
        let schema = schemas.named(self.target.identity().database, schemas.name_of(name.schema()));
        schema.map(|schema| RelationName::new(schema.id, name)).ok_or_else(|| ddl::undefined_table(name))
    }

    /// Checks that the template can be copied, and returns its tables after locking them against writes.
    async fn lock_template(&self) -> Result<Vec<Arc<Table>>> {
        let catalog = self.source.catalog();
        let identity = self.source.identity();
        let database = identity.database;
        if identity.temporary_schema.as_ref().is_some_and(|name| catalog.schemas().named(database, name).is_some()) {
            return Err(Error::unsupported("cannot copy a database in which the session has used temporary objects")
                .hint("Connect to another database."));
        }
        if database == DatabaseId::DEFAULT && !catalog.endpoints().is_empty() {
            return Err(Error::unsupported("cannot copy a database that has endpoints"));
        }
        let tables = catalog.tables().values().filter(|table| self.is_in_template(&catalog, &table.name));
        let tables: Vec<Arc<Table>> = tables.cloned().collect();
        tables.iter().try_for_each(|table| check_can_copy(&catalog, table))?;
        let mut locked: Vec<RelationName> = tables.iter().map(|table| table.name.clone()).collect();
        locked.extend(large_object_tables(database).map(|table| table.name));
        data_steps::lock(&self.source, &locked).await?;
        self.source.txn.set_reads_announced(false);
        Ok(tables)
    }

    /// Returns the statements that give the new database the template's objects.
    async fn script(&self) -> Result<Vec<String>> {
        let query = parse_query("SELECT statement FROM atoll.definitions ORDER BY position")?;
        let options = BindOptions { built_ins_only: true, ..BindOptions::default() };
        let plan = self.source.bind(&Dml::from(query), options)?;
        let rows = self.source.rows(&plan, &[]).await?;
        let [before, after] = self.public_schema_statements();
        let mut script = vec![before];
        for value in rows.iter().flatten() {
            script.push(value.get::<&str>()?.to_owned());
        }
        script.push(after);
        Ok(script)
    }

    /// Returns the statements that precede and follow the definitions, which assume that the bootstrap role owns a
    /// schema `public`. As in PostgreSQL, that schema passes from the owner of the template to the owner of the copy.
    fn public_schema_statements(&self) -> [String; 2] {
        let catalog = self.source.catalog();
        let security = catalog.security();
        let template = self.source.identity().database;
        let Some(public) = catalog.schemas().named(template, PUBLIC_SCHEMA) else {
            return ["DROP SCHEMA public".to_owned(), String::new()];
        };
        let mut owner = security.owner(Securable::Schema(public.id));
        if owner == security.owner(Securable::Database(template)) {
            owner = security.owner(Securable::Database(self.target.identity().database));
        }
        [BOOTSTRAP_ROLE, owner].map(|role| format!("ALTER SCHEMA public OWNER TO {}", quote_identifier(role)))
    }

    /// Runs a definition in the new database. No event trigger fires, and a materialized view stays empty.
    async fn define(&self, statement: Statement, text: &str) -> Result<()> {
        let cx = &self.target;
        match statement {
            Statement::CreateSite { .. } | Statement::RefreshMaterializedView { .. } => Ok(()),
            Statement::CreateTable(mut create) if create.query.is_some() => {
                create.query.iter_mut().for_each(|query| query.with_data = false);
                let Some(TableSource::Query(query)) = create.query.as_ref().map(|query| &query.source) else {
                    return Err(Error::internal("a materialized view has no query"));
                };
                let plan = cx.bind(&Dml::Query(query.clone()), BindOptions { text, ..BindOptions::default() })?;
                Box::pin(materialized::create_table_as(cx, &create, text, &plan, &[])).await.map(drop)
            }
            other => Box::pin(namespaces::run_ddl(cx, &other, text)).await.map(drop),
        }
    }

    async fn copy_tables(&self, tables: Vec<Arc<Table>>) -> Result<()> {
        let catalog = self.target.catalog();
        let mut pairs = vec![];
        for table in tables {
            let copy = catalog.table(self.copied_name(&table.name)?).cloned();
            pairs.push((copy.ok_or_else(|| ddl::undefined_table(&table.name))?, table));
        }
        // In the order of creation, a co-located table follows its parent.
        pairs.sort_by_key(|(copy, _)| copy.id);
        for (copy, table) in &pairs {
            if let Some(view) = catalog.materialized().get(&table.id) {
                if view.as_of.is_none() {
                    continue;
                }
                self.target.txn.apply(CatalogCommand::Refresh { name: copy.name.clone(), as_of: view.as_of }).await?;
            }
            Box::pin(self.copy_rows(table, copy)).await?;
        }
        Ok(())
    }

    async fn copy_rows(&self, table: &Table, copy: &Table) -> Result<()> {
        let catalog = self.source.catalog();
        let (schema, name) = names::qualified(&catalog, &table.name);
        let query = parse_query(&format!("SELECT * FROM {}.{}", quote_identifier(schema), quote_identifier(name)))?;
        let plan = data_steps::bind(&self.source, &Dml::from(query), self.source.identity(), true)?;
        let mut rows = self.source.rows(&plan, &[]).await?;
        if rows.is_empty() {
            return Ok(());
        }
        convert_user_types(&catalog, copy, &mut rows)?;
        let as_owner = self.target.restricted_to(catalog.security().owner_of(copy.id));
        let columns = materialized::output(&plan);
        materialized::populate(&as_owner, self.target.identity(), &copy.name, columns, rows).await.map(drop)
    }

    async fn copy_sequences(&self) -> Result<()> {
        let catalog = self.source.catalog();
        let counters = self.source.shared.cluster.sequences();
        let mut sequences: Vec<_> = catalog.sequences().values().collect();
        sequences.retain(|sequence| self.is_in_template(&catalog, &sequence.name));
        for sequence in sequences {
            let copy = catalog.sequence(self.copied_name(&sequence.name)?);
            let copy = copy.ok_or_else(|| ddl::undefined_table(&sequence.name))?;
            let (value, is_called) = counters.sequence_position(sequence.id).await?;
            counters.set_sequence(copy.id, value, is_called).await?;
        }
        Ok(())
    }

    async fn copy_large_objects(&self) -> Result<()> {
        let template = self.source.identity().database;
        if self.source.catalog().table(large_object_table(template, "objects")).is_none() {
            return Ok(());
        }
        Box::pin(create_large_object_tables(&self.target)).await?;
        for (table, copy) in
            std::iter::zip(large_object_tables(template), large_object_tables(self.target.identity().database))
        {
            let text = format!("INSERT INTO {} SELECT * FROM {}", copy.name.as_str(), table.name.as_str());
            let Some(Statement::Dml(insert)) = syntax::parse(&text)?.pop().map(|parsed| parsed.statement) else {
                return Err(Error::internal("the copy of large objects is not an INSERT"));
            };
            Box::pin(data_steps::run(&self.target, &insert)).await?;
        }
        Ok(())
    }
}

fn check_can_copy(catalog: &Catalog, table: &Table) -> Result<()> {
    let reason = if catalog.topics().contains_key(&table.id) {
        "It is a topic."
    } else if table.leaderless().is_some() {
        "It is leaderless."
    } else if !is_embedded(catalog, table) {
        "It is stored in an external database."
    } else if table.columns.iter().any(Column::holds_object_ids) {
        "It has a column of regclass or a similar type, and the copied objects get new OIDs."
    } else {
        return Ok(());
    };
    Err(Error::unsupported(format!("cannot copy table \"{}\"", table.name)).detail(reason))
}

/// Parses a row of `atoll.definitions`. Only that of a materialized view has several statements. In any other, a second
/// one could only come from a name that was not quoted, and must not run as the bootstrap role.
fn parse_definition(text: &str) -> Result<Vec<syntax::Parsed>> {
    let statements = syntax::parse(text)?;
    match statements.as_slice() {
        [first, _, ..] if !matches!(&first.statement, Statement::CreateTable(create) if create.query.is_some()) => {
            Err(Error::internal("a definition of the template has several statements"))
        }
        _ => Ok(statements),
    }
}

/// Returns true for a definition that must run after the rows are copied. Foreign keys can form cycles, rows can
/// violate a constraint that is NOT VALID, and a comment can be on either.
fn follows_rows(statement: &Statement) -> bool {
    match statement {
        Statement::AlterTable(alter) => alter.actions.iter().any(|action| {
            matches!(action, TableAction::AddConstraint(own)
                if matches!(own.kind, ConstraintKind::Check(_) | ConstraintKind::ForeignKey(_)))
        }),
        other => matches!(other, Statement::Comment { .. }),
    }
}

/// Gives the values of user-defined types the types of `copy`. Those can have other stored forms, for example if a
/// label of an enum type has been renamed.
fn convert_user_types(catalog: &Catalog, copy: &Table, rows: &mut [Vec<Datum>]) -> Result<()> {
    let settings = types::Settings::default();
    for (index, position) in datums::visible_positions(copy).into_iter().enumerate() {
        let column = &copy.columns[position];
        if column.declared.is_some_and(|declared| declared.ty.object().is_some()) {
            let ty = user_types::column_type(catalog, column)?;
            for row in rows.iter_mut().filter(|row| !matches!(row[index], Datum::Null)) {
                row[index] = Datum::parse(&row[index].try_to_text(&settings)?, &ty, &settings)?;
            }
        }
    }
    Ok(())
}
