//! Reads whole transactions from the archived change log.
//!
//! Invariant: a reader finds every commit that was acknowledged before it began, or fails.

use super::save;
use crate::shared::EngineShared;
use atoll_backup::RepositoryStore;
use atoll_backup::log::{Fork, Forks, LogArchive, LogEvent, LogReader};
use atoll_model::{Catalog, Error, ErrorKind, RelationId, Result, StandbyPhase};
use atoll_ports::change_log::{Author, LogPosition, LoggedAction, LoggedChange, LoggedRows, Stamp};
use atoll_ports::cluster::Cluster;
use atoll_ports::site::RowChange;
use atoll_ports::spool::{self, Codec, Rows, SpillSpace, Spool};
use atoll_ports::standby::ReplayStatus;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The key of the stamp that a reader waits for. An idle archiver would otherwise pause for several seconds.
const AWAITED_KEY: &str = "backup/awaited_stamp";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time for which a reader waits for an archiver that fails.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the stamp that the latest reader has asked the archiver for.
pub(crate) async fn awaited_stamp(cluster: &dyn Cluster) -> Result<Stamp> {
    let stored = cluster.job_store().get(AWAITED_KEY).await?;
    Ok(stored.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default())
}

/// Waits until the archive has all acknowledged commits, or until its end satisfies `is_enough`. Returns that end.
pub(crate) async fn await_archived(
    cluster: &dyn Cluster,
    is_enough: &(dyn Fn(LogPosition) -> bool + Sync),
) -> Result<LogPosition> {
    let status = cluster.change_log().status().await?.ok_or_else(log_is_off)?;
    if is_enough(status.archived) {
        return Ok(status.archived);
    }
    let target = cluster.change_log().position().await?.ok_or_else(log_is_off)?;
    // On a full disk, the archiver still gets there in its own time.
    if let Err(error) = save(&*cluster.job_store(), AWAITED_KEY, &target.stamp).await {
        tracing::debug!(%error, "could not ask the archiver for a segment");
    }
    let mut healthy_at = Instant::now();
    loop {
        let status = cluster.change_log().status().await?.filter(|status| status.archived.log == target.log);
        let status = status.ok_or_else(log_is_off)?;
        if status.archived.stamp >= target.stamp || is_enough(status.archived) {
            return Ok(status.archived);
        }
        // A fenced primary stores no errors, and archives nothing until the promotion has finished.
        if status.error.is_none() && (status.pending.is_some() || !cluster.catalog().is_standby()) {
            healthy_at = Instant::now();
        } else if healthy_at.elapsed() > FAILURE_TIMEOUT {
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, "the latest commits could not be archived")
                .hint("A superuser can see the cause in atoll.repositories."));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn log_is_off() -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, "the change log is not being archived")
        .hint("It needs a repository with the option log 'on'.")
}

/// A committed transaction.
pub(crate) struct LoggedTransaction {
    pub(crate) position: LogPosition,
    /// The definitions after it.
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) has_ddl: bool,
    pub(crate) author: Option<Author>,
    /// The changes of rows, in their order. The copies that DDL has made are omitted.
    pub(crate) rows: Spool<TableRows>,
    /// The tables that have lost or gained rows which are not listed.
    pub(crate) emptied: BTreeSet<RelationId>,
    /// The tables that have got other columns or keys, so that their rows may not fit `catalog`.
    pub(crate) rewritten: BTreeSet<RelationId>,
}

/// The transactions of one log after the stamp `start`, and up to `end`.
#[derive(Clone, Copy)]
struct LogPart {
    log: Stamp,
    start: Stamp,
    end: Stamp,
}

/// The end of a part that includes all archived transactions.
const NO_END: Stamp = Stamp { run: u32::MAX, time: i64::MAX };

/// Some history in a repository. It continues across promotions.
pub(crate) struct ArchivedLog {
    pub(crate) store: RepositoryStore,
    /// The parts that have not been opened, newest first.
    parts: Vec<LogPart>,
    /// The log that is being read.
    reader: Option<(Stamp, LogReader)>,
    /// The catalog that was read last.
    catalog: Option<(LogPosition, Arc<Catalog>)>,
}

