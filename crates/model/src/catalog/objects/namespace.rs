//! Databases and schemas. All databases share one catalog, with its sites and roles.
//!
//! Invariants:
//! - Every schema belongs to an existing database, in which its name is unique.
//! - [`DatabaseId::DEFAULT`] always exists.
//! - The system schemas are not stored.

use super::names;
use crate::{DatabaseId, Error, ErrorKind, NodeId, PersistentMap, RelationName, Result, SchemaId};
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
    /// True if every role that may create databases may copy this one. It then cannot be dropped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_template: bool,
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

impl DatabaseLocale {
    /// Returns the ICU locale that maps the case of strings, or `None` if they are mapped like `C.UTF-8`.
    pub fn case_locale(&self) -> Option<&str> {
        // The C library's locales map case like `C.UTF-8`, apart from those with a dotless i.
        let maps_case = self.icu || ["tr_", "az_"].into_iter().any(|language| self.ctype.starts_with(language));
        self.order.as_deref().filter(|_| maps_case)
    }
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
        /// See [`Database::is_template`].
        #[serde(default)]
        is_template: bool,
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

impl SessionKey {
    /// Stands for the node of a session of the primary in the catalog of a standby.
    pub const NODE_OF_PRIMARY: NodeId = NodeId(u16::MAX);
}

pub(crate) fn initial_databases() -> Databases {
    let id = DatabaseId::DEFAULT;
    let database = Database {
        id,
        name: DEFAULT_DATABASE.into(),
        allows_connections: true,
        connection_limit: None,
        locale: None,
        is_template: false,
    };
    Databases([(id, Arc::new(database))].into())
}

pub(crate) fn initial_schemas() -> Schemas {
    let id = SchemaId::PUBLIC;
    let schema = Schema { id, database: DatabaseId::DEFAULT, name: PUBLIC_SCHEMA.into(), temporary: None };
    Schemas([(id, Arc::new(schema))].into())
}

pub(crate) fn are_initial_databases(databases: &Databases) -> bool {
    *databases == initial_databases()
}

pub(crate) fn are_initial_schemas(schemas: &Schemas) -> bool {
    *schemas == initial_schemas()
}

collection! {
    /// The databases.
    Databases(BTreeMap<DatabaseId, Arc<Database>>)
}

impl Databases {
    /// Looks up a database by name.
    pub fn named(&self, name: &str) -> Option<&Arc<Database>> {
        self.values().find(|database| database.name == name)
    }

    /// Returns the name of a database, which is empty if the database has been dropped.
    pub fn name_of(&self, database: DatabaseId) -> &str {
        self.get(&database).map_or("", |database| &database.name)
    }

    /// Returns the ICU locale of a database's default collation, or `None` if that compares bytewise.
    pub fn default_order(&self, database: DatabaseId) -> Option<&str> {
        self.get(&database)?.locale.as_ref()?.order.as_deref()
    }

    /// Returns the [locale that maps case](DatabaseLocale::case_locale) in a database's default collation.
    pub(crate) fn default_case_locale(&self, database: DatabaseId) -> Option<&str> {
        self.get(&database)?.locale.as_ref()?.case_locale()
    }

    pub(crate) fn put(&mut self, database: Database) -> Result<()> {
        let name = database.name.as_str();
        names::check(name)?;
        if self.named(name).is_some_and(|other| other.id != database.id) || matches!(name, "template0" | "template1") {
            return Err(Error::new(ErrorKind::DuplicateDatabase, format!("database \"{name}\" already exists")));
        }
        self.insert(database.id, Arc::new(database));
        Ok(())
    }

    pub(crate) fn check_user_database(&self, id: DatabaseId) -> Result<()> {
        if id == DatabaseId::DEFAULT {
            return Err(Error::unsupported("cannot drop, rename or close database \"atoll\"")
                .detail("The HTTP interface and background jobs use it."));
        }
        if self.contains_key(&id) { Ok(()) } else { Err(dropped_database()) }
    }
}

collection! {
    /// The schemas of all databases.
    Schemas(PersistentMap<SchemaId, Arc<Schema>>)
}

impl Schemas {
    /// Looks up a schema by name.
    pub fn named(&self, database: DatabaseId, name: &str) -> Option<&Arc<Schema>> {
        self.in_database(database).find(|schema| schema.name == name)
    }

    /// Returns the schemas of a database.
    pub fn in_database(&self, database: DatabaseId) -> impl Iterator<Item = &Arc<Schema>> {
        self.values().filter(move |schema| schema.database == database)
    }

    /// Returns the name of a schema. The stored system tables stay in [`SchemaId::PUBLIC`] even if it is dropped.
    pub fn name_of(&self, schema: SchemaId) -> &str {
        self.get(&schema).map_or(PUBLIC_SCHEMA, |schema| &schema.name)
    }

    /// Returns the database that contains a schema.
    pub fn database_of(&self, schema: SchemaId) -> DatabaseId {
        self.get(&schema).map_or(DatabaseId::DEFAULT, |schema| schema.database)
    }

    /// Returns true if a schema holds the temporary objects of a session.
    pub fn is_temporary(&self, schema: SchemaId) -> bool {
        self.get(&schema).is_some_and(|schema| schema.temporary.is_some())
    }

    pub(crate) fn rename(&mut self, id: SchemaId, name: &str) -> Result<()> {
        self.check_name(self.database_of(id), name, false)?;
        let schema = self.get_mut(&id).ok_or_else(dropped_schema)?;
        if schema.temporary.is_some() {
            return Err(Error::unsupported("cannot rename a temporary schema"));
        }
        Arc::make_mut(schema).name = name.into();
        Ok(())
    }

    pub(crate) fn check_name(&self, database: DatabaseId, name: &str, is_temporary: bool) -> Result<()> {
        names::check(name)?;
        if name.starts_with("pg_") && !is_temporary {
            return Err(Error::new(ErrorKind::ReservedName, format!("unacceptable schema name \"{name}\""))
                .detail("The prefix \"pg_\" is reserved for system schemas."));
        }
        if self.named(database, name).is_some() || matches!(name, "information_schema" | "atoll") {
            return Err(Error::new(ErrorKind::DuplicateSchema, format!("schema \"{name}\" already exists")));
        }
        Ok(())
    }
}

pub(crate) fn dropped_database() -> Error {
    Error::new(ErrorKind::InvalidCatalog, "database has been dropped")
}

pub(crate) fn dropped_schema() -> Error {
    Error::new(ErrorKind::InvalidSchema, "schema has been dropped")
}
