//! Verifies all files in the data directory of a stopped server, for `atoll check`.

use crate::offline::{self, ExternalSites};
use atoll_backup::blocking;
use atoll_model::{BLOBS_TABLE, Catalog, Error, Result, Table};
use atoll_node::salvage::Salvage;
use atoll_storage::StoppedStore;
use std::path::Path;
use std::sync::Arc;

/// The result of [`check`].
pub struct CheckReport {
    /// One error for each damaged or missing file.
    pub damage: Vec<Error>,
    /// True if the directory has blobs that could not be verified, because the store with their digests is damaged.
    pub has_unverified_blobs: bool,
}

/// Verifies a data directory without changing it. The empty directory `scratch` gets a copy of its logs.
///
/// # Errors
/// Fails if the directory is in use, is no data directory, or cannot be read by this process.
pub async fn check(directory: &Path, scratch: &Path) -> Result<CheckReport> {
    let path = directory.to_owned();
    let (store, damaged_segments) = blocking(move || {
        let store = StoppedStore::verify(&path)?;
        let damaged_segments = store.verify_segments();
        Ok((Arc::new(store), damaged_segments))
    })
    .await?;
    let mut damage: Vec<Error> = store.damage().cloned().collect();
    let files = directory.join("blobs");
    // The copy of a damaged store can be as large as the store.
    let has_unverified_blobs = !damage.is_empty() && files.exists();
    if damage.is_empty() {
        match check_blobs(&store, &files, scratch).await {
            Ok(damaged_blobs) => damage.extend(damaged_blobs),
            Err(error) if files.exists() => return Err(error.context("could not read the list of blobs")),
            // A server that has never started has no catalog.
            Err(_) => {}
        }
    }
    damage.extend(damaged_segments);
    Ok(CheckReport { damage, has_unverified_blobs })
}

async fn check_blobs(store: &Arc<StoppedStore>, files: &Path, scratch: &Path) -> Result<Vec<Error>> {
    let survivor = offline::open(store, &scratch.join("store"), ExternalSites::Ignored).await?;
    // The nodes of a cluster share the rows of the blobs, but not the files.
    if survivor.node.is_some() && !files.exists() {
        return Ok(vec![]);
    }
    let is_blobs = |catalog: &Catalog, table: &Table| catalog.table(BLOBS_TABLE).is_some_and(|own| own.id == table.id);
    let salvage = Salvage::open(&[survivor], is_blobs).await?;
    Ok(offline::find_damaged_blobs(&salvage, files).await?.into_values().collect())
}
