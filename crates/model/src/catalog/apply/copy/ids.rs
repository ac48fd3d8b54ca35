//! The correspondence between the IDs of a template and those of its copy.
//!
//! Invariant: the new IDs are in the same order as the old ones. The correspondence therefore need not be stored, and
//! whatever depends on the order of creation is the same in the copy.

use crate::{
    Catalog, DatabaseId, Error, ObjectId, RelationId, RelationName, Result, SchemaId, TypeKind, TypeRef, multirange_oid,
};
use std::collections::{BTreeMap, BTreeSet};

/// Translates the IDs of a template to those of its copy. Any other ID, such as that of a built-in type, is kept.
#[derive(Clone, Debug)]
pub struct CopiedIds {
    ids: BTreeMap<u32, u32>,
    /// The new IDs of the fragments by their OIDs, which can differ from the IDs of their storage.
    fragment_oids: BTreeMap<u32, u32>,
}

impl CopiedIds {
    /// Returns the IDs that [`CopyDatabase`](crate::CatalogCommand::CopyDatabase) has assigned. Neither database may
    /// have changed since.
    ///
    /// # Errors
    /// `Internal` if they have different numbers of objects.
    pub fn between(catalog: &Catalog, template: DatabaseId, copy: DatabaseId) -> Result<Self> {
        let old = ids_in(catalog, template);
        let new = ids_in(catalog, copy);
        if old.len() != new.len() {
            return Err(Error::internal("the copy of a database has other objects than its template"));
        }
        Ok(CopiedIds::new(catalog, old.into_iter().zip(new).collect()))
    }

    /// Allocates an ID for each ID of the template.
    pub(super) fn allocate(catalog: &mut Catalog, template: DatabaseId) -> Result<Self> {
        let mut ids = BTreeMap::new();
        for old in ids_in(catalog, template) {
            ids.insert(old, catalog.fresh_id()?);
        }
        Ok(CopiedIds::new(catalog, ids))
    }

    fn new(catalog: &Catalog, ids: BTreeMap<u32, u32>) -> Self {
        let fragments = catalog.tables.values().flat_map(|table| &table.fragments);
        let fragment_oids = fragments.filter_map(|own| Some((own.oid(), *ids.get(&own.id.0)?))).collect();
        CopiedIds { ids, fragment_oids }
    }

    /// Returns the ID of an object's copy, or `None` if the object is not copied.
    pub fn copy_of(&self, id: RelationId) -> Option<RelationId> {
        self.ids.get(&id.0).copied().map(RelationId)
    }

    /// Translates an OID as the system catalogs show it.
    pub fn oid(&self, oid: u32) -> u32 {
        self.fragment_oids.get(&oid).copied().unwrap_or_else(|| self.id(oid))
    }

    /// Translates a reference to a type.
    pub fn type_ref(&self, ty: TypeRef) -> TypeRef {
        let Some(old) = ty.object() else { return ty };
        let new = self.oid(old.0);
        TypeRef { oid: if ty.oid == old.0 { new } else { multirange_oid(new) }, ..ty }
    }

    pub(super) fn id(&self, id: u32) -> u32 {
        self.ids.get(&id).copied().unwrap_or(id)
    }

    pub(super) fn relation(&self, id: RelationId) -> RelationId {
        RelationId(self.id(id.0))
    }

    pub(super) fn relations(&self, ids: &[RelationId]) -> Vec<RelationId> {
        ids.iter().map(|id| self.relation(*id)).collect()
    }

    pub(super) fn schema(&self, id: SchemaId) -> SchemaId {
        SchemaId(self.id(id.0))
    }

    pub(super) fn has_schema(&self, id: SchemaId) -> bool {
        self.ids.contains_key(&id.0)
    }

    pub(super) fn name(&self, name: &RelationName) -> RelationName {
        RelationName::new(self.schema(name.schema()), name)
    }

