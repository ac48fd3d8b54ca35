//! The [`Store`]: one node's LSM database, with a single journal for all of its embedded sites.
//!
//! The data directory contains `LOCK` (held by the process that has it open), `FORMAT` (the layout version), `lsm/`
//! (the files of the LSM engine, fjall), and `INVENTORY` and `journal.end`, which state what `lsm/` must contain.
//! Each site is an LSM keyspace. The keyspace `atoll` holds the store's metadata,
//! `prepared` the records of prepared transactions, and `undo` the undo log. Members of replica groups add
//! [`wal/`](crate::log), and large prepared transactions [`prepared/`](super::record_file).
//!
//! Invariants:
//! * The committer thread is the LSM engine's only writer and takes the published snapshot between commits, so a
//!   snapshot never contains a partial commit. The engine alone does not guarantee this, because flushes advance its
//!   visible sequence number. Test: `transfers_preserve_the_sum_in_every_snapshot`.
//! * Published commits are durable, except for asynchronous ones. Checked in `commit::publish`.
//! * After a failed write the on-disk state is unknown, so the store rejects all writes until it is reopened (Rebello
//!   et al., *Can Applications Recover from fsync Failures?*, ATC 2020). Reads continue to work.
//!   Checked in `commit::publish`.

use super::bulk;
use super::cleanup::Cleaner;
use super::commit::Committer;
use super::compaction::Compactions;
use super::compactor::Compactor;
use super::debt::DebtAccount;
use super::error::{lsm_error, panic_text};
use super::format;
use super::free_space::FreeSpace;
use super::inventory::InventoryWriter;
use super::journal::Journal;
use super::locks::{LockLimits, LockTable, coordinator_changed, is_superseded};
use super::memtables;
use super::options::StoreOptions;
use super::prepared::PreparedSummary;
use super::purge_locks::PurgeLocks;
use super::range_cache;
use super::record;
use super::request::Task;
use super::row_cache;
use super::shared::Shared;
use super::snapshots::Snapshots;
use super::space::{CLOCK_KEY, EPOCH_KEY, METADATA_TREE, RECORDS_TREE, Space, UNDO_TREE};
use super::stats::{FragmentSize, Sizes};
use super::survey::Survey;
use super::tracking::{Opening, Tracker};
use super::tree_files::LSM_DIRECTORY;
use super::tree_options;
use super::tree_version::TreeVersions;
use super::txn::{Txn, TxnOptions};
use super::undo::{self, UndoLog};
use super::view::View;
use super::writeback::Writeback;
use super::writes::WriteLimits;
use crate::disk_space::available_space;
use crate::error::{DAMAGE_HINT, io_error};
use crate::log::{self, LogOptions, NodeLog};
use arc_swap::ArcSwap;
use atoll_model::{CommitTime, Error, ErrorKind, Result, catch_library_panic};
use fjall::{Database, Keyspace};
use parking_lot::{Condvar, Mutex, RwLock};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{Read as _, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The number of retries, and the delay between them, when the data directory is locked.
const LOCK_RETRIES: usize = 10;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(30);

/// An open store. Dropping it is equivalent to [`Store::close`], except that errors are only logged.
pub struct Store {
    pub(super) shared: Arc<Shared>,
    /// The timestamp of the first snapshot after opening.
    opened_at: u64,
    /// A random number that distinguishes this opening from those of the store's copies.
    opening_id: u64,
    committer: Mutex<Option<JoinHandle<()>>>,
    shrink_cache: OnceLock<Box<dyn Fn(i64) + Send + Sync>>,
    pub(super) purge_locks: PurgeLocks,
    cleaner: Cleaner,
    writeback: Writeback,
    log: NodeLog,
    free_space: FreeSpace,
}

impl Store {
    /// Opens the store in `dir`, creating the directory and the store if necessary.
    ///
    /// # Errors
    /// `CannotConnectNow` if another process has it open. `DataCorrupted`, `DiskFull` or `Io`, with the file or
    /// directory. If a file is damaged, nothing is changed.
    pub fn open(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Store> {
        let dir = dir.as_ref().to_path_buf();
        create_private(&dir).map_err(|e| io_error("creating data directory", &dir, &e))?;
        let lock = lock(&dir)?;
        // After a failed flush, Linux keeps pages that the disk lacks. New commits must not follow them in a log.
        crate::page_cache::evict_directory(&dir.join(LSM_DIRECTORY), 0);
        crate::page_cache::evict_directory(&dir.join(log::DIRECTORY), 0);
        let survey = Survey::before_opening(&dir)?;
        let log = NodeLog::open(dir.join(log::DIRECTORY), LogOptions::new(options.disk_reserve))?;
        let lsm = dir.join(LSM_DIRECTORY);
        record_holder(&lock, &dir)?;
        survey.prepare_directory()?;
        let compactions = Compactions::new(options.workers);
        // A damaged file can trigger assertions in the LSM engine's recovery code.
        let (db, [metadata, records, versions]) = catch_library_panic(|| open_lsm(&lsm, &options, &compactions))
            .unwrap_or_else(|payload| {
                let text = panic_text(payload.as_ref());
                Err(Error::new(ErrorKind::DataCorrupted, format!("opening {}: {text}", lsm.display()))
                    .hint(DAMAGE_HINT))
            })?;
        let last_batch = survey.journals.last_batch;
        let inventory = InventoryWriter::new(dir.clone(), survey.inventory);
        let journal = Journal::new(db.clone(), metadata.clone(), last_batch, options.memtable_bytes);
        inventory.open(&db, &journal);
        let clock = read_u64(&metadata, CLOCK_KEY, &lsm)?;
        let epoch = read_u64(&metadata, EPOCH_KEY, &lsm)?;
        bulk::recover(&db, &metadata, &records, &versions)
            .map_err(|e| lsm_error("undoing an unfinished commit in", &lsm, &e))?;
        let mut committer = Committer::new(clock, epoch, options.memtable_bytes);
        let snapshots = Snapshots::new(options.cache_bytes);
        let undo_memtable_bytes = tree_options::memtable_bytes(UNDO_TREE, options.memtable_bytes);
        let shared = Arc::new(Shared {
            published: ArcSwap::new(snapshots.take(&db, committer.now(), TreeVersions::default())),
            snapshots,
            must_refresh_trees: AtomicBool::new(true),
            outdated_trees: Mutex::default(),
            compactions,
            compactor: Compactor::new(db.clone()),
            db,
            metadata,
            records_debt: DebtAccount::new(&records, options.memtable_bytes),
            records,
            journal,
            inventory,
            undo_debt: Arc::new(DebtAccount::new(&versions, undo_memtable_bytes)),
            undo: UndoLog::new(versions),
            tracker: Arc::new(Tracker::new(options.segments.log_bytes)),
            write_limits: WriteLimits::new(dir.clone(), &options),
            locks: LockTable::new(epoch, LockLimits::new(dir.clone(), &options)),
            dir,
            options,
            sizes: Sizes::default(),
            queue: Mutex::default(),
            wake: Condvar::new(),
            write_error: OnceLock::new(),
            damage: Arc::default(),
            serializable: AtomicUsize::new(0),
            min_clock: AtomicU64::new(0),
            format: format::Format::default(),
            spaces: RwLock::default(),
            prepared: Mutex::default(),
            _lock: lock,
        });
        let open_space = |name: &str| shared.space(name);
        let timestamp = shared.published.load().timestamp;
        let opening = Opening { db: &shared.db, metadata: &shared.metadata, dir: &shared.dir, timestamp, last_batch };
        shared.tracker.restore(&opening, open_space)?;
        undo::restore(&shared.undo, &shared.metadata, &shared.dir, clock, open_space)?;
        let prepared = record::load(&shared)?;
        let summaries =
            prepared.iter().map(|(name, txn)| (name.clone(), PreparedSummary::of(txn, CommitTime::default())));
        shared.prepared.lock().extend(summaries);
        committer.resume(prepared);
        let opened_at = committer.now();
        let thread = std::thread::Builder::new()
            .name("atoll-commit".into())
            .spawn({
                let shared = shared.clone();
                move || committer.run(&shared)
            })
            .map_err(|e| Error::new(ErrorKind::Io, format!("could not start the committer thread: {e}")))?;
        let writeback = Writeback::start(shared.compactions.clone());
        Ok(Store {
            shared,
            opened_at,
            opening_id: RandomState::new().hash_one(opened_at),
            committer: Mutex::new(Some(thread)),
            shrink_cache: OnceLock::new(),
            purge_locks: PurgeLocks::default(),
            cleaner: Cleaner::default(),
            writeback,
            free_space: FreeSpace::default(),
            log,
        })
    }

    /// Returns the node log. Call [`Store::raise_format`] before the first write to it.
    pub fn log(&self) -> &NodeLog {
        &self.log
    }

    /// Durably marks the data directory, so that releases without the node log refuse it. Blocks the calling thread.
    ///
    /// # Errors
    /// `Io`.
    pub fn raise_format(&self) -> Result<()> {
        self.shared.format.raise_for_node_log(&self.shared.dir)
    }

    /// Lets transactions store large values apart from their rows, which release 0.4.0 cannot read. Call it once
    /// neither this store nor one that imports from it can return to that release.
    pub fn allow_large_values(&self) {
        self.shared.format.allows_large_values.store(true, Ordering::Relaxed);
    }

    /// Lets large updates and deletes spill and bypass the journal, and large prepare records use files. Release 0.5.0
    /// refuses a store that has such a record, or has crashed during such a commit. Call it once the store need not
    /// return to that release.
    pub fn allow_ingested_changes(&self) {
        self.shared.write_limits.allows_ingested_changes.store(true, Ordering::Relaxed);
    }

    /// Returns the key space of a site, creating it on first use.
    ///
    /// # Errors
    /// `InvalidParameterValue` if the name is empty or longer than 200 bytes, or an I/O error.
    pub fn space(&self, name: &str) -> Result<Arc<Space>> {
        self.shared.space(name)
    }

    /// Begins a transaction over all spaces of the store.
    pub fn begin(&self, options: TxnOptions) -> Txn {
        Txn::new(self.shared.clone(), options)
    }

    /// Returns the name of each prepared transaction and its prepare time in microseconds since the Unix epoch.
    pub fn prepared(&self) -> Vec<(Arc<str>, u64)> {
        self.shared.prepared.lock().iter().map(|(name, summary)| (name.clone(), summary.prepared_at)).collect()
    }

    /// Returns the fragments that prepared transactions have written. Their contents can change without any new
    /// transaction.
    pub fn in_doubt_fragments(&self) -> BTreeSet<u32> {
        self.shared.prepared.lock().values().flat_map(|summary| summary.fragments.iter().copied()).collect()
    }

    /// Commits or rolls back a prepared transaction on behalf of `epoch`. The result is durable and visible on return.
    /// Returns false if there is no such transaction, so the call is idempotent.
    ///
    /// # Errors
    /// `CoordinatorChanged`, `DiskFull` or `Io` if writes are rejected, or `StatementCompletionUnknown`
    /// (indeterminate). After a determinate error the transaction is still prepared.
    pub async fn finish(&self, name: &str, commit: bool, epoch: u64) -> Result<bool> {
        self.finish_with(Task::Finish { name: name.into(), commit, time: None }, epoch).await
    }

    /// Like [`Store::finish`], for a commit whose time was chosen after the prepare.
    ///
    /// # Errors
    /// As [`Store::finish`].
    pub async fn finish_at(&self, name: &str, time: CommitTime, epoch: u64) -> Result<bool> {
        self.finish_with(Task::Finish { name: name.into(), commit: true, time: Some(time) }, epoch).await
    }

    async fn finish_with(&self, task: Task, epoch: u64) -> Result<bool> {
        match self.shared.execute_standalone(task, epoch).await {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::UndefinedObject => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Durably begins an epoch. On return, older epochs can no longer commit, prepare or finish transactions, and their
    /// open transactions have lost their locks. Their prepared transactions remain. Repeating the call for the latest
    /// epoch has no effect.
    ///
    /// # Errors
    /// `CoordinatorChanged` if a newer epoch has begun, `Io` if writes are rejected, or `StatementCompletionUnknown`,
    /// after which the caller should retry.
    pub async fn admit(&self, epoch: u64) -> Result<()> {
        self.shared.execute_standalone(Task::BeginEpoch, epoch).await.map(drop)
    }

    /// Checks that an epoch has not ended.
    ///
    /// # Errors
    /// `CoordinatorChanged`.
    pub fn check_epoch(&self, epoch: u64) -> Result<()> {
        let newest = self.shared.locks.epoch();
        if is_superseded(epoch, newest) { Err(coordinator_changed(epoch, newest)) } else { Ok(()) }
    }

    /// Makes all visible commits durable.
    ///
    /// # Errors
    /// The error with which the store rejects writes.
    pub async fn sync(&self) -> Result<()> {
        self.shared.sync().await
    }

    /// Blocks until a new commit round has been published. Returns a timestamp that is never issued again.
    pub(crate) fn await_round(&self) -> Result<u64> {
        self.shared.await_round()
    }

    pub(crate) fn tracker(&self) -> &Arc<Tracker> {
        &self.shared.tracker
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// Returns the record that has the file name `name` in the data directory.
    pub fn end_record(&self, name: &str) -> crate::end_record::EndRecord {
        crate::end_record::EndRecord::new(self.shared.dir.join(name))
    }

    pub(crate) fn options(&self) -> &StoreOptions {
        &self.shared.options
    }

    /// Returns the timestamp up to which commits are visible.
    pub fn timestamp(&self) -> u64 {
        self.shared.published.load().timestamp
    }

    /// Gives all later commits a greater timestamp than this one. The first of them makes that durable.
    pub(crate) fn advance_clock(&self, timestamp: u64) {
        self.shared.min_clock.fetch_max(timestamp, Ordering::Relaxed);
    }

    /// Returns the approximate size of a fragment's replica in a space.
    pub fn fragment_size(&self, space: &Space, fragment: u32) -> FragmentSize {
        self.shared.sizes.get(space.index, fragment)
    }

    /// Returns a timestamp since which a replica has not changed. It is never earlier than the opening of the store,
    /// because a crash may have lost the record of the last change.
    pub fn fragment_version(&self, space: &Space, fragment: u32) -> u64 {
        self.fragment_size(space, fragment).last_commit.max(self.opened_at)
    }

    /// Returns a number that identifies the contents of a fragment in a view without own writes, or `None` if the
    /// fragment has changed since. A restored data directory can repeat timestamps, but not these numbers.
    pub fn contents_version(&self, view: &View, fragment: u32) -> Option<u64> {
        let version = self.fragment_version(&view.space, fragment);
        (version <= view.complete_through()).then_some(version ^ self.opening_id)
    }

    /// Resets the recorded size of a fragment to zero after a purge.
    pub fn reset_size(&self, space: &Space, fragment: u32) {
        self.shared.sizes.reset(space.index, fragment, self.timestamp());
    }

    /// Reduces the recorded size of a fragment after a purge of some of its large values.
    pub(crate) fn reduce_size(&self, space: &Space, fragment: u32, bytes: u64) {
        self.shared.sizes.reduce(space.index, fragment, bytes, self.timestamp());
    }

    /// Returns the store's size on disk in bytes.
    ///
    /// # Errors
    /// `Io`.
    pub fn disk_bytes(&self) -> Result<u64> {
        let tree = self.shared.db.disk_space().map_err(|e| lsm_error("measuring", &self.shared.dir, &e))?;
        Ok(tree + self.log.disk_bytes())
    }

    /// Returns true if the free disk space is below the reserve, so that ordinary commits fail with `DiskFull`.
    pub fn is_disk_full(&self) -> bool {
        available_space(&self.shared.dir).is_ok_and(|free| free < self.shared.options.disk_reserve)
    }

    /// Checks that twice the disk reserve stays free after `bytes` more are written.
    ///
    /// # Errors
    /// `DiskFull`.
    pub fn check_free_space(&self, bytes: u64) -> Result<()> {
        let needed = self.shared.options.disk_reserve.saturating_mul(2).saturating_add(bytes);
        let is_free = self.free_space.has(needed, Instant::now(), || available_space(&self.shared.dir));
        if is_free { Ok(()) } else { Err(super::commit::disk_full_error(&self.shared, needed)) }
    }

    /// Frees the memtables that no snapshot reads, and lets the column cache grow by `room` bytes until the next call.
    /// If that is negative, the cache shrinks. Returns the size of the remaining memtables and of the other caches.
    /// Blocks the calling thread, but waits for no commit.
    ///
    /// # Errors
    /// `Io`.
    pub fn measure_memory(&self, room: i64) -> Result<u64> {
        if let Some(shrink_cache) = self.shrink_cache.get() {
            shrink_cache(room);
        }
        memtables::measure(&self.shared)
    }

    /// Like [`Store::measure_memory`], but also starts flushes and compactions, and deletes the files that the undo log
    /// has discarded. It may wait for commits. Call it several times a second.
    ///
    /// # Errors
    /// `Io`, or the error with which the store rejects writes.
    pub fn trim_memory(&self, room: i64) -> Result<u64> {
        if let Some(shrink_cache) = self.shrink_cache.get() {
            shrink_cache(room);
        }
        // The engine reports no changes of its files, so the inventory relies on this periodic call.
        self.shared.inventory.update(&self.shared.db, &self.shared.journal);
        if self.shared.undo.drop_obsolete_files()? {
            // Publish a snapshot without the files.
            self.shared.await_round()?;
        }
        self.shared.request_tree_refresh();
        self.cleaner.poll(&self.shared);
        memtables::trim(&self.shared)
    }

    /// Sets the function with which [`Store::trim_memory`] shrinks the column cache.
    pub(crate) fn on_trim(&self, shrink_cache: impl Fn(i64) + Send + Sync + 'static) {
        self.shrink_cache.get_or_init(|| Box::new(shrink_cache));
    }

    /// Returns the number of commits and log writes that have begun since the store was opened. Never waits for I/O.
    pub fn write_count(&self) -> u64 {
        self.shared.queue.lock().submitted + self.log.submitted.load(Ordering::Relaxed)
    }

    /// Returns the number of currently locked keys.
    pub fn locked_keys(&self) -> usize {
        self.shared.locks.len()
    }

    /// Returns the error with which the store rejects writes, if it has stopped accepting them.
    pub fn write_error(&self) -> Option<Error> {
        self.shared.write_error.get().cloned().or_else(|| self.log.write_error())
    }

    /// Declares that other nodes may have this store's data. Operations that meet damage then fail with `StoreDamaged`
    /// instead of `DataCorrupted`, so that their callers can turn to another replica.
    pub fn set_replicated(&self) {
        self.shared.damage.is_replicated.store(true, Ordering::Relaxed);
    }

    /// Records that a file of this store is damaged, if `error` is `DataCorrupted`. Returns the error to pass on.
    pub fn report_damage(&self, error: Error) -> Error {
        self.shared.damage.report(error)
    }

    /// Returns the first damage that was found since the store was opened.
    pub fn damage(&self) -> Option<Error> {
        let from_write = || self.write_error().filter(|error| error.kind() == ErrorKind::DataCorrupted);
        self.shared.damage.first().or_else(from_write).or_else(|| self.log.damage())
    }

    /// Waits until damage is [reported](Store::report_damage). Damage that its own threads meet must be polled for.
    pub async fn wait_for_damage(&self) {
        self.shared.damage.wait().await;
    }

    /// Completes the pending commits, syncs everything and stops the committer. Open transactions can still read but
    /// cannot commit. Blocks the calling thread.
    ///
    /// # Errors
    /// The error that had made the store stop accepting writes, if any.
    pub fn close(&self) -> Result<()> {
        self.cleaner.stop(&self.shared);
        self.writeback.stop();
        self.log.close();
        self.shared.queue.lock().closing = true;
        self.shared.wake.notify_all();
        if let Some(thread) = self.committer.lock().take() {
            // The committer waits for its builds, which may be compacting.
            self.shared.compactions.hurry();
            // The thread catches its own panics and records them as a write error.
            let _ = thread.join();
            self.shared.compactor.stop();
            self.shared.inventory.close(&self.shared.db, &self.shared.journal);
        }
        match self.shared.write_error.get() {
            Some(error) if error.kind() != ErrorKind::AdminShutdown => Err(error.clone()),
            _ => self.log.write_error().map_or(Ok(()), Err),
        }
    }

    /// Returns a view of the commits that are visible now, without the cost of a transaction.
    pub fn view(&self, space: Arc<Space>) -> View {
        let snapshot = self.shared.published.load_full();
        View { space, snapshot, past: None, own_writes: None, reads: None, uses_range_cache: true }
    }

    /// Allows the store to discard the versions that only reads before `horizon` need, and the oldest ones beyond
    /// `disk_limit` bytes. A later call may lower the horizon.
    pub fn retain(&self, horizon: CommitTime, disk_limit: Option<u64>) {
        if self.shared.undo.retain(horizon, disk_limit, &self.shared.options) {
            self.shared.request_round();
        }
    }

    /// Returns the size of the undo log as it counts toward its limit.
    pub fn undo_bytes(&self) -> u64 {
        self.shared.undo.bytes()
    }

    /// Decides whether the store's own timestamps are the times of its commits, as on a standalone server. Call it
    /// before the first commit of rows. A change empties the undo log, because the two clocks may disagree.
    pub fn use_local_clock(&self, is_local: bool) {
        self.shared.undo.use_local_clock(is_local, self.timestamp());
    }

    /// Returns a time of the local clock that includes all acknowledged commits and no future ones. It is not before
    /// the wall clock.
    ///
    /// # Errors
    /// The error with which the store rejects writes.
    pub async fn now(&self) -> Result<CommitTime> {
        self.shared.execute_standalone(Task::BeginEpoch, 0).await.map(CommitTime::at)
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        if let Err(error) = self.close() {
            tracing::error!(%error, "store closed after a failure");
        }
    }
}

fn lock(dir: &Path) -> Result<File> {
    let path = dir.join("LOCK");
    let mut file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(|e| io_error("opening", &path, &e))?;
    // Retry briefly to rule out transient holders. A child being forked elsewhere in this process holds a copy of an
    // old descriptor until it calls exec, and a previous server may be about to exit.
    let mut retries_left = LOCK_RETRIES;
    let mut locked = file.try_lock();
    while retries_left > 0 && matches!(locked, Err(fs::TryLockError::WouldBlock)) {
        std::thread::sleep(LOCK_RETRY_DELAY);
        retries_left -= 1;
        locked = file.try_lock();
    }
    match locked {
        Ok(()) => {}
        Err(fs::TryLockError::WouldBlock) => {
            let mut holder = String::new();
            // The holder's process ID is only needed for the message, so ignore errors.
            let _ = file.read_to_string(&mut holder);
            return Err(Error::new(
                ErrorKind::CannotConnectNow,
                format!("data directory {} is in use by another Atoll (process {})", dir.display(), holder.trim()),
            )
            .hint("Stop that process, or specify a different --data directory."));
        }
        Err(fs::TryLockError::Error(e)) => return Err(io_error("locking", &path, &e)),
    }
    Ok(file)
}

/// Writes the ID of this process to the lock file.
fn record_holder(mut lock: &File, dir: &Path) -> Result<()> {
    lock.set_len(0)
        .and_then(|()| lock.rewind())
        .and_then(|()| write!(lock, "{}", std::process::id()))
        .map_err(|e| io_error("writing", &dir.join("LOCK"), &e))
}

/// Creates the data directory if necessary, accessible only to its owner, because it contains user data and password
/// verifiers.
fn create_private(dir: &Path) -> std::io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let mode = fs::metadata(dir)?.permissions().mode() & 0o777;
    if mode & 0o077 == 0 {
        return Ok(());
    }
    if fs::read_dir(dir)?.next().is_none() {
        match fs::set_permissions(dir, fs::Permissions::from_mode(0o700)) {
            // A volume of Kubernetes belongs to root, and the server writes to it as a member of its group.
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {}
            result => return result,
        }
    }
    tracing::warn!(
        directory = %dir.display(), mode = format!("{mode:04o}"),
        "data directory is readable by other users; restrict it with chmod 700"
    );
    Ok(())
}

/// Reads an integer from the metadata keyspace, or 0 if it is absent.
fn read_u64(metadata: &Keyspace, key: &[u8], lsm: &Path) -> Result<u64> {
    let Some(bytes) = metadata.get(key).map_err(|e| lsm_error("reading", lsm, &e))? else { return Ok(0) };
    let number = bytes.as_ref().try_into().map_err(|_| {
        let name = key.escape_ascii();
        Error::new(ErrorKind::DataCorrupted, format!("the record \"{name}\" in {} is malformed", lsm.display()))
    })?;
    Ok(u64::from_le_bytes(number))
}

fn open_lsm(lsm: &Path, options: &StoreOptions, compactions: &Arc<Compactions>) -> Result<(Database, [Keyspace; 3])> {
    let open_error = |e| lsm_error("opening", lsm, &e);
    // The store also works with its old options, and the engine reports a damaged file itself.
    if let Err(error) = tree_options::update_stored(lsm, options.memtable_bytes) {
        tracing::warn!(directory = %lsm.display(), %error, "could not update the options of the store");
    }
    let cache_bytes = options.cache_bytes;
    let db = Database::builder(lsm)
        .cache_size(cache_bytes - row_cache::capacity(cache_bytes) - range_cache::capacity(cache_bytes))
        .worker_threads(options.workers.max(1))
        .max_journaling_size(options.journal_bytes.max(64 << 20))
        .manual_journal_persist(true)
        .with_compaction_filter_factories(compactions.filters())
        .open()
        .map_err(open_error)?;
    let open =
        |tree| db.keyspace(tree, || tree_options::for_new_tree(tree, options.memtable_bytes)).map_err(open_error);
    let metadata = open(METADATA_TREE)?;
    let records = open(RECORDS_TREE)?;
    let undo = open(UNDO_TREE)?;
    compactions.register(&undo);
    Ok((db, [metadata, records, undo]))
}
