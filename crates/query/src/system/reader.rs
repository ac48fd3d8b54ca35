//! The catalog as seen through a search path: which objects it has, and how they are named.
//!
//! Invariant: a name is qualified exactly if the unqualified name would not find the object.

use super::Relations;
use super::members::{IndexEntry, TableEntry};
use crate::names::{self, SearchPath};
use atoll_model::{
    Catalog, CollationRef, RelationId, RelationName, Routine, RoutineKind, SchemaId, Sequence, Table, TypeKind,
    TypeRef, UserType, View,
};
use atoll_sql::catalog::{self, TypeId, reference};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::QualifiedName;
use atoll_sql::types::{Collation, Settings, Type};
use std::sync::Arc;

/// A catalog with the search path of its reader.
pub struct Reader<'a> {
    /// The catalog.
    pub catalog: &'a Catalog,
    /// The bound definitions of the catalog.
    pub relations: &'a dyn Relations,
    /// The database, and the schemas whose objects need no qualifier.
    pub path: SearchPath,
    /// The settings with which the constants of stored texts are read and printed.
    pub settings: &'a Settings,
}

impl<'a> Reader<'a> {
    /// Creates a reader.
    pub fn new(relations: &'a dyn Relations, path: SearchPath) -> Self {
        Reader { catalog: relations.stored(), relations, path, settings: relations.definition_settings() }
    }

    /// Returns true for the user-defined objects of the reader's database.
    pub(crate) fn contains(&self, name: &RelationName) -> bool {
        name.system_name().is_none() && self.catalog.schemas().database_of(name.schema()) == self.path.database()
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = &'a Table> {
        self.catalog.tables().values().map(Arc::as_ref).filter(|table| self.contains(&table.name))
    }

