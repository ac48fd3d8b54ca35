//! Commands for databases, schemas and the initial settings of sessions.
//!
//! Invariants:
//! - Every object is in an existing schema, except for the stored system tables.
//! - No foreign key, view or stored statement outside a temporary schema refers to a relation within it.
//! - Topics and endpoints are in the schema `public` of the default database.

use super::{limits, names};
use crate::{
    AccessEntry, Catalog, DEFAULT_DATABASE, Database, DatabaseId, Error, ErrorKind, NamedObject, NamespaceCommand,
    PUBLIC_SCHEMA, Privileges, RelationId, Result, Schema, SchemaId, Securable, SessionDefault, SessionKey, Table, Tag,
};
use std::sync::Arc;

/// Maximum number of databases. The same limit applies separately to schemas and to initial settings.
const MAX_NAMESPACES: usize = 16_384;

impl Catalog {
    pub(super) fn change_namespace(&mut self, command: &NamespaceCommand) -> Result<()> {
        match command {
            NamespaceCommand::CreateDatabase { name, owner, allows_connections, connection_limit, locale } => {
                limits::check("databases", self.databases.len(), MAX_NAMESPACES)?;
                let id = DatabaseId(self.fresh_id()?);
                let (allows_connections, connection_limit) = (*allows_connections, *connection_limit);
                self.put_database(Database {
                    id,
                    name: name.clone(),
                    allows_connections,
                    connection_limit,
                    locale: locale.clone(),
                })?;
                self.change_owner(Securable::Database(id), owner)?;
                let public = self.create_schema(id, PUBLIC_SCHEMA, owner, None)?;
                self.store_acl(public, AccessEntry::default_list(owner, Privileges::SCHEMA, Privileges::USAGE));
            }
            NamespaceCommand::AlterDatabase(database) => {
                let stays_available = database.name == DEFAULT_DATABASE && database.allows_connections;
                if database.id != DatabaseId::DEFAULT || !stays_available {
                    self.check_user_database(database.id)?;
                }
                self.put_database(database.clone())?;
            }
            NamespaceCommand::DropDatabase(id) => {
                self.check_user_database(*id)?;
                self.databases.remove(id);
                self.session_defaults.retain(|default| default.database != Some(*id));
                self.access.defaults.retain(|default| default.database != *id);
            }
            NamespaceCommand::CreateSchema { database, name, owner, temporary } => {
                self.create_schema(*database, name, owner, *temporary)?;
            }
            NamespaceCommand::RenameSchema { schema, name } => self.rename_schema(*schema, name)?,
            NamespaceCommand::DropSchema(id) => {
                self.schemas.remove(id);
                self.access.schema.take_if(|_| *id == SchemaId::PUBLIC);
                self.access.defaults.retain(|default| default.schema != Some(*id));
            }
            NamespaceCommand::SetUnlogged { table, unlogged } => {
                if let Some(NamedObject::Table(id) | NamedObject::Sequence(id)) = self.names.get(table) {
                    self.unlogged.remove(id);
                    self.unlogged.extend(unlogged.then_some(*id));
                }
            }
            NamespaceCommand::SetDefault(default) => {
                limits::check("settings of roles and databases", self.session_defaults.len(), MAX_NAMESPACES)?;
                self.reset_defaults(default.database, default.role.as_deref(), Some(&default.name));
                self.session_defaults.push(default.clone());
            }
            NamespaceCommand::ResetDefaults { database, role, name } => {
                self.reset_defaults(*database, role.as_deref(), name.as_deref());
            }
        }
        Ok(())
    }

    fn reset_defaults(&mut self, database: Option<DatabaseId>, role: Option<&str>, name: Option<&str>) {
        let is_in_scope = |default: &SessionDefault| default.database == database && default.role.as_deref() == role;
        self.session_defaults.retain(|default| !is_in_scope(default) || name.is_some_and(|name| default.name != name));
    }

    fn check_user_database(&self, id: DatabaseId) -> Result<()> {
        if id == DatabaseId::DEFAULT {
            return Err(Error::unsupported("cannot drop, rename or close database \"atoll\"")
                .detail("The HTTP interface and background jobs use it."));
        }
        if self.databases.contains_key(&id) { Ok(()) } else { Err(dropped_database()) }
    }

    fn put_database(&mut self, database: Database) -> Result<()> {
        let name = database.name.as_str();
        names::check(name)?;
        if self.database(name).is_some_and(|other| other.id != database.id) || matches!(name, "template0" | "template1")
        {
            return Err(Error::new(ErrorKind::DuplicateDatabase, format!("database \"{name}\" already exists")));
        }
        self.databases.insert(database.id, Arc::new(database));
        Ok(())
    }

    fn create_schema(
        &mut self,
        database: DatabaseId,
        name: &str,
        owner: &str,
        temporary: Option<SessionKey>,
    ) -> Result<Securable> {
        self.check_schema_name(database, name, temporary.is_some())?;
        limits::check("schemas", self.schemas.len(), MAX_NAMESPACES)?;
        // Topics and endpoints need this ID, so a dropped schema `public` gets it again.
        let is_public =
            database == DatabaseId::DEFAULT && name == PUBLIC_SCHEMA && !self.schemas.contains_key(&SchemaId::PUBLIC);
        let id = if is_public { SchemaId::PUBLIC } else { SchemaId(self.fresh_id()?) };
        self.schemas.insert(id, Arc::new(Schema { id, database, name: name.into(), temporary }));
        let schema = Securable::Schema(id);
        self.change_owner(schema, owner)?;
        if is_public {
            self.store_acl(schema, AccessEntry::default_list(owner, Privileges::SCHEMA, Privileges::NONE));
        }
        if temporary.is_none() {
            self.apply_default_privileges(schema);
        }
        Ok(schema)
    }

