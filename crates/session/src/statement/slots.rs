//! A session's use of replication slots, both by functions and by replication commands. The caller checks privileges.
//!
//! Invariant: a session holds its temporary slots until it drops them or ends, and any other slot for one command.

use atoll_model::{DatabaseId, Error, ErrorKind, Result};
use atoll_ports::cluster::{Cluster, Transaction, TransactionActivity, TransactionIds};
use atoll_ports::slots::{Lsn, Slot, SlotDefinition, SlotEvent, SlotEvents};
use atoll_query::decoding::PluginKind;
use atoll_sql::syntax::MAX_NAME_BYTES;
use futures::TryStreamExt;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The slots of one session.
pub(crate) struct SessionSlots {
    cluster: Arc<dyn Cluster>,
    process_id: i32,
    temporary: Mutex<Vec<Arc<dyn Slot>>>,
    /// The ID of the last transaction that has consumed changes.
    consumed_in: AtomicU64,
}

impl SessionSlots {
    pub(super) fn new(cluster: Arc<dyn Cluster>, process_id: i32) -> Self {
        SessionSlots { cluster, process_id, temporary: Mutex::default(), consumed_in: AtomicU64::new(u64::MAX) }
    }

    /// Creates a slot, and returns its start. `reader` gets the snapshot of that start.
    pub(crate) async fn create(&self, slot: NewSlot<'_>, reader: Option<Arc<dyn Transaction>>) -> Result<Lsn> {
        check_name(slot.name)?;
        let definition = SlotDefinition {
            name: slot.name.to_owned(),
            database: slot.database,
            plugin: slot.plugin.to_owned(),
            needs_all_tables: PluginKind::named(slot.plugin)?.needs_all_tables(),
            is_temporary: slot.is_temporary,
        };
        let created = self.cluster.slots().create(definition, self.process_id, reader).await?;
        let start = created.confirmed();
        if slot.is_temporary {
            self.temporary.lock().push(created);
        } else {
            release(&*created).await?;
        }
        Ok(start)
    }

    fn find_temporary(&self, name: &str) -> Option<Arc<dyn Slot>> {
        self.temporary.lock().iter().find(|slot| slot.definition().name == name).cloned()
    }

    async fn acquire(&self, name: &str) -> Result<Arc<dyn Slot>> {
        match self.find_temporary(name) {
            Some(slot) => Ok(slot),
            None => self.cluster.slots().acquire(name, self.process_id).await,
        }
    }

    /// Holds a slot of a database. The caller must [`release`] it.
    pub(crate) async fn hold(&self, name: &str, database: DatabaseId) -> Result<Arc<dyn Slot>> {
        let slot = self.acquire(name).await?;
        if slot.definition().database != database {
            release(&*slot).await?;
            let message = format!("replication slot \"{name}\" was not created in this database");
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
        }
        Ok(slot)
    }

    /// Drops a slot of any database.
    pub(crate) async fn remove(&self, name: &str) -> Result<()> {
        let slot = self.acquire(name).await?;
        self.temporary.lock().retain(|own| own.definition().name != name);
        slot.remove().await
    }

    pub(super) fn record_consumption(&self, txn: &dyn TransactionIds) {
        self.consumed_in.store(txn.id(), Ordering::Relaxed);
    }

    /// Returns true if a transaction has consumed changes, which another attempt would miss.
    pub(crate) fn has_consumed(&self, txn: &dyn TransactionIds) -> bool {
        self.consumed_in.load(Ordering::Relaxed) == txn.id()
    }
}

/// A slot to create.
#[derive(Clone, Copy)]
pub(crate) struct NewSlot<'a> {
    pub(crate) name: &'a str,
    pub(crate) database: DatabaseId,
    pub(crate) plugin: &'a str,
    pub(crate) is_temporary: bool,
}

/// Ends a command's use of a slot.
pub(crate) async fn release(slot: &dyn Slot) -> Result<()> {
    if slot.definition().is_temporary { Ok(()) } else { slot.release().await }
}

/// Waits for the next event of a slot.
pub(crate) async fn next_event(events: &mut SlotEvents) -> Result<SlotEvent> {
    events.try_next().await?.ok_or_else(|| Error::internal("the events of a slot have ended"))
}

/// Returns the position before which a reader has everything after this event, unless that is inside a transaction.
pub(crate) fn position_after(event: &SlotEvent) -> Option<Lsn> {
    match event {
        SlotEvent::Commit(transaction) => Some(transaction.end_lsn),
        SlotEvent::Message { lsn, message } if !message.is_transactional => Some(*lsn),
        SlotEvent::Progress(lsn) => Some(*lsn),
        _ => None,
    }
}

/// The creation of a slot waits for the open writers, so it would wait for its own transaction.
pub(crate) fn check_has_not_written(txn: &dyn TransactionActivity) -> Result<()> {
    if txn.has_attempted_writes() {
        let message = "cannot create logical replication slot in transaction that has performed writes";
        return Err(Error::new(ErrorKind::ActiveTransaction, message));
    }
    Ok(())
}

fn check_name(name: &str) -> Result<()> {
    let invalid = |kind, problem: &str| Error::new(kind, format!("replication slot name \"{name}\" {problem}"));
    if name.is_empty() {
        Err(invalid(ErrorKind::InvalidName, "is too short"))
    } else if name.len() > MAX_NAME_BYTES {
        Err(invalid(ErrorKind::NameTooLong, "is too long"))
    } else if !name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_') {
        Err(invalid(ErrorKind::InvalidName, "contains invalid character")
            .hint("Replication slot names may only contain lower case letters, numbers, and the underscore character."))
    } else {
        Ok(())
    }
}
