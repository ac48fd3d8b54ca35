//! Converts between the names in statements and the names in the catalog.
//!
//! Invariant: DDL can name only the objects in the user schemas of the session's database.

use super::Binder;
use atoll_model::{
    Catalog, ColumnId, Error, ErrorKind, Method, Privileges, RelationId, RelationName, Result, SYSTEM_SCHEMA, SchemaId,
    Securable, Table,
};
use atoll_query::names::{self, PG_TEMP, PUBLIC, SearchPath, is_system_schema};
use atoll_sql::syntax::tree::{EndpointName, HttpMethod, Name, ObjectName, QualifiedName};
use atoll_sql::syntax::{build, quote_identifier};
use std::fmt::Display;

/// The schema of a missing relation if the search path is empty. No schema has this ID.
const NO_SCHEMA: SchemaId = SchemaId(0);

impl Binder<'_> {
    /// Returns the session's search path.
    pub(crate) fn path(&self) -> SearchPath {
        SearchPath::new(self.catalog, self.identity)
    }

    /// Returns the schema that qualifies a name. The quoted name `"atoll.t"` counts as a table of `atoll`.
    fn qualifier<'n>(&self, name: &'n QualifiedName) -> Result<Option<&'n str>> {
        match name.qualifiers.as_slice() {
            _ if name.name.starts_with(SYSTEM_SCHEMA) => Ok(Some("atoll")),
            [] => Ok(None),
            [schema] => Ok(Some(schema)),
            [database, schema] if database == self.catalog.databases().name_of(self.identity.database) => {
                Ok(Some(schema))
            }
            [_, _] => Err(Error::unsupported(format!("cross-database references are not implemented: {name}"))),
            _ => Err(Error::new(ErrorKind::Syntax, format!("improper relation name (too many dotted names): {name}"))),
        }
    }

    /// Resolves a user schema, without a check of privileges. Fails with 42501 for a system schema.
    pub(crate) fn schema_named(&self, name: &str) -> Result<SchemaId> {
        if is_system_schema(name) {
            return Err(schema_denied(name));
        }
        let stored = self.identity.temporary_schema.as_deref().filter(|_| name == PG_TEMP).unwrap_or(name);
        self.catalog
            .schemas()
            .named(self.identity.database, stored)
            .map(|schema| schema.id)
            .ok_or_else(|| undefined_schema(name))
    }

    /// Returns the user schemas in which a name is looked up, in order.
    pub(crate) fn schemas_for(&self, name: &QualifiedName) -> Result<Vec<SchemaId>> {
        Ok(match self.qualifier(name)? {
            None => self.path().schemas().to_vec(),
            Some(schema) if is_system_schema(schema) => vec![],
            Some(schema) => vec![self.path().schema(self.catalog, schema)?.ok_or_else(|| undefined_schema(schema))?],
        })
    }

    /// Resolves the name of a relation. Returns `None` if the relation or its schema does not exist.
    pub(crate) fn find_relation(&self, name: &QualifiedName) -> Result<Option<RelationName>> {
        // Its owner must be able to rename or drop a misnamed part.
        if name.name.starts_with(SYSTEM_SCHEMA)
            && let Some(found) =
                self.path().relation(self.catalog, name.qualifiers.last().map(Name::as_str), &name.name)?
            && self.catalog.is_misnamed_part(&found)
        {
            return Ok(Some(found));
        }
        match self.qualifier(name)? {
            Some(schema) if is_system_schema(schema) => Err(schema_denied(schema)),
            schema => self.path().relation(self.catalog, schema, &name.name),
        }
    }

    /// Resolves the name of a relation. If there is no such relation, the result is not in the catalog.
    pub(crate) fn relation_name(&self, name: &QualifiedName) -> Result<RelationName> {
        if let Some(found) = self.find_relation(name)? {
            return Ok(found);
        }
        Ok(RelationName::new(self.schemas_for(name)?.first().copied().unwrap_or(NO_SCHEMA), &name.name))
    }

    /// Resolves the name of a new object, and checks that the role may create objects in its schema.
    pub(crate) fn new_name(&self, name: &QualifiedName) -> Result<RelationName> {
        let name = self.creation_name(name)?;
        self.check_create(name.schema()).map(|()| name)
    }

    /// Like [`Binder::new_name`], but IF NOT EXISTS needs no privilege for a relation that exists.
    pub(crate) fn new_relation_name(&self, name: &QualifiedName, if_not_exists: bool) -> Result<RelationName> {
        let resolved = self.creation_name(name)?;
        if if_not_exists && self.catalog.names().contains_key(&resolved) { Ok(resolved) } else { self.new_name(name) }
    }

    /// Resolves the name of a new object, without a check of privileges.
    pub(crate) fn creation_name(&self, name: &QualifiedName) -> Result<RelationName> {
        let no_schema = || Error::new(ErrorKind::InvalidSchema, "no schema has been selected to create in");
        let schema = match self.qualifier(name)? {
            Some(schema) => self.schema_named(schema)?,
            None => self.path().creation_schema().ok_or_else(no_schema)?,
        };

        Ok(RelationName::new(schema, &name.name))
    }

    /// Checks that the role may create objects in a schema.
    pub(crate) fn check_create(&self, schema: SchemaId) -> Result<()> {
        if self.catalog.schemas().is_temporary(schema) && self.path().temporary_schema() != Some(schema) {
            let message = "cannot create relations in temporary schemas of other sessions";
            return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
        }
        check_schema_create(self.catalog, &self.identity.current_user, schema)
    }

    /// Checks that the role has the privileges of an object's owner.
    pub(crate) fn check_owner(&self, object: RelationId, kind: &str, name: &str) -> Result<()> {
        if self
            .catalog
            .security()
            .has_privileges_of_role(&self.identity.current_user, self.catalog.security().owner_of(object))
        {
            return Ok(());
        }
        Err(Error::new(ErrorKind::InsufficientPrivilege, format!("must be owner of {kind} {name}")))
    }
}

