//! Binds DDL for the kinds of objects that users cannot define: schemas, databases, types and extensions.
//!
//! Invariant: such a statement succeeds only if it has nothing to do.

use super::{BoundDdl, plain_name};
use atoll_model::{Error, ErrorKind, Result};
use atoll_query::names::DATABASE;
use atoll_sql::syntax::tree::{CreateExtension, CreateSchema, ObjectKind, ObjectName, Phrase};

/// The extensions that count as installed. Those of their functions that Atoll supports are built in.
const EXTENSIONS: [&str; 4] = ["plpgsql", "pgcrypto", "uuid-ossp", "pg_stat_statements"];

fn is_schema(name: &str) -> bool {
    name == "public" || atoll_query::names::is_system_schema(name)
}

pub(super) fn create_schema(create: &CreateSchema) -> Result<BoundDdl> {
    let unsupported = |form: &str| {
        Err(Error::unsupported(format!("{form} is not supported")).detail("All tables are in schema \"public\"."))
    };
    let CreateSchema { name: Some(name), if_not_exists, owner: None, elements } = create else {
        return unsupported("CREATE SCHEMA … AUTHORIZATION");
    };
    if !is_schema(name) || !elements.is_empty() {
        return unsupported("CREATE SCHEMA");
    }
    if *if_not_exists {
        return Ok(BoundDdl::skipped("CREATE SCHEMA", "42P06", format!("schema \"{name}\" already exists, skipping")));
    }
    Err(Error::new(ErrorKind::DuplicateSchema, format!("schema \"{name}\" already exists")))
}

/// Binds CREATE EXTENSION. Nothing is installed, so the schema and version have no effect.
pub(super) fn create_extension(create: &CreateExtension) -> Result<BoundDdl> {
    if !EXTENSIONS.contains(&create.name.as_str()) {
        return Err(Error::unsupported(format!("extension \"{}\" is not available", create.name)));
    }
    Ok(BoundDdl::empty("CREATE EXTENSION"))
}

/// Binds DROP … IF EXISTS for schemas, databases or types.
pub(super) fn drop_if_exists(kind: ObjectKind, names: &[ObjectName]) -> Result<BoundDdl> {
    let (tag, exists): (_, fn(&str) -> bool) = match kind {
        ObjectKind::Schema => ("DROP SCHEMA", is_schema),
        ObjectKind::Database => ("DROP DATABASE", |name| name == DATABASE),
        _ => ("DROP TYPE", |_| false),
    };
    let kind = kind.keywords().to_lowercase();
    let mut bound = BoundDdl::empty(tag);
    for name in names {
        let name = match name {
            ObjectName::Type(ty) => &ty.name.name,
            other => &plain_name(other)?.name,
        };
        if exists(name) {
            return Err(Error::unsupported(format!("cannot drop {kind} {name}")));
        }
        bound.notice("00000", format!("{kind} \"{name}\" does not exist, skipping"));
    }
    Ok(bound)
}