    /// Returns the tables, each followed by its partitions.
    pub(crate) fn entries(&self) -> impl Iterator<Item = TableEntry<'a>> {
        self.tables().flat_map(|table| TableEntry::of(self.catalog, table).with_partitions())
    }

    pub(crate) fn views(&self) -> impl Iterator<Item = &'a View> {
        self.catalog.views().values().map(Arc::as_ref).filter(|view| self.contains(&view.name))
    }

    pub(crate) fn sequences(&self) -> impl Iterator<Item = &'a Sequence> {
        self.catalog.sequences().values().map(Arc::as_ref).filter(|sequence| self.contains(&sequence.name))
    }

    pub(crate) fn types(&self) -> impl Iterator<Item = &'a UserType> {
        self.catalog.types().values().map(Arc::as_ref).filter(|ty| self.contains(&ty.name))
    }

    /// Returns the routines together with the operators and casts.
    pub fn routines_and_operators(&self) -> impl Iterator<Item = &'a Routine> {
        self.catalog.routines().values().map(Arc::as_ref).filter(|routine| self.contains(&routine.name))
    }

    /// Returns the schema of the installed extension that a built-in type or function belongs to.
    pub(crate) fn extension_schema(&self, oid: u32) -> Option<SchemaId> {
        Some(self.catalog.extension(self.path.database(), catalog::extension_of(oid)?.name)?.name.schema())
    }

    /// Returns a name with its schema.
    pub(crate) fn qualified(&self, name: &RelationName) -> QualifiedName {
        let (schema, name) = names::qualified(self.catalog, name);
        build::qualified_name(schema, name)
    }

    /// Qualifies a name unless the path finds it. `hides` tells whether the name exists in another schema.
    pub(crate) fn shortest(
        &self,
        name: &RelationName,
        is_built_in: bool,
        hides: impl Fn(&RelationName) -> bool,
    ) -> QualifiedName {
        let finds = |schema: &&SchemaId| **schema == name.schema() || hides(&RelationName::new(**schema, name));
        let is_visible = self.path.schemas().iter().find(finds) == Some(&name.schema());
        if is_visible && !is_built_in && name.system_name().is_none() {
            build::name(name)
        } else {
            self.qualified(name)
        }
    }

    pub(crate) fn relation(&self, name: &RelationName) -> QualifiedName {
        let is_built_in = self.relations.system_oid("pg_catalog", name).is_some();
        self.shortest(name, is_built_in, |other| self.catalog.names().contains_key(other))
    }

    /// Names anything that `pg_class` can list.
    pub(crate) fn relation_by_oid(&self, oid: u32) -> Option<QualifiedName> {
        if let Some((schema, name)) = self.relations.system_name(oid) {
            let is_visible = schema == "pg_catalog" || self.path.names().iter().any(|entry| entry == schema);
            return Some(if is_visible { build::name(name) } else { build::qualified_name(schema, name) });
        }
        let catalog = self.catalog;
        let id = RelationId(oid);
        let name = catalog.relation_name(id).or_else(|| Some(&catalog.types().get(&id)?.name)).cloned();
        let index = || IndexEntry::find(catalog, oid).map(|index| index.owner.table.name.sibling(&index.name));
        Some(self.relation(&name.or_else(index).or_else(|| Some(TableEntry::find(catalog, oid)?.name()))?))
    }

    /// Returns the catalog's name of a type that is not in `pg_catalog`, or of its elements.
    pub(crate) fn defined_type(&self, ty: TypeRef) -> Option<RelationName> {
        let Some(id) = ty.object() else {
            return Some(RelationName::new(self.extension_schema(ty.oid)?, TypeId::from_oid(ty.oid)?.info().name));
        };
        match self.catalog.types().get(&id).map(|defined| (&defined.name, &defined.kind)) {
            Some((name, TypeKind::Range { multirange, .. })) if ty.oid != id.0 => Some(name.sibling(multirange)),
            Some((name, _)) => Some(name.clone()),
            None => {
                let partition = || TableEntry::find(self.catalog, id.0).map(TableEntry::name);
                self.catalog.relation_name(id).cloned().or_else(partition)
            }
        }
    }

    /// Names a type that is not in `pg_catalog`, or its elements.
    pub(crate) fn type_name(&self, ty: TypeRef) -> Option<QualifiedName> {
        let catalog = self.catalog;
        let name = self.defined_type(ty)?;
        Some(self.shortest(&name, catalog::type_named(&name).is_some(), |other| {
            catalog.types().named(other).is_some() || catalog.table(other).is_some() || catalog.view(other).is_some()
        }))
    }

    /// Implements `format_type`.
    pub(crate) fn format_type(&self, ty: TypeRef, modifier: Option<i32>) -> Option<String> {
        let element = match (self.type_name(ty), TypeId::from_oid(ty.oid), modifier) {
            (Some(name), Some(_), Some(modifier @ 0..)) => format!("{name}({modifier})"),
            (Some(name), ..) => name.to_string(),
            (None, Some(id), Some(modifier)) => Type::with_modifier(id, modifier).to_string(),
            (None, Some(id), None) => id.to_string(),
            (None, None, _) => self.relation_by_oid(ty.oid)?.to_string(),
        };
        Some(if ty.array { element + "[]" } else { element })
    }

    /// Returns a type as it is declared, with its modifier.
    pub(crate) fn declared_type(&self, ty: TypeRef) -> String {
        self.format_type(ty, Some(ty.modifier)).unwrap_or_default()
    }

    /// Returns a type as it appears in a signature.
    pub(crate) fn plain_type(&self, ty: TypeRef) -> String {
        self.format_type(ty, None).unwrap_or_default()
    }

    pub(crate) fn routine(&self, routine: &Routine) -> QualifiedName {
        let inputs = |routine: &Routine| routine.inputs().map(|input| type_oid(input.ty)).collect::<Vec<_>>();
        let own = inputs(routine);
        let name = routine.name.as_str();
        let is_same = |types: &[TypeId]| types.iter().map(|ty| ty.oid()).eq(own.iter().copied());
        let is_built_in = if routine.kind == RoutineKind::Operator {
            catalog::operators_named(name).iter().any(|operator| is_same(&operator.operands))
        } else {
            catalog::functions_named(name).iter().any(|other| other.schema == "pg_catalog" && is_same(&other.arguments))
                || reference::uncallable_functions_named(name).any(|other| other.arguments[..] == own[..])
        };
        let is_hidden = is_built_in || self.catalog.schemas().is_temporary(routine.name.schema());
        self.shortest(&routine.name, is_hidden, |other| self.catalog.routines().named(other).any(|r| inputs(r) == own))
    }

    /// Names a function that is user-defined or belongs to an extension.
    pub(crate) fn defined_function(&self, oid: u32) -> Option<QualifiedName> {
        if let Some(routine) = self.catalog.routines().get(&RelationId(oid)) {
            return Some(self.routine(routine));
        }
        let name = RelationName::new(self.extension_schema(oid)?, catalog::function(oid)?.name);
        Some(self.shortest(&name, false, |_| false))
    }

    pub(crate) fn collation(&self, collation: &CollationRef) -> Option<QualifiedName> {
        match collation {
            CollationRef::BuiltIn(name) => Some(build::name(name)),
            CollationRef::Defined(id) => {
                let name = &self.catalog.collations().get(id)?.name;
                let is_built_in = Collation::named(name).is_some() || Collation::is_bytewise_locale(name);
                Some(self.shortest(name, is_built_in, |other| self.catalog.collations().named(other).is_some()))
            }
        }
    }

    /// Returns the names that a possibly qualified name can stand for, in the order of the path.
    pub(crate) fn candidates(&self, name: &QualifiedName) -> Vec<RelationName> {
        let schemas = match name.qualifiers.last() {
            Some(schema) => self.path.schema(self.catalog, schema).ok().flatten().into_iter().collect(),
            None => self.path.schemas().to_vec(),
        };
        schemas.into_iter().map(|schema| RelationName::new(schema, &name.name)).collect()
    }

    /// Resolves the name of a collation that is known to exist.
    pub(crate) fn find_collation(&self, name: &QualifiedName) -> CollationRef {
        if name.qualifiers.is_empty() && Collation::named(&name.name).is_some() {
            return CollationRef::BuiltIn(name.name.to_string());
        }
        let defined =
            self.candidates(name).iter().find_map(|name| self.catalog.collations().named(name)).map(|found| found.id);
        defined.map_or_else(|| CollationRef::BuiltIn(name.name.to_string()), CollationRef::Defined)
    }
}

/// Returns the OID of a type.
pub(crate) fn type_oid(ty: TypeRef) -> u32 {
    match TypeId::from_oid(ty.oid) {
        _ if !ty.array => ty.oid,
        Some(element) => element.array().map_or(0, TypeId::oid),
        None => atoll_model::array_oid(ty.oid),
    }
}

/// Returns the type with the given OID. This is the inverse of [`type_oid`].
pub(crate) fn type_ref(oid: u32) -> TypeRef {
    let id = TypeId::from_oid(oid);
    match id.and_then(TypeId::element).filter(|element| element.array() == id) {
        Some(element) => TypeRef { array: true, ..TypeRef::new(element.oid()) },
        None => TypeRef::from_oid(oid),
    }
}
