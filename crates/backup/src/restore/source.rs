//! The state that a restore brings back: a backup, and the part of the change log that follows it.
//!
//! Invariant: the catalog, the sequences and the rows of all logged tables belong to the same commit.

use super::changes::{LogSpool, TableChanges};
use super::history::History;
use super::lineage::Lineage;
use super::object_ids::remove_indexes;
use super::spool::{Spool, SpoolFile};
use crate::inventory::Inventory;
use crate::log::{Fork, Forks, LogArchive, LogEnd, LogEvent, MAX_STEP_MICROS};
use crate::{BackupSummary, Chunk, Manifest, Progress, RepositoryStore, blocking};
use atoll_model::{
    Catalog, ClusterId, Column, Error, ErrorKind, LogPosition, RelationId, Result, Row, Table, Value, clock,
};
use atoll_ports::cluster::Cluster;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum time to wait until this cluster has archived a recent commit.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const CHOOSE_BACKUP: &str = "Choose a backup from SHOW BACKUPS, and specify WITH (backup = '…').";

/// Selects the state to restore.
pub struct SourceOptions {
    /// The ID of a backup, or `None` for the newest suitable one.
    pub backup: Option<String>,
    /// The cluster whose backups count, or `None` if there must be no doubt about it.
    pub cluster: Option<ClusterId>,
    /// How far to apply the change log, if at all.
    pub as_of: Option<LogEnd>,
    /// True if a salvaged backup is acceptable.
    pub salvaged: bool,
    /// True to ignore the backups of other clusters, if this one has any.
    pub prefers_own: bool,
    /// The directory for temporary files.
    pub spill_dir: PathBuf,
}

/// A state of a cluster, as a repository holds it.
pub struct RestoreSource {
    /// The definitions. The caller may remove objects and columns.
    pub catalog: Catalog,
    /// The backup that the state is based on.
    pub backup: BackupSummary,
    /// The time of the state, in microseconds since the Unix epoch.
    pub time: i64,
    store: RepositoryStore,
    manifest: Manifest,
    /// The changes since the backup, or `None` if the log is not applied.
    changes: Option<BTreeMap<RelationId, TableChanges>>,
    history: Arc<History>,
    /// The promoted standbys whose logs have been applied too.
    successors: Vec<ClusterId>,
}

impl RestoreSource {
    /// Reads a backup's manifest, and copies the changes that follow it to a temporary file.
    ///
    /// # Errors
    /// - `UndefinedObject` if there is no such backup.
    /// - `NotInPrerequisiteState` if the choice is ambiguous, or the time cannot be restored.
    /// - `ConfigurationFile` if the key of a backup that could be the right one is missing.
    /// - `DataCorrupted`, or any other error of the repository.
    pub async fn open(
        store: &RepositoryStore,
        cluster: &dyn Cluster,
        options: SourceOptions,
        progress: &Progress,
    ) -> Result<Self> {
        let own = cluster.backups().cluster();
        let forks = if options.cluster.is_none() { Forks::read(store.objects()).await? } else { Forks::default() };
        let backup = match options.backup.as_deref() {
            Some(id) => choose(store, vec![store.find(Some(id)).await?], own, &options)?,
            None => choose_by_default(store, own, &options, &forks).await?,
        };
        let manifest = store.manifest(&backup).await?;
        let catalog = manifest.catalog.clone();
        let time = backup.taken_at;
        let history = Arc::default();
        let mut source = RestoreSource {
            catalog,
            backup,
            time,
            store: store.clone(),
            manifest,
            changes: None,
            history,
            successors: vec![],
        };
        if source.backup.salvage.is_some() {
            let mut tables = source.catalog.tables().clone();
            let keys = tables.values_mut().flat_map(|table| &mut Arc::make_mut(table).foreign_keys);
            keys.for_each(|key| key.options.not_valid = true);
            source.catalog = source.catalog.with_tables(tables);
        }
        if let Some(end) = options.as_of {
            progress.set_phase("reading the change log");
            let passed = source.backup.log.map_or_else(Vec::new, |start| forks.after(start));
            if passed.last().map_or(source.backup.cluster, |fork| fork.cluster) == own {
                await_archiver(cluster, if let LogEnd::Time(time) = end { time } else { clock::now() }).await?;
            }
            let directory = options.spill_dir;
            source.roll_forward(end, &passed, blocking(move || SpoolFile::create(directory)).await?).await?;
        }
        Ok(source)
    }

