//! The temporary objects that only their session knows, between its transactions.
//!
//! Invariant: apart from its schema, site and roles, a private object depends only on other private objects. No object
//! in the committed catalog depends on it.

use atoll_model::Catalog;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The private objects of a session.
#[derive(Debug)]
pub struct PrivateObjects {
    session: u64,
    are_lost: AtomicBool,
    /// A committed catalog, and the same with the objects. `None` if there are no objects.
    catalogs: Mutex<Option<(Arc<Catalog>, Arc<Catalog>)>>,
}

impl PrivateObjects {
    /// Creates an empty set for the session that has this [number](atoll_model::SessionKey::number).
    pub fn new(session: u64) -> Self {
        PrivateObjects { session, are_lost: AtomicBool::new(false), catalogs: Mutex::default() }
    }

    /// Returns the session's number.
    pub fn session(&self) -> u64 {
        self.session
    }

    /// Returns a committed catalog with the objects. They are lost if it lacks their schema, site or owner.
    pub fn add_to(&self, committed: Arc<Catalog>) -> Arc<Catalog> {
        let mut catalogs = self.catalogs.lock();
        if let Some((base, own)) = catalogs.take_if(|(base, _)| !Arc::ptr_eq(base, &committed)) {
            *catalogs = committed.merge_private(&base, &own).map(|merged| (committed.clone(), Arc::new(merged)));
            self.are_lost.fetch_or(catalogs.is_none(), Ordering::Relaxed);
        }
        catalogs.as_ref().map_or(committed, |(_, own)| own.clone())
    }

    /// Replaces the objects with those that `own` adds to `committed`.
    pub fn replace(&self, committed: Arc<Catalog>, own: Arc<Catalog>) {
        let has_objects =
            own.schemas().len() > committed.schemas().len() || own.names().len() > committed.names().len();
        *self.catalogs.lock() = has_objects.then_some((committed, own));
    }

    /// Records that the objects can no longer be used.
    pub fn mark_lost(&self) {
        self.are_lost.store(true, Ordering::Relaxed);
    }

    /// Returns true if the session must end, because its names could now resolve to permanent objects.
    pub fn are_lost(&self) -> bool {
        self.are_lost.load(Ordering::Relaxed)
    }
}
