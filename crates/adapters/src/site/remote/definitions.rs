//! Identifies table definitions by number, so that a client sends each one only once.
//!
//! Invariants: a number identifies the same definition forever, regardless of which client generated it. The server
//! caches twice as many definitions as a client uses. An unknown number, for example after a restart, is an error and
//! never resolves to another table.

use super::peer::Peer;
use super::wire::{At, Definition};
use atoll_model::{Error, ErrorKind, Result, Table};
use atoll_ports::site::Replica;
use parking_lot::RwLock;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The maximum number of definitions that a client has numbered. The client clears its map when it is full.
const MOST: usize = 4096;

/// Generates a random, practically unique number from the random keys of `RandomState`.
pub(super) fn draw() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

/// The client's numbered definitions for one node, keyed by the address of the `Table`.
#[derive(Default)]
pub(super) struct Numbers(RwLock<HashMap<usize, Arc<Known>>>);

/// A table definition and its number.
pub(super) struct Known {
    /// Holding the definition prevents another one from being allocated at the same address.
    table: Arc<Table>,
    number: u64,
    /// True if the node has received the definition.
    told: AtomicBool,
}

impl Numbers {
    /// Returns the numbered definition of a table, assigning a number on first use.
    pub(super) fn of(&self, table: &Arc<Table>) -> Arc<Known> {
        let place = Arc::as_ptr(table).addr();
        if let Some(known) = self.0.read().get(&place) {
            return known.clone();
        }
        let mut all = self.0.write();
        if all.len() >= MOST {
            all.clear();
        }
        let new = || Arc::new(Known { table: table.clone(), number: draw(), told: AtomicBool::new(false) });
        all.entry(place).or_insert_with(new).clone()
    }

    /// Marks all definitions as not sent, because the node's process may have restarted.
    pub(super) fn forget(&self) {
        self.0.read().values().for_each(|known| known.told.store(false, Ordering::Relaxed));
    }
}

impl Known {
    /// Returns the wire reference to a replica. It includes the definition unless the node already has it.
    pub(super) fn at(&self, replica: &Replica, node: &Peer) -> At {
        let told = self.told.load(Ordering::Relaxed);
        let definition = match told {
            true => Definition::None,
            // A group's members may be external databases, which need the adopted tables and the fragment bounds.
            false if node.is_for_groups() => Definition::Stored(Box::new((*self.table).clone())),
            false => Definition::new(&self.table, node.understands()),
        };
        At { site: replica.site, fragment: replica.fragment, table: self.number, definition }
    }

    /// Records that the node has responded to a request that used this definition.
    pub(super) fn mark_sent(&self) {
        if !self.told.load(Ordering::Relaxed) {
            self.told.store(true, Ordering::Relaxed);
        }
    }
}

/// The error message for an unknown table number. Clients on other nodes compare it, so it must not change.
const UNTOLD: &str = "the node was started anew";

/// Returns true if a request had no effect and must be repeated with the table's definition.
pub(super) fn is_untold(error: &Error) -> bool {
    error.kind() == ErrorKind::SiteUnavailable && error.message() == UNTOLD
}

/// The server's cache of the most recently received definitions.
#[derive(Default)]
pub(super) struct Definitions(RwLock<Told>);

#[derive(Default)]
struct Told {
    tables: HashMap<u64, Arc<Table>>,
    /// The numbers, oldest first.
    order: VecDeque<u64>,
}

impl Definitions {
    /// Resolves a client's reference to a replica. The same number always gives the same `Arc`, which the engine uses
    /// to find its cached codec.
    ///
    /// # Errors
    /// `SiteUnavailable` if the number is unknown, for example because the client sent the definition to an earlier
    /// process.
    pub(super) fn replica(&self, at: At) -> Result<Replica> {
        let known = self.0.read().tables.get(&at.table).cloned();
        let table = match (known, at.definition.table()) {
            (Some(table), _) => table,
            (None, Some(definition)) => self.learn(at.table, *definition),
            (None, None) => {
                return Err(Error::new(ErrorKind::SiteUnavailable, UNTOLD));
            }
        };
        Ok(Replica { site: at.site, fragment: at.fragment, table })
    }

    fn learn(&self, number: u64, table: Table) -> Arc<Table> {
        let told = &mut *self.0.write();
        // Another request may have added the definition first.
        if let Some(known) = told.tables.get(&number) {
            return known.clone();
        }
        let table = Arc::new(table);
        told.tables.insert(number, table.clone());
        told.order.push_back(number);
        if told.order.len() > 2 * MOST
            && let Some(oldest) = told.order.pop_front()
        {
            told.tables.remove(&oldest);
        }
        table
    }
}
