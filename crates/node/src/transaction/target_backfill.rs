//! Copies existing rows to the target fragments of a repartition, and verifies the result.
//!
//! Invariant: a row is copied under its lock at the source fragment, or under an exclusive lock on the table.
//! Checked in `fill_targets`.

use super::branches::Branches;
use super::placement::Placement;
use super::snapshots::Snapshots;
use super::write::repartition::{self, TargetRouter, TargetWriter, TargetWrites, replicas_of, target_for_row};
use crate::rows::{self, Key};
use crate::shared::context::NodeContext;
use crate::sites::route;
use atoll_model::{
    Error, ErrorKind, Fragmentation, Replication, Result, Row, Table, Value, costly_invariant, invariant, probes,
};
use atoll_ports::cluster::{CopiedRows, TableLock};
use atoll_ports::digest::Digest;
use atoll_ports::join::try_join_all;
use atoll_ports::scheduler;
use atoll_ports::site::{KeyRange, LockMode, LockWait, Replica, RowChange};
use futures::TryStreamExt as _;
use std::borrow::Cow;
use std::sync::Arc;

/// Number of rows read at a time while the table is locked.
const SCAN_BATCH_ROWS: usize = 8192;

/// Maximum number of rows that one transaction of a rekey copies. Their writers wait for its commit.
const REKEY_CHUNK_ROWS: usize = 4096;

/// Fills and verifies target fragments.
pub(crate) struct TargetFiller<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) branches: Branches<'a>,
    pub(super) snapshots: Snapshots<'a>,
    pub(super) placement: Placement<'a>,
    pub(super) targets: TargetWriter<'a>,
}

