//! Commands for databases, schemas and the initial settings of sessions.
//!
//! Invariants:
//! - Every object is in an existing schema, except for the stored system tables.
//! - No foreign key, view or stored statement outside a temporary schema refers to a relation within it.
//! - Topics and endpoints are in the schema `public` of the default database.

use super::{privileges, roles};
use crate::catalog::changes::format;
use crate::catalog::objects::limits;
use crate::catalog::objects::namespace::{dropped_database, dropped_schema};
use crate::{
    AccessEntry, Catalog, DEFAULT_DATABASE, Database, DatabaseId, Error, ErrorKind, NamedObject, NamespaceCommand,
    PUBLIC_SCHEMA, Privileges, RelationId, Result, Schema, SchemaId, Securable, SessionDefault, SessionKey, Table, Tag,
};
use std::sync::Arc;

/// Maximum number of databases. The same limit applies separately to schemas and to initial settings.
pub(super) const MAX_NAMESPACES: usize = 16_384;

pub(super) fn change_namespace(catalog: &mut Catalog, command: &NamespaceCommand) -> Result<()> {
    match command {
        NamespaceCommand::CreateDatabase { name, owner, allows_connections, connection_limit, locale, is_template } => {
            limits::check("databases", catalog.databases.len(), MAX_NAMESPACES)?;
            let id = DatabaseId(catalog.fresh_id()?);
            let allows_connections = *allows_connections;
            let connection_limit = *connection_limit;
            catalog.databases.put(Database {
                id,
                name: name.clone(),
                allows_connections,
                connection_limit,
                locale: locale.clone(),
                is_template: *is_template,
            })?;
            roles::change_owner(catalog, Securable::Database(id), owner)?;
            let public = create_schema(catalog, id, PUBLIC_SCHEMA, owner, None)?;
            catalog.access.store_acl(public, AccessEntry::default_list(owner, Privileges::SCHEMA, Privileges::USAGE));
        }
        NamespaceCommand::AlterDatabase(database) => {
            let stays_available = database.name == DEFAULT_DATABASE && database.allows_connections;
            if database.id != DatabaseId::DEFAULT || !stays_available {
                catalog.databases.check_user_database(database.id)?;
            }
            catalog.databases.put(database.clone())?;
        }
        NamespaceCommand::DropDatabase(id) => {
            catalog.databases.check_user_database(*id)?;
            catalog.databases.remove(id);
            catalog.session_defaults.retain(|default| default.database != Some(*id));
            catalog.access.defaults.retain(|default| default.database != *id);
        }
        NamespaceCommand::CreateSchema { database, name, owner, temporary } => {
            create_schema(catalog, *database, name, owner, *temporary)?;
        }
        NamespaceCommand::RenameSchema { schema, name } => catalog.schemas.rename(*schema, name)?,
        NamespaceCommand::DropSchema(id) => {
            catalog.schemas.remove(id);
            catalog.access.schema.take_if(|_| *id == SchemaId::PUBLIC);
            catalog.access.defaults.retain(|default| default.schema != Some(*id));
        }
        NamespaceCommand::SetUnlogged { table, unlogged } => {
            if let Some(NamedObject::Table(id) | NamedObject::Sequence(id)) = catalog.names.get(table) {
                catalog.unlogged.remove(id);
                catalog.unlogged.extend(unlogged.then_some(*id));
            }
        }
        NamespaceCommand::SetDefault(default) => {
            limits::check("settings of roles and databases", catalog.session_defaults.len(), MAX_NAMESPACES)?;
            reset_defaults(catalog, default.database, default.role.as_deref(), Some(&default.name));
            catalog.session_defaults.push(default.clone());
        }
        NamespaceCommand::ResetDefaults { database, role, name } => {
            reset_defaults(catalog, *database, role.as_deref(), name.as_deref());
        }
    }
    Ok(())
}

fn reset_defaults(catalog: &mut Catalog, database: Option<DatabaseId>, role: Option<&str>, name: Option<&str>) {
    let is_in_scope = |default: &SessionDefault| default.database == database && default.role.as_deref() == role;
    catalog.session_defaults.retain(|default| !is_in_scope(default) || name.is_some_and(|name| default.name != name));
}

