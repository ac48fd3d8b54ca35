//! Databases and schemas. All databases share one catalog, with its sites and roles.
//!
//! Invariants:
//! - Every schema belongs to an existing database, in which its name is unique.
//! - [`DatabaseId::DEFAULT`] always exists.
//! - The system schemas are not stored.

use super::{Catalog, RelationName};
use crate::{DatabaseId, NodeId, PersistentMap, RelationId, SchemaId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The name of [`DatabaseId::DEFAULT`].
pub const DEFAULT_DATABASE: &str = "atoll";

/// The name of the schema that a new database has.
pub const PUBLIC_SCHEMA: &str = "public";

/// A database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Database {
    /// The database's ID.
    pub id: DatabaseId,
    /// The database's name.
    pub name: String,
    /// False if new sessions are rejected.
    pub allows_connections: bool,
    /// The maximum number of the database's sessions on each node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_limit: Option<u32>,
    /// The locale, unless it is `C`. It never changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locale: Option<DatabaseLocale>,
}

/// The locale of a database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseLocale {
    /// LC_COLLATE, as it was written.
    pub collate: String,
    /// LC_CTYPE, as it was written.
    pub ctype: String,
    /// True if the declared provider is ICU.
    pub icu: bool,
    /// The ICU locale of the default collation, whatever the provider. `None` if strings are compared bytewise.
    pub order: Option<String>,
}

impl Database {
    /// Returns LC_COLLATE and LC_CTYPE.
    pub fn locale_names(&self) -> [&str; 2] {
        self.locale.as_ref().map_or(["C", "C"], |locale| [locale.collate.as_str(), locale.ctype.as_str()])
    }

    /// Returns ICU_LOCALE, if the declared provider is ICU.
    pub fn icu_locale(&self) -> Option<&str> {
        self.locale.as_ref().filter(|locale| locale.icu)?.order.as_deref()
    }
}

/// The initial value of a setting, from `ALTER ROLE … SET` or `ALTER DATABASE … SET`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionDefault {
    /// The database of the sessions, or `None` for all.
    pub database: Option<DatabaseId>,
    /// The user of the sessions, or `None` for all.
    pub role: Option<String>,
    /// The setting's name.
    pub name: String,
    /// The setting's value.
    pub value: String,
}

/// A change to databases or schemas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamespaceCommand {
    /// Creates a database with the schema `public`.
    CreateDatabase {
        /// The database's name.
        name: String,
        /// The owner of the database and of its schema.
        owner: String,
        /// False if new sessions are rejected.
        allows_connections: bool,
        /// See [`Database::connection_limit`].
        #[serde(default)]
        connection_limit: Option<u32>,
        /// See [`Database::locale`].
        #[serde(default)]
        locale: Option<DatabaseLocale>,
    },
    /// Replaces the database that has this ID.
    AlterDatabase(Database),
    /// Drops a database, which must have no schemas.
    DropDatabase(DatabaseId),
    /// CREATE SCHEMA
    CreateSchema {
        /// The schema's database.
        database: DatabaseId,
        /// The schema's name.
        name: String,
        /// The schema's owner.
        owner: String,
        /// The session, for a temporary schema.
        temporary: Option<SessionKey>,
    },
    /// ALTER SCHEMA … RENAME
    RenameSchema {
        /// The schema.
        schema: SchemaId,
        /// The new name.
        name: String,
    },
    /// Drops a schema, which must be empty.
    DropSchema(SchemaId),
    /// Records whether a table or sequence was declared UNLOGGED.
    SetUnlogged {
        /// The table or sequence.
        table: RelationName,
        /// True for UNLOGGED.
        unlogged: bool,
    },
    /// Adds or replaces the initial value of a setting.
    SetDefault(SessionDefault),
    /// Removes initial values of settings.
    ResetDefaults {
        /// See [`SessionDefault::database`].
        database: Option<DatabaseId>,
        /// See [`SessionDefault::role`].
        role: Option<String>,
        /// The setting's name, or `None` for all.
        name: Option<String>,
    },
}

