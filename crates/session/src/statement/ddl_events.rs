//! What the running DDL statements of a session have done, for their event triggers.
//!
//! Invariant: the stack is empty in a database without event triggers. Otherwise its top is the innermost statement.

use atoll_model::{Catalog, Footprint, RelationId};
use atoll_query::access::FiredEvent;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A DDL statement that is running.
#[derive(Default)]
pub(crate) struct RunningDdl {
    /// The statement's command tag.
    pub(crate) tag: String,
    /// The catalog before its first change.
    pub(crate) initial: Option<Arc<Catalog>>,
    /// The objects that it has changed. Other differences from `initial` come from other transactions.
    pub(crate) changed: BTreeSet<RelationId>,
    /// The event whose triggers are running.
    pub(crate) event: Option<Arc<FiredEvent>>,
}

impl RunningDdl {
    /// Records one change of the catalog.
    pub(crate) fn record(&mut self, before: &Arc<Catalog>, after: &Catalog) {
        self.initial.get_or_insert_with(|| before.clone());
        self.changed.extend(Footprint::between(before, after).changed);
    }
}
