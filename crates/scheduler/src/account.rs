//! What one role may use of this node, and what it uses now.
//!
//! Invariant: the limits only move to those of a later catalog, so a late message cannot bring back old ones.

use crate::fair_queue::{Group, GroupId};
use crate::slots::Slots;
use atoll_model::memory::Quota;
use atoll_model::{Catalog, CatalogVersion, RoleLimits};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A role and its limits. Nodes exchange it, so its fields never change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RoleTerms {
    /// The [key](atoll_model::Role::key) of the role.
    pub key: String,
    /// The catalog that has these limits.
    pub version: CatalogVersion,
    /// The limits.
    pub limits: RoleLimits,
}

impl RoleTerms {
    /// Looks up the role with this key in a committed catalog. Returns `None` if it has been dropped.
    pub fn of(catalog: &Catalog, key: &str) -> Option<RoleTerms> {
        let limits = RoleLimits::of(catalog.session_defaults(), &catalog.roles().with_key(key)?.name);
        Some(RoleTerms { key: key.to_owned(), version: catalog.version(), limits })
    }
}

/// What a role uses on one node. Nodes exchange it, so its fields never change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RoleUsage {
    /// The [key](atoll_model::Role::key) of the role.
    pub key: String,
    /// The number of sessions that run a bulk statement.
    pub running: u64,
    /// The number of sessions whose bulk statement waits for a slot.
    pub waiting: u64,
    /// The reserved memory.
    pub memory_bytes: u64,
    /// The size of the spill files.
    pub spill_bytes: u64,
}

/// The account that all work of a role on this node shares.
pub struct RoleAccount {
    terms: Mutex<RoleTerms>,
    /// Counts memory.
    pub memory: Arc<Quota>,
    /// Counts spill files.
    pub spill: Arc<Quota>,
    /// Counts bulk statements.
    pub slots: Arc<Slots>,
}

impl RoleAccount {
    pub(crate) fn new(terms: RoleTerms) -> RoleAccount {
        let limits = terms.limits;
        let account = RoleAccount {
            terms: Mutex::new(terms),
            memory: Arc::default(),
            spill: Arc::default(),
            slots: Arc::default(),
        };
        account.apply(limits);
        account
    }

    /// Returns what another node needs in order to work for the role.
    pub fn terms(&self) -> RoleTerms {
        self.terms.lock().clone()
    }

    /// Returns the group in which the role's bulk work runs.
    pub fn group(&self) -> Group {
        let terms = self.terms.lock();
        Group { id: GroupId::of_role(&terms.key), share: terms.limits.cpu_share }
    }

    /// Returns true if the number of the role's bulk statements is limited.
    pub fn limits_bulk_statements(&self) -> bool {
        self.terms.lock().limits.bulk_statements.is_some()
    }

    /// Adopts the limits of a committed catalog. A role that has been dropped keeps its last ones.
    pub fn follow(&self, catalog: &Catalog) {
        let key = self.terms.lock().key.clone();
        if let Some(terms) = RoleTerms::of(catalog, &key) {
            self.update(terms);
        }
    }

    pub(crate) fn update(&self, new: RoleTerms) {
        let mut terms = self.terms.lock();
        if new.version > terms.version {
            self.apply(new.limits);
            *terms = new;
        }
    }

    fn apply(&self, limits: RoleLimits) {
        self.memory.set_limit(limits.memory_bytes);
        self.spill.set_limit(limits.spill_bytes);
        self.slots.set_limit(limits.bulk_statements);
    }

    /// Returns `None` if the role uses nothing.
    pub(crate) fn usage(&self) -> Option<RoleUsage> {
        let (running, waiting) = self.slots.counts();
        let memory_bytes = self.memory.used();
        let spill_bytes = self.spill.used();
        (running + waiting + memory_bytes + spill_bytes > 0).then(|| RoleUsage {
            key: self.terms.lock().key.clone(),
            running: running as u64,
            waiting: waiting as u64,
            memory_bytes: memory_bytes as u64,
            spill_bytes: spill_bytes as u64,
        })
    }
}
