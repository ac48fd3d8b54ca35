//! Lists and describes the objects that have owners and privileges, and defines the privileges on future objects.
//!
//! Invariant: default privileges are stored only if they differ from the built-in ones.

use super::{AccessEntry, Catalog, Privileges, Securable};
use crate::{ColumnId, DatabaseId, Error, ErrorKind, RelationId, RelationName, Result, SchemaId};
use serde::{Deserialize, Serialize};

/// The privileges that new objects of a role receive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultPrivileges {
    /// The role that creates the objects.
    pub role: String,
    /// The database of the objects.
    pub database: DatabaseId,
    /// The schema of the objects. The entries for a schema add to those for the whole database.
    pub schema: Option<SchemaId>,
    /// The kind of the objects.
    pub kind: DefaultKind,
    /// The access control list.
    pub entries: Vec<AccessEntry>,
}

/// A kind of object that can have default privileges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DefaultKind {
    /// Tables and views.
    Tables,
    /// Sequences.
    Sequences,
    /// Functions, procedures and aggregates.
    Routines,
    /// Types and domains.
    Types,
    /// Schemas.
    Schemas,
}

impl DefaultKind {
    /// Returns the privileges that apply to such objects.
    pub fn privileges(self) -> Privileges {
        match self {
            DefaultKind::Tables => Privileges::TABLE,
            DefaultKind::Sequences => Privileges::SEQUENCE,
            DefaultKind::Routines => Privileges::EXECUTE,
            DefaultKind::Types => Privileges::USAGE,
            DefaultKind::Schemas => Privileges::SCHEMA,
        }
    }

    /// Returns the word for such an object in messages.
    pub fn noun(self) -> &'static str {
        match self {
            DefaultKind::Tables => "relation",
            DefaultKind::Sequences => "sequence",
            DefaultKind::Routines => "function",
            DefaultKind::Types => "type",
            DefaultKind::Schemas => "schema",
        }
    }

    pub(super) fn public_privileges(self) -> Privileges {
        if matches!(self, DefaultKind::Routines | DefaultKind::Types) { self.privileges() } else { Privileges::NONE }
    }
}

impl Catalog {
    /// Returns the existing object with a key of [`AccessControl`](super::AccessControl).
    pub fn securable(&self, id: RelationId) -> Option<Securable> {
        if self.schemas.contains_key(&SchemaId(id.0)) {
            Some(Securable::Schema(SchemaId(id.0)))
        } else if self.databases.contains_key(&DatabaseId(id.0)) {
            Some(Securable::Database(DatabaseId(id.0)))
        } else {
            self.has_relation(id).then_some(Securable::Relation(id))
        }
    }

    /// Returns the objects that a role other than the bootstrap role owns.
    pub fn objects_owned_by(&self, role: &str) -> Vec<Securable> {
        self.access
            .owners
            .iter()
            .filter(|(_, owner)| *owner == role)
            .filter_map(|(id, _)| self.securable(*id))
            .collect()
    }

    /// Returns the objects whose stored access control lists mention a role.
    pub(super) fn objects_granted_to(&self, role: &str) -> Vec<Securable> {
        let columns = self.access.columns.keys().flat_map(|id| self.granted_columns(*id));
        let objects = self.access.lists.keys().filter_map(|id| self.securable(*id)).chain(columns);
        let is_mentioned =
            |object: &Securable| self.stored_acl(*object).into_iter().flatten().any(|e| e.mentions(role));
        objects.chain([Securable::Schema(SchemaId::PUBLIC)]).filter(is_mentioned).collect()
    }

    /// Returns the columns of a relation that have their own access control lists.
    pub fn granted_columns(&self, relation: RelationId) -> impl Iterator<Item = Securable> {
        self.access.columns.get(&relation).into_iter().flatten().map(move |(id, _)| Securable::Column(relation, *id))
    }

    /// Returns the IDs and names of the visible columns of a table or view.
    pub fn securable_columns(&self, relation: RelationId) -> Vec<(ColumnId, &str)> {
        if let Some(view) = self.views.get(&relation) {
            return view.columns.iter().zip(1..).map(|(name, id)| (ColumnId(id), name.as_str())).collect();
        }
        let columns = self.tables.get(&relation).into_iter().flat_map(|table| &table.columns);
        columns.filter(|column| !column.hidden).map(|column| (column.id, column.name.as_str())).collect()
    }