    /// Reads the backup's log, and continues at each of `forks` that precedes the end.
    async fn roll_forward(&mut self, end: LogEnd, forks: &[Fork], file: Arc<SpoolFile>) -> Result<()> {
        let mut start = self.backup.log.ok_or_else(|| {
            not_restorable(format!("backup {} has no change log", self.backup.id))
                .hint("AS OF needs a backup that was taken while its repository had the option log 'on'.")
        })?;
        let requested = if let LogEnd::Time(time) = end { Some(time) } else { None };
        let mut spool = LogSpool::new(file);
        let mut forks = forks.iter();
        loop {
            let fork = forks.next().filter(|fork| match end {
                LogEnd::Time(time) => time >= fork.parent.stamp.time,
                LogEnd::Latest => true,
                LogEnd::Stamp(_) => false,
            });
            spool = self.read_log(start, fork.map_or(end, |fork| LogEnd::Stamp(fork.parent.stamp)), spool).await?;
            // Nothing has changed between the fork and the start of the new log.
            let Some(fork) = fork.filter(|fork| requested.is_none_or(|time| time > fork.log.time)) else { break };
            self.successors.push(fork.cluster);
            start = LogPosition { log: fork.log, stamp: fork.log };
        }
        self.time = requested.unwrap_or(self.time);
        let (tables, history) = spool.finish();
        self.changes = Some(tables);
        self.history = Arc::new(history);
        Ok(())
    }

    /// Adds the changes of one log to `spool`, and advances the catalog, the sequences and the time.
    async fn read_log(&mut self, start: LogPosition, end: LogEnd, mut spool: LogSpool) -> Result<LogSpool> {
        let archive = LogArchive::new(self.store.objects().clone(), start.log);
        let mut reader = archive.read(start.stamp, end);
        let mut last_catalog = None;
        while let Some(event) = reader.next().await? {
            match event {
                LogEvent::Begin { catalog, .. } => last_catalog = Some(catalog),
                LogEvent::Change(change) => spool.add(change)?,
                LogEvent::Commit => tokio::task::consume_budget().await,
            }
            if spool.is_full() {
                spool = blocking(move || spool.flush().map(|()| spool)).await?;
            }
        }
        if let Some(stamp) = last_catalog {
            self.catalog = archive.catalog(stamp).await?;
        }
        self.time = reader.position().time;
        self.manifest.sequences.extend(reader.sequences());
        Ok(spool)
    }

    /// Omits indexes from a table that is restored by itself. The caller must build them afterwards.
    pub fn omit_indexes(&mut self, id: RelationId, names: &[String]) {
        let Some(mut table) = self.catalog.tables().get(&id).map(|table| Table::clone(table)) else { return };
        remove_indexes(&mut table, names);
        let mut tables = self.catalog.tables().clone();
        tables.insert(id, Arc::new(table));
        self.catalog = self.catalog.clone().with_tables(tables);
    }

