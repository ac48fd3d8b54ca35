//! What the running DDL statements of a session have done, for their event triggers.
//!
//! Invariant: the stack is empty in a database without event triggers. Otherwise its top is the innermost statement.

use atoll_model::{Catalog, Footprint};
use atoll_query::access::FiredEvent;
use atoll_query::system::ddl_events::DdlChanges;
use std::sync::Arc;

/// A DDL statement that is running.
#[derive(Default)]
pub(crate) struct RunningDdl {
    /// The statement's command tag.
    pub(crate) tag: String,
    /// The catalog before its first change.
    pub(crate) initial: Option<Arc<Catalog>>,
    /// What it has changed. Other differences from `initial` come from other transactions.
    pub(crate) changes: DdlChanges,
    /// The event whose triggers are running.
    pub(crate) event: Option<Arc<FiredEvent>>,
}

impl RunningDdl {
    /// Records one change of the catalog. With `keeps_objects`, nothing counts as created or dropped.
    pub(crate) fn record(&mut self, before: &Arc<Catalog>, after: &Catalog, keeps_objects: bool) {
        self.initial.get_or_insert_with(|| before.clone());
        let changed = Footprint::between(before, after).changed;
        if keeps_objects {
            self.changes.add_altered(changed);
        } else {
            self.changes.add(before, after, changed);
        }
    }
}
