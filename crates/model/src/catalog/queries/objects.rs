//! Finds and describes objects without knowing their kind.

use crate::catalog::objects::object::comment_keys;
use crate::{
    Column, ColumnId, DatabaseId, ExtensionMember, ObjectId, RelationId, RelationName, SchemaId, Securable, TypeKind,
    TypeRef,
};
use std::collections::BTreeMap;

queries! {
    /// Queries about objects of any kind.
    objects: Objects
}

impl<'a> Objects<'a> {
    /// Returns true if a [`Securable::Relation`] with this ID exists.
    pub fn has_relation(self, id: RelationId) -> bool {
        self.catalog.tables.contains_key(&id)
            || self.catalog.views.contains_key(&id)
            || self.catalog.sequences.contains_key(&id)
            || self.catalog.endpoints.contains_key(&id)
            || self.catalog.types.contains_key(&id)
            || self.catalog.routines.contains_key(&id)
            || self.catalog.collations.contains_key(&id)
            || self.catalog.extensions.contains_key(&id)
            || self.catalog.publications.contains_key(&id)
            || self.catalog.auxiliaries.contains_key(&id)
    }

    /// Returns true if the object exists.
    pub fn contains(self, object: &ObjectId) -> bool {
        let table = object.root().and_then(|id| self.catalog.tables.get(&id));
        match object {
            ObjectId::Database(id) => self.catalog.databases.contains_key(id),
            ObjectId::Role(name) => self.catalog.roles.contains_key(name),
            ObjectId::Schema(id) => self.catalog.schemas.contains_key(id),
            ObjectId::Extension(id) => self.catalog.extensions.contains_key(id),
            ObjectId::Relation(id) => self.has_relation(*id),
            ObjectId::Fragment(_, name) => table.is_some_and(|table| table.fragments.iter().any(|f| f.name == *name)),
            ObjectId::Consumer(id) => self.catalog.consumers.contains_key(id),
            ObjectId::Column(id, column) | ObjectId::Default(id, column) => self.column_name(*id, *column).is_some(),
            ObjectId::Index(_, name) => table.is_some_and(|table| table.index_names().any(|other| other == name)),
            ObjectId::Constraint(id, name) => match self.catalog.types.get(id).map(|ty| &ty.kind) {
                Some(TypeKind::Domain(domain)) => domain.checks.iter().any(|check| check.name == *name),
                _ => table.is_some_and(|table| table.has_constraint(name)),
            },
            ObjectId::Trigger(id, name) => self.catalog.triggers.of(*id).iter().any(|trigger| trigger.name == *name),
            ObjectId::Policy(id, name) => {
                self.catalog.row_security.policies_of(*id).iter().any(|policy| policy.name == *name)
            }
            ObjectId::Type(id) => self.catalog.types.contains_key(id),
            ObjectId::Routine(id) => self.catalog.routines.contains_key(id),
            ObjectId::Collation(id) => self.catalog.collations.contains_key(id),
            ObjectId::Auxiliary(id) => self.catalog.auxiliaries.contains_key(id),
            ObjectId::Publication(id) => self.catalog.publications.contains_key(id),
            ObjectId::PublicationMember(table, id) => self.catalog.publishing().member(*table, *id).is_some(),
        }
    }

    /// Returns the ID under which an object can belong to an extension. It is the OID that the system catalogs show.
    pub fn member_id(self, object: &ObjectId) -> Option<RelationId> {
        match object {
            ObjectId::Schema(id) => Some(RelationId(id.0)),
            ObjectId::Fragment(table, name) => {
                let fragment = self.catalog.tables.get(table)?.fragments.iter().find(|own| own.name == *name)?;
                Some(RelationId(fragment.oid()))
            }
            ObjectId::Relation(id) if self.catalog.endpoints.contains_key(id) => None,
            ObjectId::Relation(id)
            | ObjectId::Type(id)
            | ObjectId::Routine(id)
            | ObjectId::Collation(id)
            | ObjectId::Auxiliary(id) => Some(*id),
            _ => None,
        }
    }