    fn rename_schema(&mut self, id: SchemaId, name: &str) -> Result<()> {
        self.check_schema_name(self.database_of(id), name, false)?;
        let schema = self.schemas.get_mut(&id).ok_or_else(dropped_schema)?;
        if schema.temporary.is_some() {
            return Err(Error::unsupported("cannot rename a temporary schema"));
        }
        Arc::make_mut(schema).name = name.into();
        Ok(())
    }

    fn check_schema_name(&self, database: DatabaseId, name: &str, is_temporary: bool) -> Result<()> {
        names::check(name)?;
        if name.starts_with("pg_") && !is_temporary {
            return Err(Error::new(ErrorKind::ReservedName, format!("unacceptable schema name \"{name}\""))
                .detail("The prefix \"pg_\" is reserved for system schemas."));
        }
        if self.schema(database, name).is_some() || matches!(name, "information_schema" | "atoll") {
            return Err(Error::new(ErrorKind::DuplicateSchema, format!("schema \"{name}\" already exists")));
        }
        Ok(())
    }

    /// Checks the invariants of this module after any command.
    pub(super) fn check_namespaces(&self, checked: &Catalog) -> Result<()> {
        if !self.uses_namespaces() {
            return Ok(());
        }
        let has_dropped = checked.schemas.added_since(&self.schemas).next().is_some()
            || checked.databases.keys().any(|id| !self.databases.contains_key(id));
        // Any object could have been left in a dropped schema or database.
        let empty = has_dropped.then(Catalog::initial);
        let placed = empty.as_ref().unwrap_or(checked);
        if self.schemas.updated_since(&placed.schemas).any(|(_, own)| !self.databases.contains_key(&own.database)) {
            return Err(dropped_database());
        }
        let relations = self.names.added_since(&placed.names).map(|(name, _)| name);
        let mut members = relations
            .filter(|name| name.system_name().is_none())
            .chain(self.types.updated_since(&placed.types).map(|(_, ty)| &ty.name))
            .chain(self.routines.updated_since(&placed.routines).map(|(_, routine)| &routine.name))
            .chain(self.collations.updated_since(&placed.collations).map(|(_, collation)| &collation.name))
            .chain(self.extensions.updated_since(&placed.extensions).map(|(_, extension)| &extension.name));
        if members.any(|name| !self.schemas.contains_key(&name.schema())) {
            return Err(dropped_schema());
        }
        let has_services = !self.topics.is_empty() || !self.endpoints.is_empty();
        if (has_services && self.schema_name(SchemaId::PUBLIC) != PUBLIC_SCHEMA)
            || self.topics.keys().filter_map(|id| self.relation_name(*id)).any(|name| name.schema() != SchemaId::PUBLIC)
        {
            return Err(Error::unsupported("topics and endpoints must be in the initial schema \"public\""));
        }
        for table in self.affected_since(checked, Tag::References).iter().filter_map(|id| self.tables.get(id)) {
            self.check_parent_schemas(table)?;
        }
        self.affected_since(checked, Tag::Reads).into_iter().try_for_each(|id| self.check_temporary_reader(id))
    }

    fn check_parent_schemas(&self, table: &Table) -> Result<()> {
        let schema = table.name.schema();
        let parents = table.foreign_keys.iter().filter_map(|key| self.relation_name(key.parent));
        for parent in parents.filter(|parent| parent.schema() != schema) {
            if self.database_of(parent.schema()) != self.database_of(schema) {
                return Err(Error::unsupported(format!(
                    "only the tables of database \"atoll\" can reference {parent}"
                )));
            }
            if self.is_temporary(schema) || self.is_temporary(parent.schema()) {
                let kind = if self.is_temporary(schema) { "temporary" } else { "permanent" };
                let message = format!("constraints on {kind} tables may reference only {kind} tables");
                return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
            }
        }
        Ok(())
    }

    fn check_temporary_reader(&self, reader: RelationId) -> Result<()> {
        let is_temporary =
            |id: &RelationId| self.relation_name(*id).is_some_and(|name| self.is_temporary(name.schema()));
        let view = self.views.get(&reader).filter(|view| !is_temporary(&view.id));
        let reads = view
            .map(|view| ("permanent views", &view.depends_on))
            .or(self.materialized.get(&reader).map(|view| ("materialized views", &view.depends_on)))
            .or(self.endpoints.get(&reader).map(|endpoint| ("endpoints", &endpoint.depends_on)))
            .or(self.consumers.get(&reader).map(|consumer| ("consumers", &consumer.depends_on)));
        match reads.filter(|(_, relations)| relations.iter().any(is_temporary)) {
            Some((kind, _)) => Err(Error::unsupported(format!("{kind} must not use temporary tables or views"))),
            None => Ok(()),
        }
    }
}

fn dropped_database() -> Error {
    Error::new(ErrorKind::InvalidCatalog, "database has been dropped")
}

fn dropped_schema() -> Error {
    Error::new(ErrorKind::InvalidSchema, "schema has been dropped")
}
