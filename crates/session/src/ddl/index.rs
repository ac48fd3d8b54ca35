//! Binds CREATE INDEX.
//!
//! Invariant: an index is an ascending B-tree over columns, and covers all rows of all fragments of its table.

use super::{Binder, BoundDdl, parameters, types, undefined_table};
use atoll_model::{CatalogCommand, Error, ErrorKind, NamedObject, NewIndex, Result};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{CreateIndex, ExprKind, IndexElement, StorageOption};

pub(super) fn create_index(binder: &Binder<'_>, create: &CreateIndex) -> Result<BoundDdl> {
    let catalog = binder.catalog;
    let CreateIndex {
        name,
        unique,
        // CONCURRENTLY is accepted, because it does not affect the resulting index.
        concurrently: _,
        if_not_exists,
        table,
        access_method,
        keys,
        include,
        nulls_not_distinct,
        options,
        tablespace,
        filter,
    } = create;
    if table.only {
        return Err(Error::unsupported("CREATE INDEX … ON ONLY is not supported"));
    }
    let table = binder.relation_name(&table.name)?;
    let name =
        name.as_ref().map(|name| binder.relation_name(&build::name(name)).map(|name| name.to_string())).transpose()?;
    if let Some(name) = name.as_ref().filter(|name| *if_not_exists && catalog.names.contains_key(&table.sibling(name)))
    {
        return Ok(BoundDdl::skipped_existing("CREATE INDEX", name));
    }
    match catalog.names.get(&table).ok_or_else(|| undefined_table(&table))? {
        NamedObject::Table(_) => {}
        NamedObject::Fragment(_) => return Err(Error::unsupported("cannot create an index on a single fragment")),
        _ => {
            let message = format!("cannot create index on relation \"{table}\"");
            return Err(Error::new(ErrorKind::WrongObjectType, message));
        }
    }
    if filter.is_some() {
        return Err(Error::unsupported("partial indexes are not supported"));
    }
    if let Some(method) = access_method.as_deref().filter(|method| *method != "btree") {
        return Err(Error::unsupported(format!("index method {method} is not supported; only btree is available")));
    }
    check_clauses(*nulls_not_distinct, include, options, tablespace.as_deref())?;
    keys.iter().try_for_each(|key| types::check_collation(key.collation.as_ref()))?;
    let columns = keys.iter().map(|key| key_column(key, "indexes")).collect::<Result<_>>()?;
    let index = NewIndex { name, columns, unique: *unique, constraint: false };
    Ok(BoundDdl::single("CREATE INDEX", CatalogCommand::CreateIndex { table, index }))
}

/// Validates the clauses that indexes share with primary keys and unique constraints.
pub(super) fn check_clauses<T>(
    nulls_not_distinct: bool,
    include: &[T],
    options: &[StorageOption],
    tablespace: Option<&str>,
) -> Result<()> {
    if nulls_not_distinct {
        return Err(Error::unsupported("NULLS NOT DISTINCT is not supported"));
    }
    if !include.is_empty() {
        return Err(
            Error::unsupported("INCLUDE is not supported in indexes").hint("Add the columns to the index key instead.")
        );
    }
    if tablespace.is_some() {
        return Err(Error::unsupported("TABLESPACE is not supported in indexes")
            .detail("An index is stored with the rows of its table."));
    }
    parameters::check_index_options(options)
}

/// Returns the column of an index key or partition key. `usage` names the kind of key in errors, in the plural.
pub(super) fn key_column(key: &IndexElement, usage: &str) -> Result<String> {
    // The operator class has no effect, because each type has only one ordering. The caller checks the collation.
    let IndexElement { expr, collation: _, operator_class: _, options, descending, nulls_first } = key;
    if *descending == Some(true) || nulls_first.is_some() {
        return Err(Error::unsupported(format!("DESC, NULLS FIRST and NULLS LAST are not supported in {usage}"))
            .detail("Indexes are in ascending order with NULLs last, and can be scanned backward."));
    }
    if !options.is_empty() {
        return Err(Error::unsupported("operator class parameters are not supported"));
    }
    match &expr.kind {
        ExprKind::Column(names) if names.len() == 1 => Ok(names[0].to_string()),
        _ => Err(Error::unsupported(format!("{usage} on expressions are not supported"))
            .hint("Store the value in a separate column and use that column.")),
    }
}
