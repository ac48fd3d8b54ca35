//! What databases of all engines have in common in locking: the count of a branch's value locks, and what is said of locks that fail.
//!
//! Invariant: who locks values of an order that spans fragments holds a share of the order's lock; beyond [`MAX_CLAIMS`] values, the whole of it.

use atoll_model::{Error, ErrorKind, Result, Row, Table, Value};
use atoll_ports::site::{LockMode, LockWait};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Value locks of one transaction; PostgreSQL has room for some dozens per connection.
const MAX_CLAIMS: usize = 256;

/// Value locks that a transaction has.
#[derive(Default)]
pub(super) struct Claims {
    values: AtomicUsize,
    orders: Mutex<Orders>,
}

/// Orders of which a transaction holds a share, or the whole.
#[derive(Default)]
struct Orders {
    shared: HashSet<u64>,
    whole: HashSet<u64>,
}

impl Claims {
    /// Counts values, and tells whether they are too many with those before.
    pub(super) fn count(&self, more: usize) -> bool {
        self.values.fetch_add(more, Ordering::Relaxed) + more > MAX_CLAIMS
    }

    /// Whether these are too many with those before; counted, if so.
    pub(super) fn would_be_many(&self, more: usize) -> bool {
        self.values.load(Ordering::Relaxed) + more > MAX_CLAIMS && self.count(more)
    }

    /// Has `lock` take a share of an order, or the whole for `many` values, unless that is held. True: the whole is held, so its values need no locks.
    pub(super) async fn hold_order<F: Future<Output = Result<()>>>(
        &self,
        order: u64,
        many: bool,
        lock: impl FnOnce(LockMode) -> F,
    ) -> Result<bool> {
        let is_held = {
            let orders = self.orders.lock();
            orders.whole.contains(&order) || (!many && orders.shared.contains(&order))
        };
        if !is_held {
            lock(if many { LockMode::Exclusive } else { LockMode::Shared }).await?;
            let Orders { shared, whole } = &mut *self.orders.lock();
            if many { whole } else { shared }.insert(order);
        }
        Ok(self.orders.lock().whole.contains(&order))
    }

    /// After a return to a savepoint: which locks the server has given up is not worth knowing.
    pub(super) fn forget(&self) {
        *self.orders.lock() = Orders::default();
    }
}

/// The values that rows bring into an order. Those with a NULL equal no others.
pub(super) fn brought(rows: &[&Row], order: &[usize]) -> impl Iterator<Item = Vec<Value>> {
    let values = rows.iter().map(|row| order.iter().map(|at| row[*at].clone()).collect::<Vec<_>>());
    values.filter(|values| !values.iter().any(Value::is_null))
}

/// Makes sure that these are keys of the table.
pub(super) fn check_keys(table: &Table, keys: &[Vec<Value>]) -> Result<()> {
    match keys.iter().find(|key| key.len() != table.key.len()) {
        Some(wrong) => Err(Error::internal(format!("{wrong:?} is no key of table \"{}\"", table.name))),
        None => Ok(()),
    }
}

/// Whether a row can be found by these values of an order.
pub(super) fn can_be_found(table: &Table, order: &[usize], values: &[Value]) -> Result<bool> {
    if order.len() != values.len() {
        return Err(Error::internal(format!("{values:?} are not the values of an index of \"{}\"", table.name)));
    }
    Ok(!values.iter().any(Value::is_null))
}

/// The failure of `NOWAIT` in Atoll's words: PostgreSQL names its own table, and MySQL says what it does of a wait that took too long.
pub(super) fn not_available(error: Error, table: &Table, wait: LockWait) -> Error {
    if wait != LockWait::NoWait || error.kind() != ErrorKind::LockTimeout {
        return error;
    }
    Error::new(error.kind(), format!("could not obtain lock on row in relation \"{}\"", table.name))
}

/// What the transaction sees is not what is there.
pub(super) fn concurrent_update() -> Error {
    Error::new(ErrorKind::SerializationFailure, "could not serialize access due to concurrent update")
}
