//! The difference between two versions of the catalog, which nodes send and store instead of the whole catalog.
//!
//! Invariant: applying a delta to the catalog from which it was computed gives exactly the later catalog. A field that
//! is not listed here is carried whole, so a new field of the catalog is never lost.

use atoll_model::{Catalog, CatalogVersion, DatabaseId, RelationId, RelationName, SchemaId, SiteId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The changes from one catalog to a later one.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CatalogDelta {
    base: CatalogVersion,
    /// The later catalog, without the entries that are equal in the base.
    changed: Catalog,
    removed: RemovedKeys,
}

impl CatalogDelta {
    pub(crate) fn between(base: &Catalog, next: &Catalog) -> CatalogDelta {
        let mut changed = next.clone();
        let removed = RemovedKeys::subtract(base, &mut changed);
        CatalogDelta { base: base.version, changed, removed }
    }

    /// Returns the version of the later catalog.
    pub(crate) fn version(&self) -> CatalogVersion {
        self.changed.version
    }

    /// Returns the later catalog, or `None` if the delta does not follow `base`.
    pub(crate) fn apply(mut self, base: Catalog) -> Option<Catalog> {
        if base.version != self.base || self.version() <= self.base {
            return None;
        }
        self.removed.merge(base, &mut self.changed);
        Some(self.changed)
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
                RemovedKeys { $($name: subtract(&base$(.$parent)?.$name, &mut next$(.$parent)?.$name),)* }
            }

            fn merge(&self, base: Catalog, changed: &mut Catalog) {
                $(merge(base$(.$parent)?.$name, &self.$name, &mut changed$(.$parent)?.$name);)*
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
    views: RelationId,
    sequences: RelationId,
    types: RelationId,
    endpoints: RelationId,
    topics: RelationId,
    consumers: RelationId,
    materialized: RelationId,
    triggers: RelationId,
    row_security: RelationId,
    roles: String,
    allocations: RelationId,
    comments: RelationId,
    names: RelationName,
    owners in access: RelationId,
    lists in access: RelationId,
    columns in access: RelationId,
    members in access: String,
}

/// Removes the unchanged entries from `next`, and returns the keys that only `base` has.
fn subtract<K: Ord + Clone, V: PartialEq>(base: &BTreeMap<K, V>, next: &mut BTreeMap<K, V>) -> Vec<K> {
    let removed = base.keys().filter(|key| !next.contains_key(*key)).cloned().collect();
    next.retain(|key, value| base.get(key) != Some(&*value));
    removed
}

/// The inverse of [`subtract`].
fn merge<K: Ord, V>(mut base: BTreeMap<K, V>, removed: &[K], changed: &mut BTreeMap<K, V>) {
    for key in removed {
        base.remove(key);
    }
    base.extend(std::mem::take(changed));
    *changed = base;
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::Role;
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
