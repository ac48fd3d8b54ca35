//! Writes a backup from the data directories of stopped nodes and from their external sites.
//!
//! Invariant: the directories are only read. Opening a store replays its journal, so each store is copied first.

use atoll_adapters::services::Clients;
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_backup::{BackupOptions, BackupSummary, Claims, Progress, RepositoryStore, blocking, create_backup};
use atoll_macros::dyn_async;
use atoll_model::{Blob, Error, ErrorKind, FragmentId, ParticipantId, Result, SiteId, SqlType, Table};
use atoll_node::salvage::{Salvage, Survivor};
use atoll_peers::consensus::NewestValues;
use atoll_ports::backup::{BackupMoment, BackupSnapshot};
use atoll_ports::services::Services as _;
use atoll_ports::session::BatchStream;
use atoll_ports::site::BranchOptions;
use atoll_query::rows;
use atoll_storage::{Store, StoreOptions};
use futures::StreamExt as _;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The entries of a data directory that every store has.
const STORE_ENTRIES: [&str; 2] = ["FORMAT", "lsm"];

/// The result of [`salvage`].
pub struct SalvageReport {
    /// The backup, with the problems that were found.
    pub backup: BackupSummary,
    /// The number of fragments that are missing, damaged or outdated.
    pub incomplete_fragments: usize,
}

/// Salvages `directories` into a repository. The stores are copied into the empty directory `scratch`.
///
/// # Errors
/// Fails if a directory is in use or cannot be opened, or if the backup cannot be written.
pub async fn salvage(
    directories: &[PathBuf],
    scratch: &Path,
    repository: &RepositoryStore,
    progress: &Progress,
) -> Result<SalvageReport> {
    let mut survivors = vec![];
    progress.set_phase("copying the data directories");
    for (number, directory) in directories.iter().enumerate() {
        let (original, copy) = (directory.clone(), scratch.join(number.to_string()));
        let store = blocking(move || open_copy(&original, &copy)).await?;
        survivors.push(survivor(Arc::new(store)).await?);
    }
    progress.set_phase("checking the replicas");
    let snapshot = Snapshot(Salvage::open(&survivors).await?);

    // Only the node that began as a standalone server can have blobs in files.
    let files = directories.iter().map(|directory| directory.join("blobs")).find(|blobs| blobs.is_dir());
    let (clients, catalog) = (Clients::new(files.unwrap_or_else(|| scratch.into())), snapshot.0.moment.catalog.clone());
    let blobs =
        move |blob: &Blob| clients.objects(blob.site.as_deref().and_then(|name| catalog.services().named(name)));
    let options = BackupOptions { full: true, salvage: Some(snapshot.0.problems.clone()), ..BackupOptions::default() };
    Claims::read(repository, snapshot.0.moment.cluster)
        .await?
        .check_writer()
        .map_err(|e| e.hint("Use another location."))?;
    let backup = create_backup(repository, &snapshot, &blobs, options, progress).await?;
    Ok(SalvageReport { backup, incomplete_fragments: snapshot.0.incomplete_fragments })
}

fn open_copy(directory: &Path, copy: &Path) -> Result<Store> {
    let name = directory.display();
    if STORE_ENTRIES.iter().any(|entry| matches!(directory.join(entry).try_exists(), Ok(false))) {
        return Err(Error::new(ErrorKind::InvalidParameterValue, format!("{name} is not a data directory of Atoll")));
    }
    // The lock keeps a server from starting during the copy.
    let lock = File::open(directory.join("LOCK")).ok();
    if lock.as_ref().is_some_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock))) {
        return Err(Error::new(ErrorKind::ObjectInUse, format!("data directory {name} is in use"))
            .hint("Stop all nodes of the cluster first."));
    }
    let log = Some(atoll_storage::log::DIRECTORY).filter(|log| !matches!(directory.join(log).try_exists(), Ok(false)));
    let mut entries = STORE_ENTRIES.into_iter().chain(log);
    let copy_store = |()| entries.try_for_each(|entry| copy_tree(&directory.join(entry), &copy.join(entry)));
    fs::create_dir(copy).and_then(copy_store).map_err(|error| {
        Error::new(ErrorKind::Io, format!("could not copy {name} to {}: {error}", copy.display()))
            .hint("The directory that --scratch names needs space for all data directories.")
    })?;
    Store::open(copy, StoreOptions::default()).map_err(|error| {
        Error::new(error.kind(), format!("could not open the copy of {name}")).detail(error.message().to_owned())
    })
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::copy(from, to).map(drop);
    }
    fs::create_dir(to)?;
    fs::read_dir(from)?
        .try_for_each(|entry| entry.and_then(|entry| copy_tree(&entry.path(), &to.join(entry.file_name()))))
}

async fn survivor(store: Arc<Store>) -> Result<Survivor> {
    let engine = EmbeddedEngine::new(store.clone(), ParticipantId(0), 0)?;
    let node = atoll_peers::marks::owner_of(&store)?;
    let NewestValues { position, values } = match (node, NewestValues::read(&store)?) {
        (Some(_), Some(replicated)) => replicated,
        (None, None) => {
            let branch = engine.site(SiteId(1))?.begin(BranchOptions::default()).await?;
            let values = branch.meta().map(|meta| meta.list(b"")).transpose()?;
            NewestValues { position: (0, 0), values: values.into_iter().flatten().collect() }
        }
        _ => {
            let message = "a data directory belongs to a node that has not finished joining its cluster";
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
        }
    };
    let leaderless = engine.clone();
    let open_site = Box::new(move |site: &atoll_model::Site| atoll_adapters::site::open(&engine, site));
    Ok(Survivor { node, position, values, open_site, leaderless })
}

struct Snapshot(Salvage);

#[dyn_async]
impl BackupSnapshot for Snapshot {
    fn moment(&self) -> &BackupMoment {
        &self.0.moment
    }

    fn estimated_rows(&self) -> u64 {
        self.0.rows()
    }

    async fn scan(&self, table: &Arc<Table>, fragment: FragmentId) -> Result<BatchStream> {
        let schema = rows::schema_of(table.columns.iter().map(|column| (column.name.as_str(), &column.ty)));
        let types: Vec<SqlType> = table.columns.iter().map(|column| column.ty.clone()).collect();
        let chunks = self.0.scan(table, fragment).await?;
        Ok(chunks.map(move |chunk| rows::to_batch(&schema, &types, &chunk?)).boxed())
    }

    async fn validate(&self) -> Result<()> {
        // No node runs, so no definition can have changed.
        Ok(())
    }
}