/// A schema.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schema {
    /// The schema's ID.
    pub id: SchemaId,
    /// The database that contains the schema.
    pub database: DatabaseId,
    /// The schema's name.
    pub name: String,
    /// The session whose temporary objects the schema holds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub temporary: Option<SessionKey>,
}

/// Identifies a session among those of all nodes, also across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionKey {
    /// The session's node, or `None` on a standalone server.
    pub node: Option<NodeId>,
    /// A random number.
    pub number: u64,
}

pub(super) fn initial_databases() -> BTreeMap<DatabaseId, Arc<Database>> {
    let id = DatabaseId::DEFAULT;
    let database =
        Database { id, name: DEFAULT_DATABASE.into(), allows_connections: true, connection_limit: None, locale: None };
    [(id, Arc::new(database))].into()
}

pub(super) fn initial_schemas() -> PersistentMap<SchemaId, Arc<Schema>> {
    let id = SchemaId::PUBLIC;
    [(id, Arc::new(Schema { id, database: DatabaseId::DEFAULT, name: PUBLIC_SCHEMA.into(), temporary: None }))].into()
}

pub(super) fn are_initial_databases(databases: &BTreeMap<DatabaseId, Arc<Database>>) -> bool {
    *databases == initial_databases()
}

pub(super) fn are_initial_schemas(schemas: &PersistentMap<SchemaId, Arc<Schema>>) -> bool {
    *schemas == initial_schemas()
}

impl Catalog {
    /// Looks up a database by name.
    pub fn database(&self, name: &str) -> Option<&Arc<Database>> {
        self.databases.values().find(|database| database.name == name)
    }

    /// Returns the name of a database, which is empty if the database has been dropped.
    pub fn database_name(&self, database: DatabaseId) -> &str {
        self.databases.get(&database).map_or("", |database| &database.name)
    }

    /// Looks up a schema by name.
    pub fn schema(&self, database: DatabaseId, name: &str) -> Option<&Arc<Schema>> {
        self.schemas_of(database).find(|schema| schema.name == name)
    }

    /// Returns the schemas of a database.
    pub fn schemas_of(&self, database: DatabaseId) -> impl Iterator<Item = &Arc<Schema>> {
        self.schemas.values().filter(move |schema| schema.database == database)
    }

    /// Returns the name of a schema. The stored system tables stay in [`SchemaId::PUBLIC`] even if it is dropped.
    pub fn schema_name(&self, schema: SchemaId) -> &str {
        self.schemas.get(&schema).map_or(PUBLIC_SCHEMA, |schema| &schema.name)
    }

    /// Returns the database that contains a schema.
    pub fn database_of(&self, schema: SchemaId) -> DatabaseId {
        self.schemas.get(&schema).map_or(DatabaseId::DEFAULT, |schema| schema.database)
    }

    /// Returns true if a schema holds the temporary objects of a session.
    pub fn is_temporary(&self, schema: SchemaId) -> bool {
        self.schemas.get(&schema).is_some_and(|schema| schema.temporary.is_some())
    }

    /// Returns the name of a table, view or sequence.
    pub fn relation_name(&self, id: RelationId) -> Option<&RelationName> {
        let table = self.tables.get(&id).map(|table| &table.name);
        table.or_else(|| Some(&self.views.get(&id)?.name)).or_else(|| Some(&self.sequences.get(&id)?.name))
    }

    /// Returns a name with the qualifiers that distinguish it within the cluster: `t`, `schema.t` or
    /// `database.schema.t`.
    pub fn display_name(&self, name: &RelationName) -> String {
        match (self.database_of(name.schema()), self.schema_name(name.schema())) {
            _ if name.system_name().is_some() => name.to_string(),
            (DatabaseId::DEFAULT, PUBLIC_SCHEMA) => name.to_string(),
            (DatabaseId::DEFAULT, schema) => format!("{schema}.{name}"),
            (database, schema) => format!("{}.{schema}.{name}", self.database_name(database)),
        }
    }

    pub(super) fn uses_namespaces(&self) -> bool {
        !are_initial_databases(&self.databases) || !are_initial_schemas(&self.schemas)
    }
}
