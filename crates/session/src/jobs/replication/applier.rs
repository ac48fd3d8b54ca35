//! Applies some transactions of the publisher in one local transaction.
//!
//! Invariant: a local transaction consists of whole transactions of the publisher, in their order, and of the progress
//! after the last one.

use super::target::Target;
use super::worker::Worker;
use super::writer::{BatchSize, Writer};
use atoll_model::{Catalog, Error, ErrorKind, Result, Tag};
use atoll_ports::cluster::Transaction;
use atoll_ports::publisher::{Lsn, Message, SourceChange, SourceRelation, Tuple};
use atoll_query::subscriptions::{self, Progress};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The definitions that a stream has sent, by OID.
pub(super) type Relations = BTreeMap<u32, SourceRelation>;

pub(super) struct Applier<'a> {
    worker: &'a Worker,
    writer: Writer,
    /// The open local transaction.
    txn: Option<Arc<dyn Transaction>>,
    /// The stored progress.
    committed: Progress,
    /// The progress after the last complete transaction of the publisher.
    reached: Progress,
    /// The ID and the commit position of the publisher's current transaction.
    current: Option<(u32, Lsn)>,
    relations: &'a mut Relations,
    /// The tables that the local transaction has changed, by their OIDs at the publisher.
    targets: BTreeMap<u32, Target>,
    /// The size of the changes that wait in `targets`.
    pending: BatchSize,
    /// The size of all changes of the local transaction.
    uncommitted: BatchSize,
}

impl<'a> Applier<'a> {
    pub(super) fn new(worker: &'a Worker, relations: &'a mut Relations, progress: Progress) -> Result<Self> {
        Ok(Applier {
            worker,
            writer: Writer::new(worker, worker.id)?,
            txn: None,
            committed: progress,
            reached: progress,
            current: None,
            relations,
            targets: BTreeMap::new(),
            pending: BatchSize::default(),
            uncommitted: BatchSize::default(),
        })
    }

    pub(super) async fn apply(&mut self, message: Message) -> Result<()> {
        match message {
            Message::Begin { xid, commit } => self.current = Some((xid, commit)),
            Message::Commit { end, time } => {
                self.current = None;
                self.reach(end, time);
            }
            Message::Position { end, time } if !self.is_within_transaction() => self.reach(end, time),
            Message::Relation(relation) if self.relations.get(&relation.oid) != Some(&relation) => {
                // The waiting changes have the previous columns.
                if let Some(target) = self.targets.remove(&relation.oid) {
                    target.finish(&mut self.writer).await?;
                }
                self.relations.insert(relation.oid, relation);
            }
            Message::Change(oid, change) => self.change(oid, change).await?,
            Message::Truncate(oids) => self.truncate(oids).await?,
            Message::Position { .. } | Message::Relation(_) | Message::Other => {}
        }
        Ok(())
    }

    /// Returns true if a transaction of the publisher has begun, but not ended.
    pub(super) fn is_within_transaction(&self) -> bool {
        self.current.is_some()
    }

    /// Returns true if the local transaction should take no further transaction of the publisher.
    pub(super) fn must_commit(&self) -> bool {
        // A deferred trigger must not see later transactions.
        self.uncommitted.is_full() || self.txn.as_ref().is_some_and(|txn| txn.has_deferred_triggers())
    }

    /// Commits the changes, and returns the stored progress.
    pub(super) async fn commit(mut self) -> Result<Progress> {
        if self.is_within_transaction() {
            return Err(out_of_order());
        }
        let txn = self.transaction().await?;
        let worker = self.worker;
        self.finish_targets().await?;
        worker.lock(&*txn).await?;
        let stored = subscriptions::lock::<Progress>(&*txn, worker.id).await?;
        if stored != self.committed {
            return Err(subscriptions::changed_concurrently());
        }
        subscriptions::write(&*txn, worker.id, &self.reached).await?;
        self.writer.commit().await?;
        Ok(self.reached)
    }

    /// Records that all transactions before `position` have been passed to [`Applier::apply`].
    fn reach(&mut self, position: Lsn, time: i64) {
        if Some(position) >= self.reached.applied {
            self.reached = Progress { applied: Some(position), as_of: Some(time) };
        }
    }