/// Checks that a command, which has turned `before` into `after`, has given no index or partition the name of a system
/// table. One that had such a name when the statement began, in `initial`, may get it again.
pub(crate) fn check_part_names(initial: &Catalog, before: &Catalog, after: &Catalog) -> Result<()> {
    let mut added = after.names().added_since(before.names()).map(|(name, _)| name);
    match added.find(|name| after.is_misnamed_part(name) && !initial.is_misnamed_part(name)) {
        Some(name) => Err(reserved_name(name)),
        None => Ok(()),
    }
}

/// Returns the error for a name that has the prefix of system tables.
pub(super) fn reserved_name(name: &str) -> Error {
    schema_denied("atoll")
        .detail(format!("The name \"{name}\" has the prefix \"{SYSTEM_SCHEMA}\", which is reserved for system tables."))
}

/// Resolves the name of a topic, which can only be in [`SchemaId::PUBLIC`].
pub(crate) fn own_name(binder: &Binder<'_>, name: &QualifiedName) -> Result<RelationName> {
    let schema = binder.qualifier(name)?.unwrap_or(PUBLIC);
    if schema == PUBLIC && binder.schema_named(schema)? == SchemaId::PUBLIC {
        return Ok(RelationName::public(&name.name));
    }
    Err(Error::unsupported(format!("schema \"{schema}\" is not supported in this statement"))
        .detail("Topics, consumers and endpoints are in schema \"public\" of database \"atoll\"."))
}

