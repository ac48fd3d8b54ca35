//! The difference between two versions of the catalog, which nodes send and store instead of the whole catalog.
//!
//! Invariant: applying a delta to the catalog from which it was computed gives exactly the later catalog. A field that
//! is not listed here is carried whole, so a new field of the catalog is never lost.

use crate::{Catalog, CatalogVersion, DatabaseId, PersistentMap, RelationId, RelationName, Revision, SchemaId, SiteId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The changes from one catalog to a later one.
#[derive(Debug, Serialize, Deserialize)]
pub struct CatalogDelta {
    base: CatalogVersion,
    /// The later catalog, without the entries that are equal in the base.
    changed: Catalog,
    removed: RemovedKeys,
}

impl CatalogDelta {
    /// Returns the changes from `base` to `next`.
    pub fn between(base: &Catalog, next: &Catalog) -> CatalogDelta {
        let mut changed = next.clone();
        let removed = RemovedKeys::subtract(base, &mut changed);
        CatalogDelta { base: base.version, changed, removed }
    }

    /// Returns the version of the later catalog.
    pub fn version(&self) -> CatalogVersion {
        self.changed.version
    }

    /// Returns the later catalog, or `None` if the delta does not follow `base`.
    pub fn apply(self, base: Catalog) -> Option<Catalog> {
        (base.version == self.base && self.version() > self.base).then(|| self.apply_to_any(base))
    }

    /// Applies the changes to a catalog that may have other changes too. Of these, only those of the maps that are
    /// compared entry by entry remain, so the result describes definitions and must not be stored.
    pub fn apply_to_any(mut self, catalog: Catalog) -> Catalog {
        self.changed.lookups = catalog.lookups.clone();
        self.removed.merge(catalog, &mut self.changed);
        self.changed
    }
}

/// Lists the maps that are compared entry by entry. The list is part of the stored format: adding a map changes the
/// meaning of existing deltas, in which that map is complete.
macro_rules! compared_maps {
    ($($name:ident $(in $parent:ident)?: $key:ty,)*) => {
        /// For each map, the keys that only the base has.
        #[derive(Debug, Serialize, Deserialize)]
        struct RemovedKeys {
            $(#[serde(default, skip_serializing_if = "Vec::is_empty")] $name: Vec<$key>,)*
        }

        impl RemovedKeys {
            fn subtract(base: &Catalog, next: &mut Catalog) -> RemovedKeys {
                RemovedKeys { $($name: next$(.$parent)?.$name.subtract(&base$(.$parent)?.$name),)* }
            }

            fn merge(&self, mut base: Catalog, changed: &mut Catalog) {
                $(changed$(.$parent)?.$name.add_base(&mut base$(.$parent)?.$name, &self.$name);)*
            }
        }
    };
}

compared_maps! {
    routines: RelationId,
    sites: SiteId,
    databases: DatabaseId,
    schemas: SchemaId,
    tables: RelationId,
    global_index_states: RelationId,
    views: RelationId,
    sequences: RelationId,
    types: RelationId,
    endpoints: RelationId,
    topics: RelationId,
    consumers: RelationId,
    materialized: RelationId,
    triggers: RelationId,
    row_security: RelationId,
    publications: RelationId,
    table_publishing: RelationId,
    auxiliaries: RelationId,
    extension_members: RelationId,
    roles: String,
    allocations: RelationId,
    comments: RelationId,
    names: RelationName,
    owners in access: RelationId,
    lists in access: RelationId,
    columns in access: RelationId,
    members in access: String,
}

/// A map of the catalog that is compared entry by entry.
trait ComparedMap<K> {
    /// Removes the unchanged entries, and returns the keys that only `base` has.
    fn subtract(&mut self, base: &Self) -> Vec<K>;

    /// The inverse of [`ComparedMap::subtract`]. It takes the entries out of `base`.
    fn add_base(&mut self, base: &mut Self, removed: &[K]);
}

impl<K: Ord + Clone, V: PartialEq> ComparedMap<K> for BTreeMap<K, V> {
    fn subtract(&mut self, base: &Self) -> Vec<K> {
        let removed = base.keys().filter(|key| !self.contains_key(*key)).cloned().collect();
        self.retain(|key, value| base.get(key) != Some(&*value));
        removed
    }

    fn add_base(&mut self, base: &mut Self, removed: &[K]) {
        let changed = std::mem::replace(self, std::mem::take(base));
        for key in removed {
            self.remove(key);
        }
        self.extend(changed);
    }
}

impl<K: Ord + Clone, V: Revision + Clone> ComparedMap<K> for PersistentMap<K, V> {
    fn subtract(&mut self, base: &Self) -> Vec<K> {
        let next = std::mem::take(self);
        let mut removed = vec![];
        for (key, _, new) in next.changes_since(base).filter(|(_, old, new)| old != new) {
            match new {
                Some(value) => _ = self.insert(key.clone(), value.clone()),
                None => removed.push(key.clone()),
            }
        }
        removed
    }

    fn add_base(&mut self, base: &mut Self, removed: &[K]) {
        let changed = std::mem::replace(self, std::mem::take(base));
        for key in removed {
            self.remove(key);
        }
        self.extend(changed.iter().map(|(key, value)| (key.clone(), value.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Role;
    use std::sync::Arc;

    #[test]
    fn carries_only_changes_and_restores_the_catalog() -> serde_json::Result<()> {
        let mut base = Catalog::initial();
        for (id, name) in (1..).zip(["unchanged", "altered", "dropped"]) {
            base.roles.insert(name.to_owned(), Arc::new(Role::new(name)));
            base.access.owners.insert(RelationId(id), name.to_owned());
        }
        base.cache_ttls.insert(RelationId(1), 5);
        let mut next = Catalog { version: CatalogVersion(2), cache_ttls: BTreeMap::new(), ..base.clone() };
        next.roles.remove("dropped");
        next.access.owners.remove(&RelationId(3));
        for name in ["altered", "created"] {
            next.roles.insert(name.to_owned(), Arc::new(Role { superuser: true, ..Role::new(name) }));
        }
        let text = serde_json::to_string(&CatalogDelta::between(&base, &next))?;
        assert!(!text.contains("unchanged"), "{text}");
        let other = Catalog { version: CatalogVersion(1), ..base.clone() };
        assert_eq!(serde_json::from_str::<CatalogDelta>(&text)?.apply(other), None);
        assert_eq!(serde_json::from_str::<CatalogDelta>(&text)?.apply(base), Some(next));
        Ok(())
    }
}
