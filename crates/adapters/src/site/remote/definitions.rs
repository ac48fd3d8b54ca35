//! Identifies table definitions by number, so that a client sends each one only once.
//!
//! Invariants: a number identifies the same definition forever, regardless of which client generated it. The server
//! caches twice as many definitions as a client uses. An unknown number, for example after a restart, is an error and
//! never resolves to another table.
//!
//! A buffered write cannot be repeated. A stream therefore *pins* the definitions of the tables whose rows it locks or
//! writes, and a buffered write to any other table carries its definition.

use super::wire::{ReplicaRef, Request};
use atoll_model::{Cause, Error, RelationId, Result, Table, probes};
use atoll_ports::site::Replica;
use parking_lot::RwLock;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// The maximum number of definitions that a client has numbered. The client clears its map when it is full.
const MAX_DEFINITIONS: usize = 4096;

/// The maximum size of a definition that a buffered write carries. A request costs less than a larger one.
pub(super) const MAX_ATTACHED_BYTES: usize = 16 << 10;

/// Generates a random, practically unique number from the random keys of `RandomState`.
pub(super) fn random_id() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

/// The client's numbered definitions for one node, keyed by the address of the `Table`.
#[derive(Default)]
pub(super) struct DefinitionNumbers(RwLock<HashMap<usize, Arc<NumberedDefinition>>>);

/// A table definition and its number.
pub(super) struct NumberedDefinition {
    /// The definition. Holding this `Arc` prevents another definition from being allocated at the same address.
    pub(super) table: Arc<Table>,
    pub(super) number: u64,
    /// The definition for buffered writes, unless it is too large.
    pub(super) json: OnceLock<Option<String>>,
    /// True if the node has received the definition.
    pub(super) is_sent: AtomicBool,
}

impl DefinitionNumbers {
    /// Returns the numbered definition of a table, assigning a number on first use.
    pub(super) fn get_or_assign(&self, table: &Arc<Table>) -> Arc<NumberedDefinition> {
        let address = Arc::as_ptr(table).addr();
        if let Some(entry) = self.0.read().get(&address) {
            return entry.clone();
        }
        let mut entries = self.0.write();
        if entries.len() >= probes::threshold("remote branch: numbered definitions", 4, MAX_DEFINITIONS) {
            entries.clear();
        }
        let new_entry = || {
            Arc::new(NumberedDefinition {
                table: table.clone(),
                number: random_id(),
                json: OnceLock::new(),
                is_sent: AtomicBool::new(false),
            })
        };
        entries.entry(address).or_insert_with(new_entry).clone()
    }

    /// Marks all definitions as not sent, because the node's process may have restarted.
    pub(super) fn mark_all_unsent(&self) {
        self.0.read().values().for_each(|entry| entry.is_sent.store(false, Ordering::Relaxed));
    }
}

impl NumberedDefinition {
    /// Records that the node may have evicted this definition.
    pub(super) fn mark_unsent(&self) {
        self.is_sent.store(false, Ordering::Relaxed);
    }

    /// Records that the node has responded to a request that used this definition.
    pub(super) fn mark_sent(&self) {
        if !self.is_sent.load(Ordering::Relaxed) {
            self.is_sent.store(true, Ordering::Relaxed);
        }
    }
}

/// Returns true if a request had no effect and must be repeated with the table's definition.
pub(super) fn is_unknown_definition(error: &Error) -> bool {
    error.cause() == Cause::UnknownDefinition
}

/// The definitions that one stream keeps until it ends.
#[derive(Default)]
pub(super) struct PinnedDefinitions(HashMap<u64, Arc<Table>>);

impl PinnedDefinitions {
    /// Like [`DefinitionCache::replica`], for a write, and pins the definition.
    pub(super) fn replica(&mut self, cache: &DefinitionCache, replica_ref: ReplicaRef) -> Result<Replica> {
        let ReplicaRef { site, fragment, table: number, .. } = replica_ref;
        let table = match self.0.entry(number) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(cache.replica(replica_ref)?.table),
        };
        Ok(Replica::new(site, fragment, table.clone()))
    }

    /// Pins the definitions of a request that locks rows.
    pub(super) fn add(&mut self, cache: &DefinitionCache, request: &Request<'_>) -> Result<()> {
        let mut pin = |replica_ref: &ReplicaRef| self.replica(cache, replica_ref.clone()).map(drop);
        match request {
            Request::Lock(replica_ref, ..) | Request::LockExisting(replica_ref, ..) => pin(replica_ref),
            Request::RunPlan(tables, plan) if plan.lock_wait.is_some() => tables.iter().try_for_each(pin),
            Request::Steps(steps) => steps.iter().map(|(replica_ref, _)| replica_ref).try_for_each(pin),
            _ => Ok(()),
        }
    }
}

/// The server's cache of the most recently received definitions.
#[derive(Default)]
pub(super) struct DefinitionCache(RwLock<CacheEntries>);

#[derive(Default)]
struct CacheEntries {
    tables: HashMap<u64, Arc<Table>>,
    /// The numbers, oldest first.
    insertion_order: VecDeque<u64>,
    /// The number of the last definition of each table. Every other node sends an equal one under its own number, and
    /// it lists fragments on all nodes, so separate copies would grow with the square of the nodes.
    newest: HashMap<RelationId, u64>,
}

impl DefinitionCache {
    /// Resolves a client's reference to a replica. The same number always gives the same `Arc`, which the engine uses
    /// to find its cached codec.
    ///
    /// # Errors
    /// `SiteUnavailable` if the number is unknown, for example because the client sent the definition to an earlier
    /// process.
    pub(super) fn replica(&self, replica_ref: ReplicaRef) -> Result<Replica> {
        let needed = replica_ref.definition.needed();
        let entry = self.0.read().tables.get(&replica_ref.table).cloned();
        let table = entry
            .or_else(|| Some(self.insert(replica_ref.table, *replica_ref.definition.table()?)))
            .ok_or_else(Error::unknown_definition)?;
        Ok(Replica::new(replica_ref.site, replica_ref.fragment, table).needing(needed))
    }

    fn insert(&self, number: u64, table: Table) -> Arc<Table> {
        let entries = &mut *self.0.write();
        // Another request may have added the definition first.
        if let Some(entry) = entries.tables.get(&number) {
            return entry.clone();
        }
        let previous = entries.newest.insert(table.id, number).and_then(|previous| entries.tables.get(&previous));
        let table = previous.filter(|previous| ***previous == table).cloned().unwrap_or_else(|| Arc::new(table));
        entries.tables.insert(number, table.clone());
        entries.insertion_order.push_back(number);
        if entries.insertion_order.len() > 2 * MAX_DEFINITIONS
            && let Some(oldest) = entries.insertion_order.pop_front()
            && let Some(evicted) = entries.tables.remove(&oldest)
            && entries.newest.get(&evicted.id) == Some(&oldest)
        {
            entries.newest.remove(&evicted.id);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::RelationName;

    #[test]
    fn equal_definitions_of_several_clients_share_one_copy() {
        let cache = DefinitionCache::default();
        let named = |name: &str| Table::new(RelationId(7), RelationName::public(name), vec![]);
        let first = cache.insert(1, named("a"));
        assert!(Arc::ptr_eq(&cache.insert(2, named("a")), &first));
        assert_eq!(*cache.insert(3, named("b")), named("b"));
    }
}