impl ArchivedLog {
    /// Opens the transactions that have led to the cluster's state. A primary first [waits](await_archived) for them.
    pub(crate) async fn open(engine: &EngineShared, is_enough: &(dyn Fn(LogPosition) -> bool + Sync)) -> Result<Self> {
        let end = if engine.cluster.catalog().is_following() {
            let applied = ReplayStatus::load(&*engine.cluster).await?.applied;
            let is_copying =
                || Error::new(ErrorKind::NotInPrerequisiteState, "the standby's first copy is not complete");
            applied.ok_or_else(is_copying)?.position
        } else {
            await_archived(&*engine.cluster, is_enough).await?
        };
        let (store, forks) = open_repository(engine).await?;
        let ends = std::iter::once(end).chain(forks.ancestry(end.log).into_iter().map(|fork| fork.parent));
        let parts = ends.map(|end| LogPart { log: end.log, start: end.log, end: end.stamp }).collect();
        Ok(ArchivedLog { store, parts, reader: None, catalog: None })
    }

    /// Opens the transactions that former primaries have committed after the points at which they were replaced.
    pub(crate) async fn open_missed(engine: &EngineShared) -> Result<Self> {
        let (store, forks) = open_repository(engine).await?;
        let mut starts: Vec<LogPosition> = forks.timeline().into_iter().map(|fork| fork.parent).collect();
        let phase = engine.cluster.catalog().standby().as_ref().map(|standby| standby.phase);
        if matches!(phase, Some(StandbyPhase::Fenced(_))) {
            let (fork, _) = await_abandoned_log(&*engine.cluster, &forks).await?;
            // This cluster's own promotion may have been overtaken.
            if !starts.contains(&fork.parent) {
                starts.insert(0, fork.parent);
            }
        }
        let parts =
            starts.into_iter().map(|start| LogPart { log: start.log, start: start.stamp, end: NO_END }).collect();
        Ok(ArchivedLog { store, parts, reader: None, catalog: None })
    }

    fn archive(&self, log: Stamp) -> LogArchive {
        LogArchive::new(self.store.objects().clone(), log)
    }

    /// Reads the transaction with a stamp.
    pub(crate) async fn find(&mut self, stamp: Stamp, space: &dyn SpillSpace) -> Result<LoggedTransaction> {
        for LogPart { log, start, end } in std::mem::take(&mut self.parts) {
            if start < stamp && stamp <= end {
                self.reader = Some((log, self.archive(log).read_transaction(stamp).await?));
                if let Some(found) = self.next(&(stamp.time..=stamp.time), space).await? {
                    return Ok(found);
                }
            }
        }
        let message = format!("transaction \"{stamp}\" is not in the change log");
        Err(Error::new(ErrorKind::UndefinedObject, message).hint(LISTING_HINT))
    }

    /// Reads the next transaction that has committed within `times`, which must be the same in all calls.
    pub(crate) async fn next(
        &mut self,
        times: &RangeInclusive<i64>,
        space: &dyn SpillSpace,
    ) -> Result<Option<LoggedTransaction>> {
        let mut current: Option<LoggedTransaction> = None;
        loop {
            let Some((log, reader)) = &mut self.reader else {
                let Some(LogPart { log, start, end }) = self.parts.pop() else { return Ok(None) };
                self.reader =
                    Some((log, self.archive(log).read_period(*times.start(), *times.end(), start, end).await?));
                continue;
            };
            let log = *log;
            match reader.next().await? {
                Some(LogEvent::Begin { stamp, catalog }) if times.contains(&stamp.time) => {
                    current = Some(LoggedTransaction {
                        position: LogPosition { log, stamp },
                        catalog: self.catalog(LogPosition { log, stamp: catalog }).await?,
                        has_ddl: catalog == stamp,
                        author: None,
                        rows: Spool::default(),
                        emptied: BTreeSet::new(),
                        rewritten: BTreeSet::new(),
                    });
                }
                Some(LogEvent::Change(change)) => {
                    if let Some(transaction) = &mut current {
                        transaction.add(change, space)?;
                    }
                }
                Some(LogEvent::Commit) if current.is_some() => {
                    return Ok(current.map(|own| LoggedTransaction { author: reader.author().cloned(), ..own }));
                }
                Some(LogEvent::Begin { .. } | LogEvent::Commit) => {}
                None => self.reader = None,
            }
            // The events of a fetched frame never wait, but the statement must remain cancellable.
            tokio::task::coop::consume_budget().await;
        }
    }

