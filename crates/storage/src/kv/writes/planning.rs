//! Decides which writes of a transaction bypass the journal, as an [`Ingestion`].
//!
//! Invariant: all layers are ingested, so a map is sealed only if it could be ingested too.
//! Test: `changes_stay_in_memory_until_they_may_be_ingested`.

use super::{WriteLimits, WriteSet};
use crate::kv::ingestion::{Ingestion, IngestionHandle};
use crate::kv::keys::ANCHOR_KEY;
use crate::kv::site_writes::SiteWriteSet;
use crate::kv::stamped::is_stamped;
use atoll_model::probes;
use std::sync::Arc;

/// The size from which a map is ingested, however few keys it has.
const MIN_INGESTED_BYTES: usize = 16 << 20;

impl WriteSet {
    pub(crate) fn ingestion(&self) -> Option<&Arc<Ingestion>> {
        self.ingestion.as_ref().map(IngestionHandle::get)
    }

    /// Returns true if some writes should bypass the journal, and have no ingestion yet.
    pub(crate) fn needs_ingestion(&self, limits: &WriteLimits) -> bool {
        self.ingestion.is_none()
            && self.parts.iter().any(|part| !part.layers.is_empty() || self.ingests_map(limits, part))
    }

    fn ingests_map(&self, limits: &WriteLimits, part: &SiteWriteSet) -> bool {
        let min_bytes = probes::threshold("store: bytes of a map that is ingested", 48 << 10, MIN_INGESTED_BYTES);
        let is_large = |min_keys: usize| part.map.len() >= min_keys || part.map.bytes() >= min_bytes;
        if part.is_fresh() {
            return is_large(limits.bulk_keys) || !part.layers.is_empty();
        }
        (is_large(limits.bulk_keys.max(self.min_bulk_keys)) || part.layers.contents().has_changes)
            && self.may_ingest_changes(limits, part)
    }

    /// Returns true if a site's map may bypass the journal although it changes committed keys.
    pub(super) fn may_ingest_changes(&self, limits: &WriteLimits, part: &SiteWriteSet) -> bool {
        (self.is_recovered || limits.allows_ingested_changes())
            && !self.journals_changes
            // These writes need the stamp of the commit. Placeholders sort after all other keys.
            && self.versioning.imported.is_empty()
            && !part.map.last_key().is_some_and(is_stamped)
            && (!part.map_contents.has_deletes || self.may_write_anchor(part))
    }

    /// Returns true if a site is known to consist of fragments, so that no scan meets [`ANCHOR_KEY`].
    fn may_write_anchor(&self, part: &SiteWriteSet) -> bool {
        self.deltas.keys().any(|(index, _)| *index == part.space.index) && part.map.first_key() != Some(ANCHOR_KEY)
    }

    /// Returns the ingestion of the writes that should bypass the journal, if there are any. Plans one unless a usable
    /// one exists.
    pub(crate) fn plan_ingestion(&mut self, limits: &WriteLimits) -> Option<Arc<Ingestion>> {
        if self.ingestion().is_some_and(|ingestion| ingestion.needs_journal()) {
            probes::rare("store: the changes of an ingestion go through the journal after all");
            self.discard_ingestion();
            self.journals_changes = true;
        }
        if self.needs_ingestion(limits) {
            // The build reads the layers as they are.
            self.spiller.stop();
            let mut ingested = Vec::new();
            for index in 0..self.parts.len() {
                let ingests_map = self.ingests_map(limits, &self.parts[index]);
                let part = &mut self.parts[index];
                if ingests_map {
                    ingested.push(part.clone());
                    part.after_ingestion = Some(Arc::default());
                } else if !part.layers.is_empty() {
                    let mut without_map = part.clone();
                    without_map.take_map();
                    ingested.push(without_map);
                }
            }
            let min_free_bytes = limits.min_free_bytes(self.is_essential);
            self.ingestion = Some(IngestionHandle::new(ingested, self.load_priority.clone(), min_free_bytes));
            self.bytes_after_ingestion = 0;
        }
        self.ingestion().cloned()
    }

    pub(crate) fn discard_ingestion(&mut self) {
        self.ingestion = None;
        self.parts.iter_mut().for_each(|part| part.after_ingestion = None);
    }
}
