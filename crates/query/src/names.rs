//! Resolves the names of schemas and relations with a session's database and search path.
//!
//! Invariants:
//! - No name resolves to a user's object in another database, or in another session's temporary schema.
//! - A schema on which the role lacks USAGE is skipped in the path, and is an error as a qualifier.

use crate::access::Identity;
use atoll_model::quote::split_identifiers;
use atoll_model::{Catalog, DatabaseId, Error, Privileges, RelationName, Result, SYSTEM_SCHEMA, SchemaId, Securable};
use atoll_sql::syntax::tree::Name;
use std::sync::Arc;

pub use atoll_model::{DEFAULT_DATABASE as DATABASE, PUBLIC_SCHEMA as PUBLIC};

/// The alias of the session's temporary schema.
pub const PG_TEMP: &str = "pg_temp";
const ATOLL: &str = "atoll";

/// Returns true for the schemas that every database has, and in which users cannot create objects.
pub fn is_system_schema(name: &str) -> bool {
    matches!(name, "pg_catalog" | "information_schema" | ATOLL)
}

/// Returns the schema and the name by which statements refer to an object of the catalog.
pub fn qualified<'a>(catalog: &'a Catalog, name: &'a RelationName) -> (&'a str, &'a str) {
    match name.system_name() {
        Some(own) if !catalog.is_misnamed_part(name) => (ATOLL, own),
        _ => (catalog.schemas().name_of(name.schema()), name.as_str()),
    }
}

/// A search path, resolved against one catalog.
#[derive(Clone, Debug)]
pub struct SearchPath {
    database: DatabaseId,
    /// The role whose privileges apply, or `None` for a stored definition, which may use every schema.
    role: Option<Arc<str>>,
    names: Vec<Name>,
    schemas: Vec<SchemaId>,
    creation_schema: Option<SchemaId>,
    temporary_schema: Option<SchemaId>,
}

impl SearchPath {
    /// Resolves the search path of a session.
    pub fn new(catalog: &Catalog, identity: &Identity) -> Self {
        let mut path = SearchPath { role: Some(identity.current_user.clone()), ..SearchPath::empty(identity.database) };
        let temporary =
            identity.temporary_schema.as_ref().and_then(|name| catalog.schemas().named(identity.database, name));
        path.temporary_schema = temporary.map(|schema| schema.id);
        let listed = split_identifiers(&identity.search_path).unwrap_or_default();
        for name in &listed {
            match name.as_str() {
                // The bootstrap role has the name of a system schema.
                "$user" if is_system_schema(&identity.current_user) => {}
                "$user" => path.push(catalog, &identity.current_user),
                name => path.push(catalog, name),
            }
        }
        // While `public` is the only schema of the default database, a path of missing schemas stands for it.
        if path.names.is_empty()
            && listed.iter().any(|name| !matches!(name.as_str(), "" | PG_TEMP))
            && catalog
                .schemas()
                .in_database(path.database)
                .all(|schema| schema.id == SchemaId::PUBLIC || schema.temporary.is_some())
        {
            path.push(catalog, PUBLIC);
        }
        if let Some(schema) = temporary.filter(|schema| !path.schemas.contains(&schema.id)) {
            path.names.insert(0, Name::from(&schema.name));
            path.schemas.insert(0, schema.id);
        }
        path
    }

    /// Returns the path with which the stored definitions of a database are bound.
    pub fn stored(catalog: &Catalog, database: DatabaseId) -> Self {
        let mut path = SearchPath::empty(database);
        path.push(catalog, PUBLIC);
        path
    }

    fn empty(database: DatabaseId) -> Self {
        SearchPath {
            database,
            role: None,
            names: vec![],
            schemas: vec![],
            creation_schema: None,
            temporary_schema: None,
        }
    }

    fn push(&mut self, catalog: &Catalog, name: &str) {
        let schema = self.schema(catalog, name).ok().flatten();
        let name = Name::from(schema.map_or(name, |schema| catalog.schemas().name_of(schema)));
        if (schema.is_none() && !is_system_schema(&name)) || self.names.contains(&name) {
            return;
        }
        self.creation_schema = self.creation_schema.or(schema);
        self.names.push(name);
        self.schemas.extend(schema);
    }

    /// Returns the current database.
    pub fn database(&self) -> DatabaseId {
        self.database
    }

    /// Returns the names of the schemas to search, in order. A system schema is included only if the setting lists it.
    pub fn names(&self) -> &[Name] {
        &self.names
    }

    /// Returns the schemas to search, without the system schemas.
    pub fn schemas(&self) -> &[SchemaId] {
        &self.schemas
    }

    /// Returns the schema of new objects with unqualified names.
    pub fn creation_schema(&self) -> Option<SchemaId> {
        self.creation_schema
    }

    /// Returns the session's temporary schema, if it has been created.
    pub fn temporary_schema(&self) -> Option<SchemaId> {
        self.temporary_schema
    }

    /// Resolves the qualifier of a name. Returns `None` for a system schema or a missing one.
    ///
    /// # Errors
    /// 42501 if the role may not use the schema, and 0A000 for the temporary schema of another session.
    pub fn schema(&self, catalog: &Catalog, name: &str) -> Result<Option<SchemaId>> {
        if name == PG_TEMP {
            return Ok(self.temporary_schema);
        }
        let Some(schema) = catalog.schemas().named(self.database, name) else { return Ok(None) };
        if let Some(role) = self.role.as_ref().filter(|_| self.temporary_schema != Some(schema.id)) {
            catalog.security().check_privileges(role, Securable::Schema(schema.id), Privileges::USAGE)?;
            if schema.temporary.is_some() {
                return Err(Error::unsupported("cannot access temporary tables of other sessions"));
            }
        }
        Ok(Some(schema.id))
    }

    /// Returns the catalog's name of an existing relation.
    ///
    /// # Errors
    /// Those of [`SearchPath::schema`].
    pub fn relation(&self, catalog: &Catalog, schema: Option<&str>, name: &str) -> Result<Option<RelationName>> {
        let exists = |name: &RelationName| catalog.names().contains_key(name);
        Ok(match schema {
            Some(ATOLL) => Some(RelationName::public(&format!("{SYSTEM_SCHEMA}{name}")))
                .filter(|name| exists(name) && !catalog.is_misnamed_part(name)),
            Some(schema) => self.schema(catalog, schema)?.map(|schema| RelationName::new(schema, name)).filter(exists),
            None => self.schemas.iter().map(|schema| RelationName::new(*schema, name)).find(exists),
        })
    }

    /// Resolves a relation in the path, or else by its [display name](Catalog::display_name). If there is no such
    /// relation, the result is not in the catalog.
    pub fn displayed(&self, catalog: &Catalog, name: &str) -> RelationName {
        let displayed = || catalog.names().keys().find(|other| catalog.display_name(other) == name).cloned();
        let qualified =
            || name.split_once('.').and_then(|(schema, name)| self.relation(catalog, Some(schema), name).ok()?);
        self.relation(catalog, None, name)
            .ok()
            .flatten()
            .or_else(qualified)
            .or_else(displayed)
            .unwrap_or_else(|| RelationName::public(name))
    }

    /// Returns true if a relation can be named without its schema.
    pub fn is_visible(&self, catalog: &Catalog, name: &RelationName) -> bool {
        name.system_name().is_none()
            && self.relation(catalog, None, name).is_ok_and(|found| found.as_ref() == Some(name))
    }
}