    /// Checks that a table's rows are known. Returns a warning if they are those of an earlier time.
    pub(super) fn check_table(&self, table: &Table) -> Result<Option<String>> {
        let Some(changes) = &self.changes else { return Ok(None) };
        let name = self.catalog.display_name(&table.name);
        let unknown = |cause: &str| {
            not_restorable(format!("table \"{name}\" cannot be restored to this time"))
                .detail(format!("It changed after backup {} in a way that is not logged: {cause}.", self.backup.id))
                .hint(
                    "Choose a time that SHOW BACKUPS lists as restorable, or restore other tables with RESTORE TABLE.",
                )
        };
        if let Some(cause) = changes.get(&table.id).and_then(|changes| changes.gap.as_deref()) {
            return Err(unknown(cause));
        }
        if table.leaderless().is_none() {
            return Ok(None);
        }
        // Rows that have since been corrected could violate a newer constraint.
        let fits = |old: &Arc<Table>| {
            let is_same = |new: &Column| match old.position(new.id).map(|position| &old.columns[position]) {
                Some(old) => old.ty == new.ty && old.declared == new.declared && (old.not_null || !new.not_null),
                None => !new.not_null || !new.missing.is_null(),
            };
            old.key == table.key && table.columns.iter().all(is_same)
        };
        if !self.manifest.catalog.tables().get(&table.id).is_none_or(fits) {
            return Err(unknown("a column of this leaderless table was altered"));
        }
        Ok(Some(format!("leaderless table \"{name}\" has the rows that it had in backup {}", self.backup.id)))
    }

    pub(super) fn estimated_rows(&self, table: RelationId) -> u64 {
        self.manifest.tables.get(&table).into_iter().flatten().map(|chunk| chunk.rows).sum()
    }

    pub(super) fn sequence_position(&self, sequence: RelationId) -> Option<(i64, bool)> {
        self.manifest.sequences.get(&sequence).copied()
    }

    /// Returns the chunks of a table that still count, and removes and returns the changes that follow them.
    pub(super) fn take_table(&mut self, table: Arc<Table>) -> (TableInput, Changes) {
        let changes = self.changes.as_mut().and_then(|changes| changes.remove(&table.id));
        let mut input = self.input(table.id, table.clone());
        let Some(changes) = changes else { return (input, Changes::None) };
        if changes.is_emptied {
            input.chunks.clear();
        }
        if changes.parts.is_empty() {
            return (input, Changes::Rows(changes.rows));
        }
        let replay = self.replay(&changes.parts, &table, self.history.removals.len());
        (input, Changes::Partitions { replay, scratch: changes.rows })
    }

    /// Returns what is needed to compute the rows that a table has after `end` removals.
    fn replay(&self, parts: &BTreeSet<usize>, table: &Table, end: usize) -> Replay {
        let lineage = Lineage::new(self.history.clone(), parts, table, end);
        let mut inputs = BTreeMap::new();
        for (number, part) in lineage.parts().filter(|(_, part)| part.log.is_none()) {
            let input = match &part.rekeyed {
                Some(earlier) => PartInput::Rekeyed(self.replay(&earlier.parts, &earlier.table, earlier.end)),
                None => PartInput::Backup(Box::new(self.input(part.origin.table, lineage.wide.clone()))),
            };
            inputs.insert(number, input);
        }
        Replay { lineage: Arc::new(lineage), inputs }
    }

    /// Returns the rows that the backup has for the table `id`, with the columns of `table`.
    fn input(&self, id: RelationId, table: Arc<Table>) -> TableInput {
        TableInput {
            store: self.store.clone(),
            cluster: self.backup.cluster,
            successors: self.successors.clone(),
            chunks: self.manifest.tables.get(&id).cloned().unwrap_or_default(),
            stored: self.manifest.catalog.tables().get(&id).unwrap_or(&table).clone(),
            keeps_placement: self.changes.is_none(),
            is_salvaged: self.backup.salvage.is_some(),
            table,
        }
    }
}

/// What has happened to the rows of a table since the backup.
pub(super) enum Changes {
    None,
    /// Only its own rows have changed.
    Rows(Spool),
    /// It has lost or gained partitions, or got a new key.
    Partitions {
        replay: Replay,
        /// An empty spool, beside whose file others can be created.
        scratch: Spool,
    },
}

/// The history of a table, with the rows that the log does not have.
pub(super) struct Replay {
    pub(super) lineage: Arc<Lineage>,
    /// The rows by the number of their part.
    pub(super) inputs: BTreeMap<usize, PartInput>,
}

