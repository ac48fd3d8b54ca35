//! Announces a transaction's uncommitted definitions to the change stream.
//!
//! A slot describes a change by names, partitions, types, replica identities and publications, and later DDL of the
//! same transaction can alter all of these.
//!
//! Invariant: a change that follows DDL is preceded by the catalog under which it was made.
//! Test: `messages_equal_those_of_postgresql`.

use crate::metadata::persist;
use crate::metadata::stream_entry::StreamEntry;
use crate::transaction::pending_catalog::CatalogOverlay;
use atoll_model::{Catalog, CatalogVersion, Result};
use std::sync::Arc;

/// A catalog with a transaction's changes.
#[derive(Clone)]
pub(super) struct UncommittedCatalog {
    base: Arc<Catalog>,
    changed: Arc<Catalog>,
}

impl UncommittedCatalog {
    pub(super) fn of(ddl: &CatalogOverlay) -> Self {
        UncommittedCatalog { base: ddl.base.catalog.clone(), changed: ddl.shared.catalog.clone() }
    }

    pub(super) fn has_changes(&self) -> bool {
        self.changed.version() != self.base_version()
    }

    pub(super) fn is_same_as(&self, other: &UncommittedCatalog) -> bool {
        Arc::ptr_eq(&self.changed, &other.changed)
    }

    fn base_version(&self) -> CatalogVersion {
        self.base.version()
    }

    /// Returns the entry that leads from the catalog that was announced `last` to this one.
    pub(super) fn entry_after(&self, last: Option<&UncommittedCatalog>) -> Result<Vec<u8>> {
        // Across two bases, the difference would include the changes of other transactions.
        let last = last.filter(|last| last.base_version() == self.base_version());
        let earlier = last.map_or(&self.base, |last| &last.changed);
        let delta = persist::encode_catalog_delta(&earlier.without_secrets(), &self.changed.without_secrets())?;
        StreamEntry::Catalog { follows_last: last.is_some(), delta: &delta }.encode()
    }
}