    async fn transaction(&mut self) -> Result<Arc<dyn Transaction>> {
        let txn = match self.txn.take() {
            Some(txn) => txn,
            None => {
                let txn = self.writer.transaction().await?;
                // The rows of one statement arrive one at a time.
                txn.tolerate_transient_conflicts();
                txn
            }
        };
        self.txn = Some(txn.clone());
        Ok(txn)
    }

    /// Returns true if the current transaction's changes to a table must be applied.
    fn is_needed(&self, oid: u32) -> Result<bool> {
        let (xid, commit) = self.current.ok_or_else(out_of_order)?;
        let subscription = &self.worker.subscription;
        match subscription.tables.get(&oid).and_then(|table| table.copied.as_ref()) {
            _ if Some(commit) < self.committed.applied => Ok(false),
            Some(snapshot) => Ok(!snapshot.contains(xid, commit)),
            // The table had left the publications when they were listed.
            None if commit < subscription.listed_at => Ok(false),
            None => {
                let SourceRelation { schema, name, .. } = self.relations.get(&oid).ok_or_else(out_of_order)?;
                let message = format!("published table \"{schema}.{name}\" is not part of the subscription");
                Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
                    .hint("Create the table, and run ALTER SUBSCRIPTION ... REFRESH PUBLICATION."))
            }
        }
    }

    fn resolve(&self, catalog: &Arc<Catalog>, oid: u32) -> Result<Target> {
        let definitions = self.worker.engine()?.definitions(catalog);
        Target::new(&definitions, self.worker.subscription.database, self.relations.get(&oid).ok_or_else(out_of_order)?)
    }

    async fn change(&mut self, oid: u32, change: SourceChange) -> Result<()> {
        if !self.is_needed(oid)? {
            return Ok(());
        }
        if !self.targets.contains_key(&oid) {
            let catalog = self.transaction().await?.catalog();
            let target = self.resolve(&catalog, oid)?;
            self.targets.insert(oid, target);
        }
        // A trigger may read any table, so it must see exactly the earlier changes.
        let has_triggers = self.targets.get(&oid).is_some_and(|target| target.has_triggers);
        if has_triggers {
            self.flush().await?;
        }
        for tuple in tuples(&change).into_iter().flatten() {
            self.pending.add(tuple);
            self.uncommitted.add(tuple);
        }
        self.targets.get_mut(&oid).ok_or_else(out_of_order)?.push(change)?;
        if has_triggers || self.pending.is_full() { self.flush().await } else { Ok(()) }
    }

    async fn flush(&mut self) -> Result<()> {
        self.pending = BatchSize::default();
        for target in self.targets.values_mut() {
            target.flush(&mut self.writer).await?;
        }
        Ok(())
    }

    async fn finish_targets(&mut self) -> Result<()> {
        self.pending = BatchSize::default();
        for target in std::mem::take(&mut self.targets).into_values() {
            target.finish(&mut self.writer).await?;
        }
        Ok(())
    }

    async fn truncate(&mut self, oids: Vec<u32>) -> Result<()> {
        let catalog = self.transaction().await?.catalog();
        let mut targets = vec![];
        for oid in oids {
            if self.is_needed(oid)? {
                targets.push(self.resolve(&catalog, oid)?);
            }
        }
        self.finish_targets().await?;
        if can_truncate(&catalog, &targets) {
            let names: Vec<&str> = targets.iter().map(Target::name).collect();
            return self.writer.truncate(&names).await;
        }
        for target in &targets {
            self.writer.run(target.table, &format!("DELETE FROM {}", target.name()), vec![]).await?;
        }
        Ok(())
    }
}

fn tuples(change: &SourceChange) -> [Option<&Tuple>; 2] {
    match change {
        SourceChange::Insert(new) => [None, Some(new)],
        SourceChange::Update(old, new) => [old.as_ref().map(|old| &old.tuple), Some(new)],
        SourceChange::Delete(old) => [Some(&old.tuple), None],
    }
}

/// Returns true if TRUNCATE can empty exactly these tables. It is rejected if another table refers to one.
fn can_truncate(catalog: &Catalog, targets: &[Target]) -> bool {
    !targets.is_empty()
        && targets.iter().all(|target| {
            let mut referring = catalog.tags().tables(Tag::References(target.table));
            !target.is_partition && referring.all(|other| targets.iter().any(|target| target.table == other.id))
        })
}

fn out_of_order() -> Error {
    Error::new(ErrorKind::ProtocolViolation, "logical replication message is out of order")
}