    fn schema_member(&self, id: RelationId) -> Option<(&'static str, &RelationName)> {
        let table_kind = if self.materialized.contains_key(&id) { "materialized view" } else { "table" };
        let table = self.tables.get(&id).map(|table| (table_kind, &table.name));
        table
            .or_else(|| Some(("view", &self.views.get(&id)?.name)))
            .or_else(|| Some(("sequence", &self.sequences.get(&id)?.name)))
            .or_else(|| Some(("type", &self.types.get(&id)?.name)))
            .or_else(|| self.routines.get(&id).map(|routine| (routine.kind.noun(), &routine.name)))
            .or_else(|| Some(("collation", &self.collations.get(&id)?.name)))
            .or_else(|| Some(("extension", &self.extensions.get(&id)?.name)))
    }

    /// Returns the kind and the name of an object, or of a column's relation, for messages.
    pub fn kind_and_name(&self, object: Securable) -> (&'static str, String) {
        match (object, self.schema_member(object.key())) {
            (Securable::Schema(id), _) => ("schema", self.schema_name(id).to_owned()),
            (Securable::Database(id), _) => ("database", self.database_name(id).to_owned()),
            (_, Some((kind, name))) => (kind, name.to_string()),
            _ => ("endpoint", self.endpoints.get(&object.key()).map(|e| e.definition.name()).unwrap_or_default()),
        }
    }

    /// Checks that a role has privileges on an object.
    ///
    /// # Errors
    /// `InsufficientPrivilege`.
    pub fn check_privileges(&self, role: &str, object: Securable, required: Privileges) -> Result<()> {
        if self.privileges_of(role, object).contains(required) { Ok(()) } else { Err(self.permission_denied(object)) }
    }

    /// Returns an error such as `permission denied for schema s`.
    pub fn permission_denied(&self, object: Securable) -> Error {
        let (kind, name) = self.kind_and_name(object);
        Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied for {kind} {name}"))
    }

    /// Returns the database that is or contains an object, and the schema that contains it.
    pub fn location_of(&self, object: Securable) -> (DatabaseId, Option<SchemaId>) {
        let schema = match object {
            Securable::Database(id) => return (id, None),
            Securable::Schema(id) => return (self.database_of(id), None),
            _ => self.schema_member(object.key()).map_or(SchemaId::PUBLIC, |(_, name)| name.schema()),
        };
        (self.database_of(schema), Some(schema))
    }

    /// Returns the kind of default privileges that applies to an object.
    pub fn default_kind(&self, object: Securable) -> Option<DefaultKind> {
        Some(match object {
            Securable::Schema(_) => DefaultKind::Schemas,
            Securable::Relation(id) if self.sequences.contains_key(&id) => DefaultKind::Sequences,
            Securable::Relation(id) if self.routines.get(&id).is_some_and(|own| own.kind.is_callable()) => {
                DefaultKind::Routines
            }
            Securable::Relation(id) if self.types.contains_key(&id) => DefaultKind::Types,
            Securable::Relation(id) if self.relation_name(id)?.system_name().is_none() => DefaultKind::Tables,
            _ => return None,
        })
    }

    /// Returns true if a reader of an earlier format would discard or fail to enforce some privileges.
    pub(super) fn uses_namespace_privileges(&self) -> bool {
        let (schema, database) = (Securable::Schema(SchemaId::PUBLIC), Securable::Database(DatabaseId::DEFAULT));
        let mut on_database = self.stored_acl(database).into_iter().flatten();
        !self.access.columns.is_empty()
            || !self.access.defaults.is_empty()
            || self.roles.values().any(|role| role.bypass_rls)
            || [schema, database].iter().any(|object| self.access.owners.contains_key(&object.key()))
            || !self.privileges_of("public", schema).contains(Privileges::USAGE)
            || self.privileges_of("public", database) != Privileges::CONNECT.union(Privileges::TEMPORARY)
            || on_database.any(|e| e.privileges.contains(Privileges::CREATE) && e.grantee.as_ref() != Some(&e.grantor))
    }
}
