//! Tables' definitions by numbers, at both sides.
//!
//! Invariants: a number means one definition for ever, whoever has drawn it. The server keeps twice as many as a client uses; a number that it does
//! not know, because its process is another, is an error, and never another table.

use super::peer::Peer;
use super::wire::{At, Definition};
use atoll_model::{Error, ErrorKind, Result, Table};
use atoll_ports::site::Replica;
use parking_lot::RwLock;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Definitions that a client has numbers for at most. With one more it begins anew.
const MOST: usize = 4096;

/// A number that nobody else draws: behind it are keys of the standard library's, which are random.
pub(super) fn draw() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

/// The numbers under which a node is told of tables, by where their definitions lie.
#[derive(Default)]
pub(super) struct Numbers(RwLock<HashMap<usize, Arc<Known>>>);

/// A definition with its number.
pub(super) struct Known {
    /// Kept, so that no other definition comes to lie in its place.
    table: Arc<Table>,
    number: u64,
    /// The node has it.
    told: AtomicBool,
}

impl Numbers {
    /// What is known of a table.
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

    /// The node's process is another, and knows nothing.
    pub(super) fn forget(&self) {
        self.0.read().values().for_each(|known| known.told.store(false, Ordering::Relaxed));
    }
}

impl Known {
    /// A copy of the table, with the definition if the node needs it.
    pub(super) fn at(&self, replica: &Replica, node: &Peer) -> At {
        let told = self.told.load(Ordering::Relaxed);
        let definition = match told {
            true => Definition::None,
            // A group's members may be servers, which need to know what is adopted, and what a fragment confines.
            false if node.is_for_groups() => Definition::Stored(Box::new((*self.table).clone())),
            false => Definition::new(&self.table, node.understands()),
        };
        At { site: replica.site, fragment: replica.fragment, table: self.number, definition }
    }

    /// The node has answered a request with it.
    pub(super) fn mark_sent(&self) {
        if !self.told.load(Ordering::Relaxed) {
            self.told.store(true, Ordering::Relaxed);
        }
    }
}

/// What a node says that does not know a table's number.
const UNTOLD: &str = "the node was started anew";

/// Whether a request has done nothing, as its table's definition has to go along.
pub(super) fn is_untold(error: &Error) -> bool {
    error.kind() == ErrorKind::SiteUnavailable && error.message() == UNTOLD
}

/// The definitions that a server was told, the newest ones.
#[derive(Default)]
pub(super) struct Definitions(RwLock<Told>);

#[derive(Default)]
struct Told {
    tables: HashMap<u64, Arc<Table>>,
    /// The numbers, oldest first.
    order: VecDeque<u64>,
}

impl Definitions {
    /// The copy that a client means. Who means the same definition gets the same pointer, by which the engine knows its layout.
    ///
    /// # Errors
    /// `SiteUnavailable`: the client takes this process for the one before.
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
        // Of several who bring it, one was the first.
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