    async fn catalog(&mut self, position: LogPosition) -> Result<Arc<Catalog>> {
        if let Some((_, catalog)) = self.catalog.as_ref().filter(|(own, _)| *own == position) {
            return Ok(catalog.clone());
        }
        let catalog = Arc::new(self.archive(position.log).catalog(position.stamp).await?);
        self.catalog = Some((position, catalog.clone()));
        Ok(catalog)
    }
}

async fn open_repository(engine: &EngineShared) -> Result<(RepositoryStore, Forks)> {
    let catalog = engine.cluster.catalog();
    let repository = catalog.standby_repository().or(catalog.repositories().logged()).ok_or_else(log_is_off)?;
    let store = engine.repository(repository).await?;
    let forks = Forks::read(store.objects()).await?;
    Ok((store, forks))
}

/// Waits until a fenced primary has archived its last commit. Returns the fork that has left its log, and its end.
pub(crate) async fn await_abandoned_log(cluster: &dyn Cluster, forks: &Forks) -> Result<(Fork, Stamp)> {
    let status = cluster.change_log().status().await?.ok_or_else(log_is_off)?;
    let fork = forks.successor(status.archived.log).ok_or_else(|| {
        Error::new(ErrorKind::NotInPrerequisiteState, "no other cluster has continued this cluster's change log").hint(
            "Wait until the promotion has finished. If that cluster has another history, this one needs a full copy.",
        )
    })?;
    Ok((fork, await_archived(cluster, &|_| false).await?.stamp))
}

impl LoggedTransaction {
    fn add(&mut self, LoggedChange { table, action }: LoggedChange, space: &dyn SpillSpace) -> Result<()> {
        match action {
            LoggedAction::Rows(rows) if !rows.is_copy => self.rows.push((table, rows), space)?,
            LoggedAction::Rows(_)
            | LoggedAction::Definition(_)
            | LoggedAction::FilledColumns
            | LoggedAction::StagedRows(..)
            | LoggedAction::StagedChange(_) => {}
            LoggedAction::Rewrite | LoggedAction::Rekey(_) => self.rewritten.extend([table]),
            LoggedAction::Remove(removal) => self.emptied.extend(removal.target.into_iter().chain([table])),
            LoggedAction::Truncate | LoggedAction::Gap(_) => self.emptied.extend([table]),
        }
        Ok(())
    }
}

const LISTING_HINT: &str = "Use a value from the column \"transaction\" of atoll.logged_transactions.";

/// Parses the name by which users refer to a transaction.
pub(crate) fn parse_stamp(text: &str) -> Result<Stamp> {
    Stamp::parse(text).ok_or_else(|| Error::invalid_value(format!("invalid transaction \"{text}\"")).hint(LISTING_HINT))
}

/// The codec of logged rows with their table.
#[derive(Clone, Default)]
pub(crate) struct TableRows;

impl Codec for TableRows {
    type Item = (RelationId, LoggedRows);

    fn size((_, rows): &Self::Item) -> usize {
        let size = |change: &RowChange| match change {
            RowChange::Insert(row) | RowChange::Delete(row) => Rows::size(row),
            RowChange::Update { old, new } => Rows::size(old) + Rows::size(new),
        };
        size_of::<Self::Item>() + size_of_val(rows.columns.as_slice()) + rows.changes.iter().map(size).sum::<usize>()
    }

    fn encode(&mut self, item: &Self::Item, out: &mut Vec<u8>) -> Result<()> {
        spool::encode(item, out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<Self::Item> {
        spool::decode(&mut bytes)
    }
}