fn create_schema(
    catalog: &mut Catalog,
    database: DatabaseId,
    name: &str,
    owner: &str,
    temporary: Option<SessionKey>,
) -> Result<Securable> {
    catalog.schemas.check_name(database, name, temporary.is_some())?;
    limits::check("schemas", catalog.schemas.len(), MAX_NAMESPACES)?;
    // Topics and endpoints need this ID, so a dropped schema `public` gets it again.
    let is_public =
        database == DatabaseId::DEFAULT && name == PUBLIC_SCHEMA && !catalog.schemas.contains_key(&SchemaId::PUBLIC);
    let id = if is_public { SchemaId::PUBLIC } else { SchemaId(catalog.fresh_id()?) };
    catalog.schemas.insert(id, Arc::new(Schema { id, database, name: name.into(), temporary }));
    let schema = Securable::Schema(id);
    roles::change_owner(catalog, schema, owner)?;
    if is_public {
        catalog.access.store_acl(schema, AccessEntry::default_list(owner, Privileges::SCHEMA, Privileges::NONE));
    }
    if temporary.is_none() {
        privileges::apply_default_privileges(catalog, schema);
    }
    Ok(schema)
}

/// Checks the invariants of this module after any command.
pub(super) fn check_namespaces(catalog: &Catalog, checked: &Catalog) -> Result<()> {
    if !format::uses_namespaces(catalog) {
        return Ok(());
    }
    let has_dropped = checked.schemas.added_since(&catalog.schemas).next().is_some()
        || checked.databases.keys().any(|id| !catalog.databases.contains_key(id));
    // Any object could have been left in a dropped schema or database.
    let empty = has_dropped.then(Catalog::initial);
    let placed = empty.as_ref().unwrap_or(checked);
    if catalog.schemas.updated_since(&placed.schemas).any(|(_, own)| !catalog.databases.contains_key(&own.database)) {
        return Err(dropped_database());
    }
    let relations = catalog.names.added_since(&placed.names).map(|(name, _)| name);
    let mut members = relations
        .filter(|name| name.system_name().is_none())
        .chain(catalog.types.updated_since(&placed.types).map(|(_, ty)| &ty.name))
        .chain(catalog.routines.updated_since(&placed.routines).map(|(_, routine)| &routine.name))
        .chain(catalog.collations.updated_since(&placed.collations).map(|(_, collation)| &collation.name))
        .chain(catalog.extensions.updated_since(&placed.extensions).map(|(_, extension)| &extension.name));
    if members.any(|name| !catalog.schemas.contains_key(&name.schema())) {
        return Err(dropped_schema());
    }
    let has_services = !catalog.topics.is_empty() || !catalog.endpoints.is_empty();
    if (has_services && catalog.schemas.name_of(SchemaId::PUBLIC) != PUBLIC_SCHEMA)
        || catalog
            .topics
            .keys()
            .filter_map(|id| catalog.relation_name(*id))
            .any(|name| name.schema() != SchemaId::PUBLIC)
    {
        return Err(Error::unsupported("topics and endpoints must be in the initial schema \"public\""));
    }
    for table in catalog.tags().affected_since(checked, Tag::References).iter().filter_map(|id| catalog.tables.get(id))
    {
        check_parent_schemas(catalog, table)?;
    }
    catalog
        .tags()
        .affected_since(checked, Tag::Reads)
        .into_iter()
        .try_for_each(|id| check_temporary_reader(catalog, id))
}

fn check_parent_schemas(catalog: &Catalog, table: &Table) -> Result<()> {
    let schema = table.name.schema();
    let parents = table.foreign_keys.iter().filter_map(|key| catalog.relation_name(key.parent));
    for parent in parents.filter(|parent| parent.schema() != schema) {
        if catalog.schemas.database_of(parent.schema()) != catalog.schemas.database_of(schema) {
            return Err(Error::unsupported(format!("only the tables of database \"atoll\" can reference {parent}")));
        }
        if catalog.schemas.is_temporary(schema) || catalog.schemas.is_temporary(parent.schema()) {
            let kind = if catalog.schemas.is_temporary(schema) { "temporary" } else { "permanent" };
            let message = format!("constraints on {kind} tables may reference only {kind} tables");
            return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
        }
    }
    Ok(())
}

fn check_temporary_reader(catalog: &Catalog, reader: RelationId) -> Result<()> {
    let is_temporary =
        |id: &RelationId| catalog.relation_name(*id).is_some_and(|name| catalog.schemas.is_temporary(name.schema()));
    let view = catalog.views.get(&reader).filter(|view| !is_temporary(&view.id));
    let reads = view
        .map(|view| ("permanent views", &view.depends_on))
        .or(catalog.materialized.get(&reader).map(|view| ("materialized views", &view.depends_on)))
        .or(catalog.endpoints.get(&reader).map(|endpoint| ("endpoints", &endpoint.depends_on)))
        .or(catalog.consumers.get(&reader).map(|consumer| ("consumers", &consumer.depends_on)));
    match reads.filter(|(_, relations)| relations.iter().any(is_temporary)) {
        Some((kind, _)) => Err(Error::unsupported(format!("{kind} must not use temporary tables or views"))),
        None => Ok(()),
    }
}