/// Checks that a role has CREATE on a schema, or TEMPORARY on the database of a temporary schema.
pub(crate) fn check_schema_create(catalog: &Catalog, role: &str, schema: SchemaId) -> Result<()> {
    // The latest catalog lacks a schema that the transaction has created.
    let Some(schema) = catalog.schemas().get(&schema) else { return Ok(()) };
    if schema.temporary.is_some() {
        return catalog.security().check_privileges(role, Securable::Database(schema.database), Privileges::TEMPORARY);
    }
    catalog.security().check_privileges(role, Securable::Schema(schema.id), Privileges::CREATE).map_err(|error| {
        let schema = quote_identifier(&schema.name);
        let role = quote_identifier(role);
        error.hint(format!("A superuser can run GRANT CREATE ON SCHEMA {schema} TO {role}."))
    })
}

pub(super) fn undefined_schema(name: &str) -> Error {
    Error::new(ErrorKind::InvalidSchema, format!("schema \"{name}\" does not exist"))
}

fn schema_denied(name: &str) -> Error {
    Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied for schema {name}"))
}

/// Returns the name of an object whose kind has plain names.
pub(crate) fn plain_name(name: &ObjectName) -> Result<&QualifiedName> {
    as_plain_name(name).ok_or_else(|| Error::internal("object name does not match the kind of object"))
}

/// Like [`plain_name`], for an object of any kind.
pub(crate) fn as_plain_name(name: &ObjectName) -> Option<&QualifiedName> {
    match name {
        ObjectName::Plain(name) => Some(name),
        _ => None,
    }
}

/// Returns the name by which a generated statement refers to a relation of the catalog.
pub(crate) fn table_name(catalog: &Catalog, name: &RelationName) -> QualifiedName {
    let (schema, name) = names::qualified(catalog, name);
    build::qualified_name(schema, name)
}

/// Returns the name by which a generated statement refers to a topic or a stored system table.
pub(crate) fn public_name(name: &str) -> QualifiedName {
    match name.strip_prefix(SYSTEM_SCHEMA) {
        Some(name) => build::qualified_name("atoll", name),
        None => build::qualified_name(PUBLIC, name),
    }
}

/// Splits `table.column`.
pub(super) fn split_column(name: &QualifiedName) -> Result<(QualifiedName, String)> {
    let mut qualifiers = name.qualifiers.clone();
    let table = qualifiers.pop().ok_or_else(|| Error::new(ErrorKind::Syntax, "column name must be qualified"))?;
    Ok((QualifiedName { qualifiers, name: table, position: name.position }, name.name.to_string()))
}

pub(super) fn strings(names: &[Name]) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

pub(super) fn column_names(table: &Table, ids: &[ColumnId]) -> Vec<String> {
    ids.iter().filter_map(|id| table.position(*id)).map(|position| table.columns[position].name.clone()).collect()
}

/// Returns the error for a relation that does not exist.
pub(crate) fn undefined_table(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedTable, format!("relation \"{name}\" does not exist"))
}

/// Returns the error for a relation that is not of the given kind.
pub(super) fn wrong_kind(name: &str, kind: &str) -> Error {
    let article = if kind == "index" { "an" } else { "a" };
    Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not {article} {kind}"))
}

pub(super) fn undefined_column(name: &str, relation: impl Display) -> Error {
    Error::new(ErrorKind::UndefinedColumn, format!("column \"{name}\" of relation \"{relation}\" does not exist"))
}

pub(super) fn duplicate_column(name: &str) -> Error {
    Error::new(ErrorKind::DuplicateColumn, format!("column \"{name}\" specified more than once"))
}

/// Returns the catalog name of an endpoint.
pub(crate) fn endpoint_name(name: &EndpointName) -> String {
    atoll_model::endpoint_name(endpoint_method(name.method), &name.path)
}

pub(super) fn endpoint_method(method: HttpMethod) -> Method {
    match method {
        HttpMethod::Get => Method::Get,
        HttpMethod::Post => Method::Post,
        HttpMethod::Put => Method::Put,
        HttpMethod::Patch => Method::Patch,
        HttpMethod::Delete => Method::Delete,
    }
}
