//! Opens what is readable in the data directory of a stopped server, for salvage and for `atoll check`.
//!
//! Invariant: the directory is only read. Opening a store replays its journal, so it is copied first.

use atoll_adapters::objects::files::Files;
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_backup::{blobs, blocking};
use atoll_model::{BLOBS_TABLE, Blob, Error, ErrorKind, NodeId, ParticipantId, Result, Site, SiteEngine, SiteId};
use atoll_node::salvage::{Salvage, Survivor, has_catalog};
use atoll_peers::consensus::NewestValues;
use atoll_ports::objects::ObjectStore as _;
use atoll_ports::site::BranchOptions;
use atoll_storage::{Losses, StoppedStore, Store, StoreOptions};
use futures::TryStreamExt as _;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Whether a survivor may connect to the PostgreSQL and MySQL sites in its catalog.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExternalSites {
    Used,
    Ignored,
}

/// Opens a copy of a store. The copy is made at the unused path `scratch`, or beside it.
///
/// # Errors
/// `DataCorrupted` if too little is readable. `DiskFull` or `Io` if the copy cannot be written.
pub(crate) async fn open(original: &Arc<StoppedStore>, scratch: &Path, external: ExternalSites) -> Result<Survivor> {
    let with_all_commits = open_copy(original.clone(), scratch.to_owned(), true, external).await;
    if original.damage().next().is_none() || with_all_commits.as_ref().is_ok_and(has_catalog) {
        return with_all_commits;
    }
    // The changes of the catalog after a lost commit may make no sense without it.
    match open_copy(original.clone(), scratch.with_extension("prefix"), false, external).await {
        Ok(survivor) if with_all_commits.is_err() || has_catalog(&survivor) => Ok(survivor),
        _ => with_all_commits,
    }
}

async fn open_copy(
    original: Arc<StoppedStore>,
    copy: PathBuf,
    skips_batches: bool,
    external: ExternalSites,
) -> Result<Survivor> {
    let (store, Losses { fragments, has_lost_batches }) = blocking(move || {
        let losses = original.copy_readable(&copy, skips_batches)?;
        Ok((Arc::new(Store::open(copy, StoreOptions::default())?), losses))
    })
    .await?;
    let engine = crate::components::embedded_engine(&store, ParticipantId(0), 0)?;
    let node = atoll_peers::marks::owner_of(&store)?;
    let NewestValues { position, values } = match read_home_site(&store, &engine, node).await {
        Ok(values) => values,
        // Its rows may still be of use with the catalog of another survivor.
        Err(_) if !fragments.is_empty() => NewestValues { position: (0, 0), values: BTreeMap::new() },
        Err(error) => return Err(error),
    };
    let leaderless = engine.clone();
    let open_site = Box::new(move |site: &Site| {
        if external == ExternalSites::Ignored && site.engine != SiteEngine::Embedded {
            return Err(Error::new(ErrorKind::SiteUnavailable, "external sites are not read"));
        }
        atoll_adapters::site::open(&engine, site)
    });
    Ok(Survivor {
        node,
        position,
        values,
        open_site,
        leaderless,
        damaged_fragments: fragments,
        has_damaged_log: has_lost_batches,
    })
}

async fn read_home_site(
    store: &Arc<Store>,
    engine: &Arc<EmbeddedEngine>,
    node: Option<NodeId>,
) -> Result<NewestValues> {
    match (node, NewestValues::read(store)?) {
        (Some(_), Some(replicated)) => Ok(replicated),
        (None, None) => {
            let branch = engine.site(SiteId(1))?.begin(BranchOptions::default()).await?;
            let values = branch.meta().map(|meta| meta.list(b"")).transpose()?;
            Ok(NewestValues { position: (0, 0), values: values.into_iter().flatten().collect() })
        }
        _ => {
            let message = "the data directory belongs to a node that has not finished joining its cluster";
            Err(Error::new(ErrorKind::NotInPrerequisiteState, message))
        }
    }
}

/// Reads the blobs that are stored in the directory `files`. Returns the error of each damaged one, by ID.
///
/// # Errors
/// Fails if the rows of the blobs have become unreadable.
pub(crate) async fn find_damaged_blobs(salvage: &Salvage, files: &Path) -> Result<BTreeMap<String, Error>> {
    let mut damaged = BTreeMap::new();
    let Some(table) = salvage.moment.catalog.table(BLOBS_TABLE) else { return Ok(damaged) };
    let files = Files::new(files);
    for fragment in &table.fragments {
        let mut chunks = salvage.scan(table, fragment.id).await?;
        while let Some(rows) = chunks.try_next().await? {
            for row in rows {
                let blob = blobs::from_row(&row)?;
                if blob.site.is_none()
                    && let Err(error) = verify_blob(&files, &blob).await
                {
                    damaged.insert(blob.id, error);
                }
            }
        }
    }
    Ok(damaged)
}

async fn verify_blob(files: &Files, blob: &Blob) -> Result<()> {
    let path = files.path(&blob.object)?;
    let damaged = |problem: &str| {
        Error::new(ErrorKind::DataCorrupted, format!("file {} {problem}", path.display()))
            .hint(format!("Upload blob {} again, or put its file back from a backup.", blob.id))
    };
    let content = match files.read(&blob.object, 0..blob.bytes).await {
        Err(error) if error.kind() == ErrorKind::NoRow => return Err(damaged("is missing")),
        content => content?,
    };
    blobs::checked(content, blob, damaged("is damaged")).try_for_each(|_| async { Ok(()) }).await
}
