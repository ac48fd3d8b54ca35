//! The part of the catalog that system tables and functions show to a role.
//!
//! Invariant: it has no object of another database on which the role lacks CONNECT. Views and functions receive only
//! this part, so they need no checks of their own.

use super::Definitions;
use crate::access::Identity;
use atoll_model::{
    Catalog, DatabaseId, ObjectId, PersistentMap, Privileges, RelationId, RelationName, SchemaId, Securable,
};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of entries in a `VisibilityCache`.
const MAX_CACHED_ROLES: usize = 1024;

impl Definitions {
    /// Returns the definitions that a session may see, or `None` if it may see all.
    pub(crate) fn visible_part(&self, identity: &Identity) -> Option<Arc<Definitions>> {
        let catalog = self.catalog();
        if catalog.databases.len() == 1 {
            return None;
        }
        let key = (identity.current_user.clone(), identity.database);
        if let Some(cached) = self.visible_parts.lock().get(&key) {
            return cached.clone();
        }
        let hidden: BTreeSet<_> =
            catalog.databases.keys().copied().filter(|id| !sees_database(catalog, identity, *id)).collect();
        let part =
            (!hidden.is_empty()).then(|| Arc::new(Definitions::new(Arc::new(without_contents(catalog, &hidden)))));
        let mut cache = self.visible_parts.lock();
        if cache.len() >= MAX_CACHED_ROLES {
            cache.clear();
        }
        cache.insert(key, part.clone());
        part
    }
}

/// Returns true if a session may see the objects of a database.
pub fn sees_database(catalog: &Catalog, identity: &Identity, database: DatabaseId) -> bool {
    database == identity.database
        || catalog.privileges_of(&identity.current_user, Securable::Database(database)).contains(Privileges::CONNECT)
}

/// Returns a catalog in which the given databases are empty.
fn without_contents(catalog: &Catalog, databases: &BTreeSet<DatabaseId>) -> Catalog {
    let keeps_schema = |schema: SchemaId| !databases.contains(&catalog.database_of(schema));
    // The tables of the schema `atoll` belong to every database, except those of large objects.
    let large_objects: BTreeSet<_> =
        databases.iter().copied().flat_map(atoll_model::large_object_tables).map(|table| table.name).collect();
    let keeps = |name: &RelationName| {
        !large_objects.contains(name) && (name.system_name().is_some() || keeps_schema(name.schema()))
    };
    let (mut part, mut removed) = (catalog.clone(), BTreeSet::new());
    part.schemas.retain(|id, _| keeps_schema(*id));
    part.names.retain(|name, _| keeps(name));
    retain(&mut part.tables, &mut removed, |table| keeps(&table.name));
    retain(&mut part.views, &mut removed, |view| keeps(&view.name));
    retain(&mut part.sequences, &mut removed, |sequence| keeps(&sequence.name));
    retain(&mut part.types, &mut removed, |ty| keeps(&ty.name));
    retain(&mut part.routines, &mut removed, |routine| keeps(&routine.name));
    retain(&mut part.collations, &mut removed, |collation| keeps(&collation.name));
    retain(&mut part.extensions, &mut removed, |extension| keeps(&extension.name));
    retain(&mut part.endpoints, &mut removed, |_| keeps_schema(SchemaId::PUBLIC));
    retain(&mut part.consumers, &mut removed, |_| keeps_schema(SchemaId::PUBLIC));
    for id in &removed {
        part.topics.remove(id);
        part.materialized.remove(id);
        part.triggers.remove(id);
        part.row_security.remove(id);
        part.view_options.remove(id);
        part.allocations.remove(id);
        part.comments.remove(id);
        part.access.owners.remove(id);
        part.access.lists.remove(id);
        part.access.columns.remove(id);
    }
    part.annotations.comments.retain(|(object, _)| match object {
        ObjectId::Schema(schema) => keeps_schema(*schema),
        _ => object.root().is_none_or(|id| !removed.contains(&id)),
    });
    part
}

/// Keeps the selected objects, and adds the IDs of the others to `removed`.
fn retain<T: Clone>(
    objects: &mut PersistentMap<RelationId, T>,
    removed: &mut BTreeSet<RelationId>,
    keeps: impl Fn(&T) -> bool,
) {
    removed.extend(objects.iter().filter(|(_, object)| !keeps(object)).map(|(id, _)| *id));
    objects.retain(|id, _| !removed.contains(id));
}
