//! Binds IMPORT FOREIGN SCHEMA, which adopts the tables of an external database as single-fragment tables. Their rows
//! stay in that database.
//!
//! Invariant: either all requested tables are adopted or none. The external database continues to enforce its own CHECK
//! constraints, foreign keys, partial indexes and triggers. If a table requires a feature that Atoll lacks, the error
//! names the table and column.

use crate::ddl::clauses::{expression, types};
use crate::ddl::table_parts::column::plain;
use crate::ddl::table_parts::sequence;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{
    CatalogCommand, Error, ErrorKind, NewColumn, NewFragmentation, NewIndex, NewSequence, NewTable, RelationName,
    Result, Site, SiteEngine,
};
use atoll_ports::site::{SiteColumn, SiteTable};
use atoll_query::user_types::ColumnType;
use atoll_sql::syntax::tree::{ImportFilter, ImportForeignSchema, QualifiedName, TableReference};
use atoll_sql::syntax::{build, parse_expression};

/// Maximum number of reasons listed in one error.
const MAX_REASONS: usize = 20;

/// Rejects unsupported clauses. Call it before asking the site for its tables.
pub(crate) fn check_import(import: &ImportForeignSchema) -> Result<()> {
    let ImportForeignSchema { schema: _, tables, server: _, into: _, options } = import;
    if !options.is_empty() {
        return Err(Error::unsupported("OPTIONS is not supported in IMPORT FOREIGN SCHEMA"));
    }
    if listed_tables(tables).iter().any(|table| table.only || !table.name.qualifiers.is_empty()) {
        return Err(Error::unsupported("ONLY and qualified names are not supported in IMPORT FOREIGN SCHEMA"));
    }
    Ok(())
}

fn listed_tables(filter: &ImportFilter) -> &[TableReference] {
    match filter {
        ImportFilter::All => &[],
        ImportFilter::LimitTo(tables) | ImportFilter::Except(tables) => tables,
    }
}

/// Binds the statement, given the tables that the site reported for the schema. If some cannot be imported, the error
/// gives the reason for each.
pub(crate) fn import_schema(
    binder: &Binder<'_>,
    site: &Site,
    import: &ImportForeignSchema,
    tables: &[SiteTable],
) -> Result<BoundDdl> {
    let binder = &Binder { exact_types: binder.exact_types && site.engine != SiteEngine::Mysql, ..*binder };
    let schema = import.schema.as_str();
    let listed: Vec<&str> = listed_tables(&import.tables).iter().map(|table| table.name.name.as_str()).collect();
    if let Some(name) = listed.iter().find(|name| tables.iter().all(|table| table.name != **name)) {
        let message = format!("table \"{schema}.{name}\" does not exist at site \"{}\"", site.name);
        return Err(Error::new(ErrorKind::UndefinedTable, message));
    }
    let imports_listed = matches!(import.tables, ImportFilter::LimitTo(_));
    let is_selected = |table: &&SiteTable| listed.contains(&table.name.as_str()) == imports_listed;
    let mut bound = BoundDdl::empty("IMPORT FOREIGN SCHEMA");
    let mut reasons = vec![];
    let mut rejected = vec![];
    for table in tables.iter().filter(is_selected) {
        if let Some(problem) = table.problem.as_ref().filter(|_| !imports_listed) {
            bound.notice("00000", format!("skipping \"{schema}.{}\" because {problem}", table.name));
            continue;
        }
        let qualifiers = import.into.iter().cloned().collect();
        let name = binder.new_name(&QualifiedName { qualifiers, ..build::name(&table.name) })?;
        match import_table(binder, site, schema, table, &name) {
            Ok(new) => bound.apply(CatalogCommand::CreateTable(Box::new(new))),
            Err(reason) => {
                reasons.push(format!("{}: {reason}", table.name));
                rejected.push(format!("\"{}\"", table.name.replace('"', "\"\"")));
            }
        }
    }
    if reasons.is_empty() {
        return Ok(bound);
    }
    let omitted_count = reasons.len().saturating_sub(MAX_REASONS);
    reasons.truncate(MAX_REASONS);
    if omitted_count > 0 {
        reasons.push(format!("and {omitted_count} more"));
    }
    let tables = if rejected.len() == 1 { "table" } else { "tables" };
    Err(Error::unsupported(format!(
        "{} {tables} of schema \"{schema}\" of site \"{}\" cannot be imported",
        rejected.len(),
        site.name
    ))
    .detail(reasons.join("\n"))
    .hint(format!("Use EXCEPT ({}) to skip them.", rejected.join(", "))))
}

/// Converts one table, or returns the reason why it cannot be imported.
fn import_table(
    binder: &Binder<'_>,
    site: &Site,
    schema: &str,
    table: &SiteTable,
    name: &RelationName,
) -> Result<NewTable, String> {
    if let Some(problem) = &table.problem {
        return Err(problem.clone());
    }
    if binder.catalog.names().contains_key(name) {
        return Err("relation already exists".into());
    }
    let columns = table.columns.iter().map(|column| {
        import_column(binder, name, column).map_err(|reason| format!("column \"{}\" {reason}", column.name))
    });
    let columns = columns.collect::<Result<Vec<NewColumn>, String>>()?;
    let all_not_null = |names: &Vec<String>| {
        names.iter().all(|name| table.columns.iter().any(|column| column.name == *name && column.not_null))
    };
    let mut unique = table.unique.clone();
    let key = match (&table.key, unique.iter().position(all_not_null)) {
        (Some(key), _) => key.clone(),
        // A unique index on NOT NULL columns can serve as the primary key.
        (None, Some(position)) => unique.remove(position),
        (None, None) => return Err("no primary key or unique index on NOT NULL columns".into()),
    };
    Ok(NewTable {
        primary_key: Some((None, key)),
        uniques: unique
            .into_iter()
            .map(|columns| NewIndex { unique: true, constraint: true, ..NewIndex::new(columns) })
            .collect(),
        fragmentation: NewFragmentation::Replicated,
        sites: vec![site.name.clone()],
        adopted: Some(format!("{schema}.{}", table.name)),
        ..NewTable::new(name, columns)
    })
}

fn import_column(binder: &Binder<'_>, name: &RelationName, column: &SiteColumn) -> Result<NewColumn, String> {
    let ty = column.ty.as_ref().and_then(|ty| types::for_new_column(ty, binder.exact_types).ok());
    let Some(ty) = ty else { return Err(format!("has unsupported type {}", column.declared_type)) };
    if let Some(problem) = column.problem {
        return Err(format!("cannot be written: {problem}"));
    }
    let mut new = NewColumn { not_null: column.not_null, ..plain(&column.name, ty) };
    if let Some(sequence) = &column.sequence {
        let standard = sequence::define_owned(binder, name, &new.name, &new.ty, &[]);
        let name = standard.map_err(|error| error.to_string())?.name;
        new.identity = Some((false, NewSequence { name, ..sequence.clone() }));
    } else if let Some(default) = &column.default {
        new.default = parse_expression(default)
            .and_then(|expr| expression::bind_default(binder, &new.name, &ColumnType::plain(&new.ty)?, &expr))
            .map_err(|error| format!("has unsupported default {default}: {}", error.message()))?;
    }
    Ok(new)
}
