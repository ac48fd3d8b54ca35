//! The part of the catalog that system tables and functions show to a role.
//!
//! Invariant: it has no object of another database on which the role lacks CONNECT. Views and functions receive only
//! this part, so they need no checks of their own.

use super::Definitions;
use crate::access::Identity;
use atoll_model::{Catalog, DatabaseId, Privileges, Securable};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of entries in a `VisibilityCache`.
const MAX_CACHED_ROLES: usize = 1024;

impl Definitions {
    /// Returns the definitions that a session may see, or `None` if it may see all. It must also have CONNECT in the
    /// `latest` catalog.
    pub(crate) fn visible_part(
        &self,
        identity: &Identity,
        latest: impl FnOnce() -> Arc<Catalog>,
    ) -> Option<Arc<Definitions>> {
        let catalog = self.catalog();
        if catalog.databases().len() == 1 {
            return None;
        }
        let latest = latest();
        let key = (identity.current_user.clone(), identity.database, latest.version());
        if let Some(cached) = self.visible_parts.lock().get(&key) {
            return cached.clone();
        }
        let is_visible = |id: DatabaseId| sees_database(catalog, identity, id) && sees_database(&latest, identity, id);
        let hidden: BTreeSet<_> = catalog.databases().keys().copied().filter(|id| !is_visible(*id)).collect();
        let part =
            (!hidden.is_empty()).then(|| Arc::new(Definitions::new(Arc::new(catalog.without_contents(&hidden)))));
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
        || catalog
            .security()
            .privileges_of(&identity.current_user, Securable::Database(database))
            .contains(Privileges::CONNECT)
}