/// The origin of the rows of a part.
pub(super) enum PartInput {
    Backup(Box<TableInput>),
    /// The projections of the rows that another history ends with.
    Rekeyed(Replay),
}

/// The rows of one table in a backup.
pub(super) struct TableInput {
    pub(super) store: RepositoryStore,
    pub(super) cluster: ClusterId,
    /// The other clusters that may have archived a blob.
    pub(super) successors: Vec<ClusterId>,
    pub(super) chunks: Vec<Chunk>,
    /// The definition to restore.
    pub(super) table: Arc<Table>,
    /// The definition in the backup.
    stored: Arc<Table>,
    /// True if each co-located row belongs to the fragment of its chunk.
    pub(super) keeps_placement: bool,
    pub(super) is_salvaged: bool,
}

impl TableInput {
    /// Returns the rows of a chunk, with the columns to restore.
    pub(super) async fn rows(&self, chunk: &Chunk) -> Result<Vec<Row>> {
        let rows = self.store.rows(&self.stored, chunk).await?;
        if self.stored.columns == self.table.columns {
            return Ok(rows);
        }
        let sources: Vec<_> = self.table.columns.iter().map(|own| (self.stored.position(own.id), own)).collect();
        let convert = |mut row: Row| {
            let value = |(position, column): &(Option<usize>, &Column)| match position {
                Some(position) => std::mem::replace(&mut row[*position], Value::Null),
                None => column.missing.clone(),
            };
            let mut converted: Row = sources.iter().map(value).collect();
            self.table.widen_row(&mut converted);
            converted
        };
        Ok(rows.into_iter().map(convert).collect())
    }
}

/// Chooses among all backups of the repository.
async fn choose_by_default(
    store: &RepositoryStore,
    own: ClusterId,
    options: &SourceOptions,
    forks: &Forks,
) -> Result<BackupSummary> {
    let mut inventory = Inventory::read(store).await.map_err(|error| match error.kind() {
        ErrorKind::DataCorrupted => error.hint(CHOOSE_BACKUP),
        _ => error,
    })?;
    if let Some(LogEnd::Time(time)) = options.as_of {
        inventory.ignore_locked_after(time);
    }
    retain_timeline(&mut inventory.readable, forks, options);
    let chosen = choose(store, inventory.readable.clone(), own, options);
    // If there is no choice because it is ambiguous or salvaged, the key is not the problem.
    let newest_candidate = inventory
        .readable
        .iter()
        .rfind(|backup| is_early(backup, options) && options.cluster.is_none_or(|cluster| cluster == backup.cluster));
    inventory.check_choice(chosen.as_ref().ok().or(newest_candidate))?;
    let chosen = chosen?;
    let is_cluster_certain = options.cluster.is_some() || (options.prefers_own && chosen.cluster == own);
    if !is_cluster_certain && inventory.locked_clusters(store).await?.iter().any(|other| *other != chosen.cluster) {
        return Err(several_clusters(store).detail(format!(
            "The newest backup of cluster {:016x} is {}. The key of another cluster's backups is missing.",
            chosen.cluster.0, chosen.id
        )));
    }
    Ok(chosen)
}

/// Of the clusters that have succeeded each other as the primary, keeps the one that has the newest suitable backup.
fn retain_timeline(backups: &mut Vec<BackupSummary>, forks: &Forks, options: &SourceOptions) {
    let is_involved = |backup: &&BackupSummary| backup.log.is_some_and(|position| forks.involve(position.log));
    let primaries: BTreeSet<ClusterId> = backups.iter().filter(is_involved).map(|backup| backup.cluster).collect();
    backups.retain(|backup| backup.log.is_none_or(|position| !forks.is_abandoned(position)));
    let newest = backups.iter().rfind(|backup| primaries.contains(&backup.cluster) && is_early(backup, options));
    if let Some(chosen) = newest.map(|backup| backup.cluster) {
        backups.retain(|backup| backup.cluster == chosen || !primaries.contains(&backup.cluster));
    }
}

