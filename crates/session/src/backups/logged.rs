//! Reads whole transactions from this cluster's archived change log.
//!
//! Invariant: a reader finds every commit that was acknowledged before it began, or fails.

use super::save;
use crate::shared::EngineShared;
use atoll_backup::RepositoryStore;
use atoll_backup::log::{LogArchive, LogEvent, LogReader};
use atoll_model::{Catalog, Error, ErrorKind, RelationId, Result};
use atoll_ports::change_log::{Author, LogPosition, LoggedAction, LoggedChange, LoggedRows, Stamp};
use atoll_ports::cluster::Cluster;
use atoll_ports::site::RowChange;
use atoll_ports::spool::{self, Codec, Rows, SpillSpace, Spool};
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
    is_enough: &(dyn Fn(Stamp) -> bool + Sync),
) -> Result<LogPosition> {
    let status = cluster.change_log().status().await?.ok_or_else(log_is_off)?;
    if is_enough(status.archived.stamp) {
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
        if status.archived.stamp >= target.stamp || is_enough(status.archived.stamp) {
            return Ok(status.archived);
        }
        if status.error.is_none() {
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
    pub(crate) stamp: Stamp,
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

/// A log in a repository.
pub(crate) struct ArchivedLog {
    pub(crate) store: RepositoryStore,
    pub(crate) log: Stamp,
    archive: LogArchive,
    /// The catalog that was read last.
    catalog: Option<(Stamp, Arc<Catalog>)>,
}

impl ArchivedLog {
    pub(crate) fn new(store: RepositoryStore, log: Stamp) -> Self {
        ArchivedLog { archive: LogArchive::new(store.objects().clone(), log), store, log, catalog: None }
    }

    /// Opens the cluster's own log, after [`await_archived`].
    pub(crate) async fn open(engine: &EngineShared, is_enough: &(dyn Fn(Stamp) -> bool + Sync)) -> Result<Self> {
        let end = await_archived(&*engine.cluster, is_enough).await?;
        let catalog = engine.cluster.catalog();
        let repository = catalog.repositories().logged().ok_or_else(log_is_off)?;
        Ok(ArchivedLog::new(engine.repository(repository).await?, end.log))
    }

    /// Returns a reader for [`ArchivedLog::next`] that covers a period.
    pub(crate) async fn read_period(&self, times: &RangeInclusive<i64>) -> Result<LogReader> {
        self.archive.read_period(*times.start(), *times.end()).await
    }

    /// Reads the transaction with a stamp.
    pub(crate) async fn find(&mut self, stamp: Stamp, space: &dyn SpillSpace) -> Result<LoggedTransaction> {
        let mut reader = self.archive.read_transaction(stamp).await?;
        let found = self.next(&mut reader, &(stamp.time..=stamp.time), space).await?;
        found.ok_or_else(|| {
            Error::new(ErrorKind::UndefinedObject, format!("transaction \"{stamp}\" is not in the change log"))
                .hint(LISTING_HINT)
        })
    }

    /// Reads the next transaction that has committed within `times`.
    pub(crate) async fn next(
        &mut self,
        reader: &mut LogReader,
        times: &RangeInclusive<i64>,
        space: &dyn SpillSpace,
    ) -> Result<Option<LoggedTransaction>> {
        let mut current: Option<LoggedTransaction> = None;
        while let Some(event) = reader.next().await? {
            // The events of a fetched frame never wait, but the statement must remain cancellable.
            tokio::task::coop::consume_budget().await;
            match event {
                LogEvent::Begin { stamp, catalog } if times.contains(&stamp.time) => {
                    current = Some(LoggedTransaction {
                        stamp,
                        catalog: self.catalog(catalog).await?,
                        has_ddl: catalog == stamp,
                        author: None,
                        rows: Spool::default(),
                        emptied: BTreeSet::new(),
                        rewritten: BTreeSet::new(),
                    });
                }
                LogEvent::Change(change) => {
                    if let Some(transaction) = &mut current {
                        transaction.add(change, space)?;
                    }
                }
                LogEvent::Commit if current.is_some() => {
                    return Ok(current.map(|own| LoggedTransaction { author: reader.author().cloned(), ..own }));
                }
                LogEvent::Begin { .. } | LogEvent::Commit => {}
            }
        }
        Ok(None)
    }

    async fn catalog(&mut self, stamp: Stamp) -> Result<Arc<Catalog>> {
        if let Some((_, catalog)) = self.catalog.as_ref().filter(|(own, _)| *own == stamp) {
            return Ok(catalog.clone());
        }
        let catalog = Arc::new(self.archive.catalog(stamp).await?);
        self.catalog = Some((stamp, catalog.clone()));
        Ok(catalog)
    }
}

impl LoggedTransaction {
    fn add(&mut self, LoggedChange { table, action }: LoggedChange, space: &dyn SpillSpace) -> Result<()> {
        match action {
            LoggedAction::Rows(rows) if !rows.is_copy => self.rows.push((table, rows), space)?,
            LoggedAction::Rows(_) | LoggedAction::Definition(_) => {}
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
