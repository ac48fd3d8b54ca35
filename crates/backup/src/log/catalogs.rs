//! The catalogs in the archive. Most are stored as skip deltas, as in Subversion: the nth after a whole catalog
//! follows the one whose number is n without its lowest bit. Reading it therefore takes at most log n deltas.
//!
//! Invariant: a delta follows an earlier catalog of the same period, so periods can be removed independently.

use super::{LogArchive, damaged, open_envelope};
use crate::{blocking, envelope};
use atoll_model::{CATALOG_FORMAT, Catalog, CatalogDelta, Error, ErrorKind, Result};
use atoll_ports::change_log::Stamp;
use atoll_ports::objects::ObjectEntry;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

/// The oldest catalog format whose readers know the archive's deltas.
const DELTA_FORMAT: u32 = 11;

/// A JSON object. A whole catalog is an array of its stamp and its content.
#[derive(Serialize, Deserialize)]
struct StoredDelta {
    stamp: Stamp,
    base: Stamp,
    delta: CatalogDelta,
}

enum Stored {
    Whole(Box<Catalog>),
    Delta(Box<StoredDelta>),
}

/// Writes consecutive catalogs.
#[derive(Default)]
pub(super) struct CatalogWriter {
    /// The last catalog and those that it follows, with their numbers. The whole one comes first.
    bases: Vec<(u64, Stamp, Catalog)>,
}

impl CatalogWriter {
    pub(super) async fn write(&mut self, archive: &LogArchive, stamp: Stamp, catalog: Catalog) -> Result<()> {
        // After a failure, the next catalog is written whole.
        let mut bases = std::mem::take(&mut self.bases);
        let last = bases.last().filter(|(_, last, base)| {
            *last < stamp
                && base.version() < catalog.version()
                && archive.directory("catalogs", *last) == archive.directory("catalogs", stamp)
        });
        let number = last.map_or(0, |(number, ..)| number + 1);
        bases.retain(|(own, ..)| number > 0 && *own <= (number & (number - 1)));
        let base = bases.last().cloned();
        let next = catalog.clone();
        let bytes = blocking(move || {
            let (format, json) = match base {
                Some((_, base, earlier)) => {
                    let delta = CatalogDelta::between(&earlier, &next);
                    (next.written_format().max(DELTA_FORMAT), serde_json::to_vec(&StoredDelta { stamp, base, delta }))
                }
                None => (next.written_format(), serde_json::to_vec(&(stamp, &next))),
            };
            envelope::seal(format, &json.map_err(|error| Error::internal(error.to_string()))?)
        });
        let bytes = Bytes::from(bytes.await?);
        archive.store.write(&archive.catalog_name(stamp), stream::iter([Ok(bytes)]).boxed()).await?;
        bases.push((number, stamp, catalog));
        self.bases = bases;
        Ok(())
    }
}

impl LogArchive {
    /// Reads the catalog that a [`LogEvent::Begin`](super::LogEvent::Begin) refers to.
    ///
    /// # Errors
    /// `DataCorrupted` if one of its objects is missing or damaged, or any error from the store.
    pub async fn catalog(&self, stamp: Stamp) -> Result<Catalog> {
        let mut next = stamp;
        let mut deltas = vec![];
        let whole = loop {
            match self.read_stored(next).await? {
                Stored::Whole(catalog) => break catalog,
                Stored::Delta(stored) => {
                    next = stored.base;
                    deltas.push(stored.delta);
                }
            }
        };
        let catalog = deltas.into_iter().try_rfold(*whole, |catalog, delta| delta.apply(catalog));
        catalog.ok_or_else(|| damaged(&self.catalog_name(stamp), "it does not match the catalog that it follows"))
    }

    /// Reads the catalog that applies at a stamp.
    pub(crate) async fn catalog_at(&self, stamp: Stamp) -> Result<Catalog> {
        let prefix = format!("{}catalogs/", self.prefix());
        let entries: Vec<ObjectEntry> = self.store.list(&prefix).try_collect().await?;
        let last = entries.iter().filter_map(stamp_of).filter(|own| *own <= stamp).max();
        self.catalog(last.ok_or_else(|| damaged(&prefix, format_args!("it has no catalog for {stamp}")))?).await
    }

    /// Writes the catalog that applies at a stamp again, with the others of its period. They then have the current key.
    pub(crate) async fn rewrite_catalogs(&self, stamp: Stamp) -> Result<()> {
        let entries: Vec<ObjectEntry> = self.store.list(&format!("{}catalogs/", self.prefix())).try_collect().await?;
        let last = entries.iter().filter_map(stamp_of).filter(|own| *own <= stamp).max();
        let Some(directory) = last.map(|last| self.directory("catalogs", last)) else { return Ok(()) };
        for entry in &entries {
            if !entry.name.starts_with(&directory) || stamp_of(entry).is_none() {
                continue;
            }
            let rewrite = async {
                let content = self.store.read(&entry.name, 0..entry.bytes).await?;
                self.store.write(&entry.name, content).await
            };
            match rewrite.await {
                // A damaged catalog or a lost key must not prevent backups. Verification reports both.
                Err(error) if matches!(error.kind(), ErrorKind::DataCorrupted | ErrorKind::ConfigurationFile) => {}
                rewritten => rewritten?,
            }
        }
        Ok(())
    }

    async fn read_stored(&self, stamp: Stamp) -> Result<Stored> {
        let name = self.catalog_name(stamp);
        let entry = self.find(&name).await?.ok_or_else(|| damaged(&name, "it is missing"))?;
        let chunks: Vec<Bytes> = self.store.read(&name, 0..entry.bytes).await?.try_collect().await?;
        blocking(move || {
            let json = open_envelope(&name, CATALOG_FORMAT, &chunks.concat())?;
            let stored = if json.starts_with(b"{") {
                let own: Box<StoredDelta> = serde_json::from_slice(&json).map_err(|e| damaged(&name, e))?;
                (own.stamp == stamp && own.base < stamp).then_some(Stored::Delta(own))
            } else {
                let (own, catalog): (Stamp, Box<Catalog>) =
                    serde_json::from_slice(&json).map_err(|e| damaged(&name, e))?;
                (own == stamp).then_some(Stored::Whole(catalog))
            };
            stored.ok_or_else(|| damaged(&name, "it has the content of another object"))
        })
        .await
    }
}

fn stamp_of(entry: &ObjectEntry) -> Option<Stamp> {
    Stamp::parse(entry.name.rsplit('/').next()?)
}