    /// Returns the existing object with a [member ID](Objects::member_id).
    pub fn member(self, id: RelationId) -> Option<ObjectId> {
        let catalog = self.catalog;
        Some(match id {
            _ if catalog.routines.contains_key(&id) => ObjectId::Routine(id),
            _ if catalog.types.contains_key(&id) => ObjectId::Type(id),
            _ if catalog.collations.contains_key(&id) => ObjectId::Collation(id),
            _ if catalog.auxiliaries.contains_key(&id) => ObjectId::Auxiliary(id),
            _ if catalog.schemas.contains_key(&SchemaId(id.0)) => ObjectId::Schema(SchemaId(id.0)),
            _ if catalog.tables.contains_key(&id) || catalog.views.contains_key(&id) => ObjectId::Relation(id),
            _ if catalog.sequences.contains_key(&id) => ObjectId::Relation(id),
            _ => {
                let (table, position) = catalog.placement().fragment_by_oid(id.0)?;
                ObjectId::Fragment(table.id, table.fragments[position].name.clone())
            }
        })
    }

    /// Returns the membership of an object in an extension, if it has one.
    pub fn membership(self, object: &ObjectId) -> Option<&'a ExtensionMember> {
        self.catalog.extension_members.get(&self.member_id(object)?).map(|member| &**member)
    }

    /// Returns the members of an extension with their member IDs, in the order of their creation.
    pub fn members_of(self, extension: RelationId) -> Vec<(RelationId, &'a ExtensionMember)> {
        let members = self.catalog.extension_members.iter().filter(|(_, member)| member.extension == extension);
        members.map(|(id, member)| (*id, &**member)).collect()
    }

    /// Returns the visible columns of a table, view or composite type.
    pub fn columns_of(self, parent: RelationId) -> Vec<(ColumnId, &'a str)> {
        let numbers = (1..).map(ColumnId);
        match (
            self.catalog.tables.get(&parent),
            self.catalog.views.get(&parent),
            self.catalog.types.get(&parent).map(|ty| &ty.kind),
        ) {
            (Some(table), ..) => table.columns.iter().filter(|c| !c.hidden).map(|c| (c.id, c.name.as_str())).collect(),
            (_, Some(view), _) => numbers.zip(view.columns.iter().map(String::as_str)).collect(),
            (.., Some(TypeKind::Composite(fields))) => numbers.zip(fields.iter().map(|f| f.name.as_str())).collect(),
            _ => vec![],
        }
    }

    /// Returns the name of a column of a table, view or composite type.
    pub fn column_name(self, parent: RelationId, column: ColumnId) -> Option<&'a str> {
        self.columns_of(parent).into_iter().find(|(id, _)| *id == column).map(|(_, name)| name)
    }

    /// Returns the comment on an object.
    pub fn comment_on(self, object: &ObjectId) -> Option<&'a str> {
        match comment_keys(object) {
            Some((id, column)) => self.catalog.comments.get(&id)?.get(&column).map(String::as_str),
            None => self
                .catalog
                .annotations
                .comments
                .iter()
                .find(|(other, _)| other == object)
                .map(|(_, text)| text.as_str()),
        }
    }

    /// Returns all comments.
    pub fn all_comments(self) -> impl Iterator<Item = (ObjectId, &'a str)> {
        let on_relations = self.catalog.comments.iter().flat_map(|(id, comments)| relation_comments(*id, comments));
        on_relations
            .chain(self.catalog.annotations.comments.iter().map(|(object, text)| (object.clone(), text.as_str())))
    }

    /// Returns the comments on a schema, or on a member of a schema and its parts.
    pub fn comments_of(self, id: RelationId) -> Vec<(ObjectId, &'a str)> {
        let on_relation = self.catalog.comments.get(&id).into_iter().flat_map(|all| relation_comments(id, all));
        let is_own = |object: &ObjectId| object.root() == Some(id) || *object == ObjectId::Schema(SchemaId(id.0));
        let others = self.catalog.annotations.comments.iter().filter(|(object, _)| is_own(object));
        on_relation.chain(others.map(|(object, text)| (object.clone(), text.as_str()))).collect()
    }

    /// Returns the existing object with a key of [`AccessControl`](crate::AccessControl).
    pub fn securable(self, id: RelationId) -> Option<Securable> {
        if self.catalog.schemas.contains_key(&SchemaId(id.0)) {
            Some(Securable::Schema(SchemaId(id.0)))
        } else if self.catalog.databases.contains_key(&DatabaseId(id.0)) {
            Some(Securable::Database(DatabaseId(id.0)))
        } else {
            self.has_relation(id).then_some(Securable::Relation(id))
        }
    }

    /// Returns the IDs and names of the visible columns of a table or view.
    pub fn securable_columns(self, relation: RelationId) -> Vec<(ColumnId, &'a str)> {
        if let Some(view) = self.catalog.views.get(&relation) {
            return view.columns.iter().zip(1..).map(|(name, id)| (ColumnId(id), name.as_str())).collect();
        }
        let columns = self.catalog.tables.get(&relation).into_iter().flat_map(|table| &table.columns);
        columns.filter(|column| !column.hidden).map(|column| (column.id, column.name.as_str())).collect()
    }

    fn schema_member(self, id: RelationId) -> Option<(&'static str, &'a RelationName)> {
        let table_kind = if self.catalog.materialized.contains_key(&id) { "materialized view" } else { "table" };
        let table = self.catalog.tables.get(&id).map(|table| (table_kind, &table.name));
        table
            .or_else(|| Some(("view", &self.catalog.views.get(&id)?.name)))
            .or_else(|| Some(("sequence", &self.catalog.sequences.get(&id)?.name)))
            .or_else(|| Some(("type", &self.catalog.types.get(&id)?.name)))
            .or_else(|| self.catalog.routines.get(&id).map(|routine| (routine.kind.noun(), &routine.name)))
            .or_else(|| Some(("collation", &self.catalog.collations.get(&id)?.name)))
            .or_else(|| Some(("extension", &self.catalog.extensions.get(&id)?.name)))
    }

    /// Returns the kind and the name of an object, or of a column's relation, for messages.
    pub fn kind_and_name(self, object: Securable) -> (&'static str, String) {
        match (object, self.schema_member(object.key())) {
            (Securable::Schema(id), _) => ("schema", self.catalog.schemas.name_of(id).to_owned()),
            (Securable::Database(id), _) => ("database", self.catalog.databases.name_of(id).to_owned()),
            (_, Some((kind, name))) => (kind, name.to_string()),
            _ if let Some(own) = self.catalog.auxiliaries.get(&object.key()) => (own.kind().noun(), own.name.clone()),
            _ if self.catalog.publications.contains_key(&object.key()) => {
                ("publication", self.catalog.publications.name_of(object.key()).to_owned())
            }
            _ => {
                ("endpoint", self.catalog.endpoints.get(&object.key()).map(|e| e.definition.name()).unwrap_or_default())
            }
        }
    }

    /// Returns the database that is or contains an object, and the schema that contains it.
    pub fn location_of(self, object: Securable) -> (DatabaseId, Option<SchemaId>) {
        if let Some(publication) = self.catalog.publications.get(&object.key()) {
            return (publication.database, None);
        }
        if let Some(auxiliary) = self.catalog.auxiliaries.get(&object.key()) {
            return (auxiliary.database, auxiliary.schema);
        }
        let schema = match object {
            Securable::Database(id) => return (id, None),
            Securable::Schema(id) => return (self.catalog.schemas.database_of(id), None),
            _ => self.schema_member(object.key()).map_or(SchemaId::PUBLIC, |(_, name)| name.schema()),
        };
        (self.catalog.schemas.database_of(schema), Some(schema))
    }

    /// Returns true if values of `ty` are, or contain, values of the user-defined type or row type `part`.
    pub fn type_contains(self, ty: TypeRef, part: RelationId) -> bool {
        let contains = |id| self.type_components(id).into_iter().any(|component| self.type_contains(component, part));
        ty.object().is_some_and(|id| id == part || contains(id))
    }

    /// Returns the types that a user-defined type refers to, or the types of a table's columns.
    pub fn type_components(self, id: RelationId) -> Vec<TypeRef> {
        let Some(table) = self.catalog.tables.get(&id) else {
            return self.catalog.types.get(&id).map(|ty| ty.components()).unwrap_or_default();
        };
        let visible = table.columns.iter().filter(|column| !column.hidden);
        visible.map(|column| column.declared.map_or(TypeRef::new(column.ty.pg_oid()), |own| own.ty)).collect()
    }

    /// Returns true if equal values of a column can be stored differently.
    pub fn needs_sort_key(self, column: &Column) -> bool {
        !column.has_stored_equality() || !self.catalog.collations.is_deterministic(column.collation.as_ref())
    }
}

fn relation_comments(id: RelationId, comments: &BTreeMap<u32, String>) -> impl Iterator<Item = (ObjectId, &str)> {
    comments.iter().map(move |(number, text)| match u16::try_from(*number) {
        Ok(column @ 1..) => (ObjectId::Column(id, ColumnId(column)), text.as_str()),
        _ => (ObjectId::Relation(id), text.as_str()),
    })
}