/// Chooses among backups, which are ordered from the oldest to the newest.
fn choose(
    store: &RepositoryStore,
    mut backups: Vec<BackupSummary>,
    own: ClusterId,
    options: &SourceOptions,
) -> Result<BackupSummary> {
    if backups.is_empty() {
        return Err(Error::new(ErrorKind::UndefinedObject, format!("repository \"{}\" has no backups", store.name())));
    }
    let cluster = choose_cluster(store, &backups, own, options)?;
    backups.retain(|backup| backup.cluster == cluster);
    if let Some(LogEnd::Time(time)) = options.as_of {
        backups.retain(|backup| backup.log.map_or(backup.taken_at, |position| position.stamp.time) <= time);
    }
    if options.as_of.is_some() && options.backup.is_none() {
        backups.retain(|backup| backup.salvage.is_none());
    }
    let newest = backups.pop().ok_or_else(|| {
        not_restorable("no backup was taken before this time".to_owned()).hint("SHOW BACKUPS lists the backups.")
    })?;
    if newest.salvage.is_some() && !options.salvaged {
        return Err(not_restorable(format!("backup {} was salvaged and may be inconsistent", newest.id))
            .detail("It can lack fragments, and can have parts of transactions.")
            .hint("Specify WITH (salvaged = true) to accept that, or choose another using WITH (backup = '…')."));
    }
    Ok(newest)
}

/// Returns the cluster to restore. A later cluster is not preferred, because it may be a trial copy.
fn choose_cluster(
    store: &RepositoryStore,
    backups: &[BackupSummary],
    own: ClusterId,
    options: &SourceOptions,
) -> Result<ClusterId> {
    let mut newest: BTreeMap<ClusterId, &str> = backups.iter().map(|backup| (backup.cluster, &*backup.id)).collect();
    if let Some(cluster) = options.cluster {
        let message = format!("repository \"{}\" has no such backup of cluster {:016x}", store.name(), cluster.0);
        return newest.get(&cluster).map(|_| cluster).ok_or_else(|| Error::new(ErrorKind::UndefinedObject, message));
    }
    newest.retain(|cluster, _| backups.iter().any(|backup| backup.cluster == *cluster && is_early(backup, options)));
    // A new cluster may already have backed up its empty state.
    if !backups.iter().any(|backup| backup.cluster == own && backup.tables > 0) {
        newest.remove(&own);
    }
    if options.prefers_own && newest.contains_key(&own) {
        return Ok(own);
    }
    if newest.len() > 1 {
        let lines =
            newest.iter().map(|(cluster, id)| format!("The newest backup of cluster {:016x} is {id}.", cluster.0));
        return Err(several_clusters(store).detail(lines.collect::<Vec<_>>().join("\n")));
    }
    Ok(newest.into_keys().next().unwrap_or(own))
}

/// Returns false if a backup was taken after the time to restore.
fn is_early(backup: &BackupSummary, options: &SourceOptions) -> bool {
    !matches!(options.as_of, Some(LogEnd::Time(time)) if backup.taken_at > time)
}

fn several_clusters(store: &RepositoryStore) -> Error {
    not_restorable(format!("repository \"{}\" has backups of several clusters", store.name()))
        .hint("Choose from SHOW BACKUPS, and specify WITH (cluster = '…') or WITH (backup = '…').")
}

/// Gives this cluster's archiver some time to reach `time`, unless that is in the future.
async fn await_archiver(cluster: &dyn Cluster, time: i64) -> Result<()> {
    let started = Instant::now();
    // An archive that ends in the future has yet to reach the correction of the clock.
    let is_behind = |archived: i64| archived < time || archived > clock::now() + MAX_STEP_MICROS;
    while time <= clock::now()
        && started.elapsed() < ARCHIVE_TIMEOUT
        && cluster.change_log().status().await?.is_some_and(|status| is_behind(status.archived.stamp.time))
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn not_restorable(message: String) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, message)
}