impl TargetFiller<'_> {
    /// See [`SchemaChanges::copy_to_targets`](atoll_ports::cluster::SchemaChanges::copy_to_targets).
    pub(crate) async fn copy_range(
        &self,
        table: &Arc<Table>,
        position: usize,
        range: KeyRange,
        wait: LockWait,
    ) -> Result<CopiedRows> {
        let (source, branch) = self.branches.open_backfill_source(table, position).await?;
        branch.begin_statement();
        let limit = probes::threshold("rekey: rows of a chunk", 2, REKEY_CHUNK_ROWS);
        let chunk = rows::read_chunk(&*branch, &source, range, limit).await;
        let (found, rest) = chunk.map_err(|error| self.branches.avoid_damage(source.site, error))?;
        if found.is_empty() {
            return Ok(CopiedRows::default());
        }
        let keys: Vec<Key> = found.iter().map(|row| table.key_of(row)).collect();
        let count = keys.len() as u64;
        let skipped = self.copy_to_targets(table, position, keys, wait).await?;
        Ok(CopiedRows { count, skipped, rest })
    }

    /// Locks rows of a source fragment and copies them to their target fragments. Returns the keys that were skipped
    /// because other transactions have locked them.
    pub(crate) async fn copy_to_targets(
        &self,
        table: &Arc<Table>,
        fragment_index: usize,
        keys: Vec<Key>,
        wait: LockWait,
    ) -> Result<Vec<Key>> {
        let source = route::first_replica(table, fragment_index)?;
        // These changes must not wait for the writers of rows that only refer to this one.
        let is_unobtrusive = table.yields_to_clients() || table.rekey().is_some();
        let mode = if is_unobtrusive { LockMode::NoKeyExclusive } else { LockMode::Exclusive };
        let locked = self.branches.branch_at(source.site).await?.lock(&source, &keys, mode, wait).await?;
        invariant!(locked.len() == keys.len(), "a lock request has a result for each key");
        let router = TargetRouter::new(&self.placement.catalog.definitions(), table)?;
        let mut skipped = vec![];
        let mut changes = TargetWrites::default();
        for (locked, key) in locked.into_iter().zip(keys) {
            match (locked.locked, locked.row) {
                (false, _) => skipped.push(key),
                (true, Some(row)) => {
                    if let Some((target, row)) = router.route(fragment_index, Cow::Owned(row))? {
                        changes.add(fragment_index, target, RowChange::Insert(row));
                    }
                }
                // The transaction that deleted the row has also deleted it from the targets.
                (true, None) => probes::rare("repartition: a row is deleted before it is copied"),
            }
        }
        self.targets.write_targets(table, changes).await?;
        Ok(skipped)
    }

    /// Returns the position of the target for each row of a source fragment. The rows need not be locked, so one that
    /// no target accepts is not an error.
    pub(crate) fn predict_targets(
        &self,
        table: &Table,
        fragment_index: usize,
        rows: Vec<Row>,
    ) -> Result<Vec<Option<usize>>> {
        let router = TargetRouter::new(&self.placement.catalog.definitions(), table)?;
        let routes = rows.into_iter().map(|row| router.route(fragment_index, Cow::Owned(row)).ok().flatten());
        Ok(routes.map(|route| route.map(|(target, _)| target)).collect())
    }

    /// Copies all rows of a table to its empty target fragments. The caller must have locked the table exclusively and,
    /// for a derived table, filled the target fragments of its parent table. Reports each batch's rows to `progress`.
    pub(crate) async fn fill_targets(&self, table: &Arc<Table>, progress: &(dyn Fn(usize) + Sync)) -> Result<()> {
        costly_invariant!(
            table.target_fragments().is_empty() || self.branches.lock_set.holds(table.id, TableLock::Exclusive),
            "rows are copied without their locks only under an exclusive lock on the table"
        );
        let target = table.with_target_layout();
        if let Some(replicator) =
            self.node.replicator.as_ref().filter(|_| table.leaderless().and(target.leaderless()).is_some())
        {
            replicator.copy_request_ids(table).await?;
        }
        // The replicas of a leaderless table have converged by now, so each target starts with unversioned rows. After
        // the targets have replaced the source fragments, each target replica advances its vector clock to include
        // these rows.
        let unversioned =
            table.leaderless().map(|_| Arc::new(Table { replication: Replication::All, ..(**table).clone() }));
        let table = unversioned.as_ref().unwrap_or(table);
        let batch_rows = probes::threshold("repartition: rows of a batch under the table lock", 1, SCAN_BATCH_ROWS);
        for fragment_index in table.source_positions() {
            let source = route::first_replica(table, fragment_index)?;
            self.node.coordinator.wait_for_acknowledged_commits(self.node.sites.participant(source.site)?).await?;
            let branch = self.branches.branch_at(source.site).await?;
            branch.begin_statement();
            let mut after = None;
            loop {
                let batch = rows::read_run(&*branch, &source, after, batch_rows).await;
                let batch = batch.map_err(|error| self.branches.avoid_damage(source.site, error))?;
                after = batch.rows.last().map(|row| table.key_of(row));
                progress(batch.rows.len());
                let mut changes = vec![vec![]; table.target_fragments().len()];
                for row in batch.rows {
                    changes[self.find_target(table, &target, fragment_index, &row).await?].push(RowChange::Insert(row));
                }
                self.insert_into_targets(table, changes).await?;
                tokio::task::yield_now().await;
                if batch.reaches_end {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn insert_into_targets(&self, table: &Arc<Table>, changes: Vec<Vec<RowChange>>) -> Result<()> {
        for (target, changes) in table.target_fragments().iter().zip(changes).filter(|(_, changes)| !changes.is_empty())
        {
            for replica in replicas_of(table, target) {
                self.branches.branch_at(replica.site).await?.apply(&replica, changes.clone()).await?;
            }
        }
        Ok(())
    }

    /// Returns the target fragment for a row, looking up its parent row if the table's `next` definition requires it.
    async fn find_target(&self, table: &Table, next: &Table, source: usize, row: &[Value]) -> Result<usize> {
        if !matches!(next.fragmentation, Fragmentation::Derived { direct: false, .. }) {
            return target_for_row(table, source, row);
        }
        let (parent, value) = self.placement.parent_of(next, row)?;
        // A new parent keeps its fragments.
        let fragments =
            if parent.target_fragments().is_empty() { &parent.fragments[..] } else { parent.target_fragments() };
        for (target_index, target) in fragments.iter().enumerate() {
            let Some(replica) = replicas_of(&parent, target).next() else { continue };
            if self
                .branches
                .branch_at(replica.site)
                .await?
                .get(&replica, std::slice::from_ref(&*value))
                .await?
                .is_some()
            {
                return Ok(target_index);
            }
        }
        let hint = format!("The row has no parent row in table \"{}\".", parent.name);
        Err(repartition::misplaced_row_error(table).hint(hint))
    }

    /// Checks, in consistent snapshots, that the replicas of each target agree and that the targets' digests add up to
    /// those of the sources. The rows of a rekey differ from their sources, and are only counted. Takes no locks.
    pub(crate) async fn verify_targets(&self, table: &Arc<Table>) -> Result<()> {
        let sources = table
            .source_positions()
            .into_iter()
            .map(|fragment_index| route::first_replica(table, fragment_index))
            .collect::<Result<Vec<_>>>()?;
        sources.iter().for_each(|source| self.snapshots.announce(source.site));
        table
            .target_fragments()
            .iter()
            .flat_map(|target| &target.replicas)
            .for_each(|site| self.snapshots.announce(*site));
        let mut replicas = sources.clone();
        for target in table.target_fragments() {
            replicas.extend(replicas_of(table, target));
        }
        let mut digests = self.digests_of(&replicas).await?.into_iter();
        let source_digest = digests.by_ref().take(sources.len()).fold(Digest::default(), Digest::plus);
        let mut target_digest = Digest::default();
        let mut replicas_agree = true;
        for target in table.target_fragments() {
            let mut first = None;
            for digest in digests.by_ref().take(target.replicas.len()) {
                replicas_agree &= *first.get_or_insert(digest) == digest;
            }
            target_digest = target_digest.plus(first.unwrap_or_default());
        }
        let has_same_rows = match table.rekey() {
            Some(_) => source_digest.rows == target_digest.rows + self.count_outdated_rows(table, &sources).await?,
            None => source_digest == target_digest,
        };
        if replicas_agree && has_same_rows {
            return Ok(());
        }
        probes::rare("unexpected: repartition: the targets differ from the sources");
        let message = format!("the new fragments of table \"{}\" do not match the old ones", table.name);
        Err(Error::new(ErrorKind::DataCorrupted, message)
            .detail(format!(
                "The old fragments have {} rows, and the new ones have {}.",
                source_digest.rows, target_digest.rows
            ))
            .hint(
                "A site has lost rows that were already copied, or was modified outside Atoll. The old fragments \
                 remain in service, so you can repeat the change.",
            )
            .table(&table.name))
    }

    /// Counts the rows whose shadow columns have yet to be filled.
    async fn count_outdated_rows(&self, table: &Table, sources: &[Replica]) -> Result<u64> {
        let Some(shadows) = table.shadows.as_deref() else { return Ok(0) };
        let key = table.key_positions();
        let mut count = 0;
        for source in sources {
            let branch = self.snapshots.branch_for_read(source.site).await?;
            let outdated = KeyRange::prefix(vec![Value::Bool(true)]);
            let chunks = rows::scan_range(&*branch, source, Some(shadows.outdated_index), outdated, &key)?;
            let mut chunks = scheduler::paced(chunks);
            while let Some(chunk) = chunks.try_next().await? {
                count += chunk.len() as u64;
            }
        }
        Ok(count)
    }

    async fn digests_of(&self, replicas: &[Replica]) -> Result<Vec<Digest>> {
        let mut digests = Vec::with_capacity(replicas.len());
        for chunk in replicas.chunks(repartition::concurrent_requests(self.node)) {
            let mut requests = Vec::with_capacity(chunk.len());
            for replica in chunk {
                let branch = self.snapshots.branch_for_read(replica.site).await?;
                requests.push(async move { branch.digest(replica, &KeyRange::ALL).await });
            }
            digests.extend(try_join_all(requests).await?);
        }
        Ok(digests)
    }
}