    /// Like [`CopiedIds::copy_of`], for an object of any kind.
    pub(super) fn copy_of_object(&self, object: &ObjectId) -> Option<ObjectId> {
        let mut copy = object.clone();
        match &mut copy {
            ObjectId::Database(_) | ObjectId::Role(_) | ObjectId::Consumer(_) => return None,
            ObjectId::Schema(id) => *id = SchemaId(*self.ids.get(&id.0)?),
            ObjectId::PublicationMember(table, member) => {
                *table = self.copy_of(*table)?;
                *member = self.copy_of(*member)?;
            }
            ObjectId::Extension(id)
            | ObjectId::Relation(id)
            | ObjectId::Fragment(id, _)
            | ObjectId::Column(id, _)
            | ObjectId::Default(id, _)
            | ObjectId::Index(id, _)
            | ObjectId::Constraint(id, _)
            | ObjectId::Trigger(id, _)
            | ObjectId::Policy(id, _)
            | ObjectId::Type(id)
            | ObjectId::Routine(id)
            | ObjectId::Collation(id)
            | ObjectId::Publication(id)
            | ObjectId::Auxiliary(id) => *id = self.copy_of(*id)?,
        }
        Some(copy)
    }

    /// Returns the entries of the copied objects under their new IDs, each converted by `convert`.
    pub(super) fn copy_entries<'a, V: 'a>(
        &self,
        entries: impl Iterator<Item = (&'a RelationId, &'a V)>,
        convert: impl Fn(&V) -> V,
    ) -> Vec<(RelationId, V)> {
        entries.filter_map(|(id, value)| Some((self.copy_of(*id)?, convert(value)))).collect()
    }
}

/// Returns the IDs of a database's permanent objects and of their parts.
fn ids_in(catalog: &Catalog, database: DatabaseId) -> BTreeSet<u32> {
    let schemas = catalog.schemas.in_database(database).filter(|schema| schema.temporary.is_none());
    let schemas: BTreeSet<u32> = schemas.map(|schema| schema.id.0).collect();
    let is_member = |name: &RelationName| schemas.contains(&name.schema().0);
    let is_relation = |name: &RelationName| is_member(name) && name.system_name().is_none();
    let mut ids = schemas.clone();
    for table in catalog.tables.values().filter(|table| is_relation(&table.name)) {
        ids.insert(table.id.0);
        ids.extend(table.fragments.iter().map(|fragment| fragment.id.0));
        ids.extend(catalog.triggers.of(table.id).iter().map(|trigger| trigger.id.0));
        ids.extend(catalog.row_security.policies_of(table.id).iter().map(|policy| policy.id.0));
        ids.extend(catalog.publishing().members(table.id).iter().map(|member| member.id.0));
        // The founder may have been dropped, and the copies must still form a family of their own.
        ids.extend(catalog.allocations.get(&table.id).and_then(|allocation| allocation.family).map(|id| id.0));
    }
    for view in catalog.views.values().filter(|view| is_relation(&view.name)) {
        ids.insert(view.id.0);
        ids.extend(catalog.triggers.of(view.id).iter().map(|trigger| trigger.id.0));
    }
    for ty in catalog.types.values().filter(|ty| is_member(&ty.name)) {
        ids.insert(ty.id.0);
        match &ty.kind {
            TypeKind::Enum(labels) => ids.extend(labels.iter().map(|label| label.oid)),
            TypeKind::Domain(domain) => ids.extend(domain.checks.iter().map(|check| check.oid)),
            TypeKind::Composite(_) | TypeKind::Range { .. } => {}
        }
    }
    for publication in catalog.publications.in_database(database) {
        ids.insert(publication.id.0);
        ids.extend(publication.schemas.values().map(|entry| entry.0));
    }
    ids.extend(catalog.sequences.values().filter(|own| is_relation(&own.name)).map(|own| own.id.0));
    ids.extend(catalog.routines.values().filter(|own| is_member(&own.name)).map(|own| own.id.0));
    ids.extend(catalog.extensions.values().filter(|own| is_member(&own.name)).map(|own| own.id.0));
    ids.extend(catalog.collations.values().filter(|own| is_member(&own.name)).map(|own| own.id.0));
    ids.extend(catalog.auxiliaries.in_database(database).map(|own| own.id.0));
    ids
}
