//! Writes a backup from the data directories of stopped nodes and from their external sites.
//!
//! Invariant: whatever is left out of the backup is reported.

use crate::offline::{self, ExternalSites};
use atoll_adapters::services::Clients;
use atoll_backup::{BackupOptions, BackupSummary, Claims, Progress, RepositoryStore, blobs, blocking, create_backup};
use atoll_macros::dyn_async;
use atoll_model::{BLOBS_TABLE, Blob, Error, ErrorKind, FragmentId, Result, SqlType, Table};
use atoll_node::salvage::{Salvage, Survivor};
use atoll_ports::backup::{BackupMoment, BackupSnapshot};
use atoll_ports::cluster::FragmentVersion;
use atoll_ports::services::Services as _;
use atoll_ports::session::BatchStream;
use atoll_query::rows;
use atoll_storage::StoppedStore;
use futures::StreamExt as _;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The result of [`salvage`].
pub struct SalvageReport {
    /// The backup, with the problems that were found.
    pub backup: BackupSummary,
    /// The number of fragments that are missing, damaged or outdated.
    pub incomplete_fragments: usize,
    /// False if there are such fragments, or if blobs or whole tables may be missing.
    pub is_complete: bool,
}

/// Salvages `directories` into a repository. The stores are copied into the empty directory `scratch`.
///
/// # Errors
/// Fails if a directory is in use, if none has a readable catalog, or if the backup cannot be written.
pub async fn salvage(
    directories: &[PathBuf],
    scratch: &Path,
    repository: &RepositoryStore,
    progress: &Progress,
) -> Result<SalvageReport> {
    progress.set_phase("verifying the data directories");
    // They stay locked until the end, because the copies link to their files.
    let mut originals = vec![];
    for directory in directories {
        let directory = directory.clone();
        originals.push(Arc::new(blocking(move || StoppedStore::verify(&directory)).await?));
    }
    let mut problems: Vec<String> = originals.iter().flat_map(|original| original.damage()).map(describe).collect();
    progress.set_phase("copying the data directories");
    let survivors = open_survivors(&originals, scratch, &mut problems).await?;
    progress.set_phase("checking the replicas");
    let opened = Salvage::open(&survivors, |_, _| true).await;
    let salvage = opened.map_err(|error| with_problems(error, &problems))?;

    // Only the node that began as a standalone server can have blobs in files.
    let files = directories.iter().map(|directory| directory.join("blobs")).find(|blobs| blobs.is_dir());
    let files = files.unwrap_or_else(|| scratch.into());
    let damaged_blobs = offline::find_damaged_blobs(&salvage, &files).await?;
    problems.extend(salvage.problems.iter().cloned());
    problems.extend(damaged_blobs.iter().map(|(id, error)| format!("Blob {id} is left out: {error}.")));
    let incomplete_fragments = salvage.incomplete_fragments;
    let is_complete = incomplete_fragments == 0 && !salvage.has_damaged_catalog && damaged_blobs.is_empty();

    let clients = Clients::new(files);
    let catalog = salvage.moment.catalog.clone();
    let blobs =
        move |blob: &Blob| clients.objects(blob.site.as_deref().and_then(|name| catalog.services().named(name)));
    let options = BackupOptions { full: true, salvage: Some(problems), ..BackupOptions::default() };
    Claims::read(repository, salvage.moment.cluster)
        .await?
        .check_writer()
        .map_err(|e| e.hint("Use another location."))?;
    let snapshot = Snapshot { salvage, damaged_blobs: Arc::new(damaged_blobs) };
    let backup = create_backup(repository, &snapshot, &blobs, options, progress).await?;
    Ok(SalvageReport { backup, incomplete_fragments, is_complete })
}

/// Opens copies of the stores, and leaves out those that are too damaged.
async fn open_survivors(
    originals: &[Arc<StoppedStore>],
    scratch: &Path,
    problems: &mut Vec<String>,
) -> Result<Vec<Survivor>> {
    let mut opened = vec![];
    for (number, original) in originals.iter().enumerate() {
        let name = original.dir().display();
        match offline::open(original, &scratch.join(number.to_string()), ExternalSites::Used).await {
            Ok(survivor) => opened.push(survivor),
            Err(error) if error.kind() == ErrorKind::DataCorrupted => {
                problems.push(format!("Data directory {name} is left out: {error}."));
            }
            Err(error) if matches!(error.kind(), ErrorKind::DiskFull | ErrorKind::Io) => {
                let hint = "The directory that --scratch names needs space for all data directories.";
                return Err(error.context(format_args!("could not copy {name}")).hint(hint));
            }
            Err(error) => return Err(error.context(format_args!("could not open the copy of {name}"))),
        }
    }
    if opened.is_empty() {
        return Err(with_problems(Error::new(ErrorKind::DataCorrupted, "no data directory is readable"), problems));
    }
    Ok(opened)
}

fn describe(damage: &Error) -> String {
    format!("Only the readable parts of a data directory are used: {damage}.")
}

fn with_problems(error: Error, problems: &[String]) -> Error {
    if problems.is_empty() { error } else { error.detail(problems.join("\n")) }
}

struct Snapshot {
    salvage: Salvage,
    /// The blobs whose rows are left out, by ID.
    damaged_blobs: Arc<BTreeMap<String, Error>>,
}

#[dyn_async]
impl BackupSnapshot for Snapshot {
    fn moment(&self) -> &BackupMoment {
        &self.salvage.moment
    }

    fn estimated_rows(&self) -> u64 {
        self.salvage.rows()
    }

    async fn version(&self, _table: &Arc<Table>, _fragment: FragmentId) -> Option<FragmentVersion> {
        // Salvaged rows may be incomplete, so no later backup may take them over.
        None
    }

    async fn scan(&self, table: &Arc<Table>, fragment: FragmentId) -> Result<BatchStream> {
        let schema = rows::schema_of(table.columns.iter().map(|column| (column.name.as_str(), &column.ty)));
        let types: Vec<SqlType> = table.columns.iter().map(|column| column.ty.clone()).collect();
        let chunks = self.salvage.scan(table, fragment).await?;
        let is_blobs = self.moment().catalog.table(BLOBS_TABLE).is_some_and(|blobs| blobs.id == table.id);
        let damaged_blobs = self.damaged_blobs.clone();
        let batches = chunks.map(move |chunk| {
            let mut chunk = chunk?;
            if is_blobs {
                chunk.retain(|row| !blobs::from_row(row).is_ok_and(|blob| damaged_blobs.contains_key(&blob.id)));
            }
            rows::to_batch(&schema, &types, &chunk)
        });
        Ok(batches.boxed())
    }

    async fn validate(&self) -> Result<()> {
        // No node runs, so no definition can have changed.
        Ok(())
    }
}
