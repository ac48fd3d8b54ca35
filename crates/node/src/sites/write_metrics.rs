//! Counters of the rows written to each site, for `/metrics`.

use atoll_ports::site::RowChange;
use metrics::{Counter, counter};

/// The write counters of one site, registered once.
pub(crate) struct WriteMetrics {
    inserts: Counter,
    updates: Counter,
    deletes: Counter,
}

impl WriteMetrics {
    pub(crate) fn for_site(site: &str) -> Self {
        let counter_for =
            |operation| counter!("database_writes_total", "site" => site.to_owned(), "operation" => operation);
        WriteMetrics { inserts: counter_for("insert"), updates: counter_for("update"), deletes: counter_for("delete") }
    }

    pub(crate) fn count(&self, changes: &[RowChange]) {
        for change in changes {
            match change {
                RowChange::Insert(_) => self.inserts.increment(1),
                RowChange::Update { .. } => self.updates.increment(1),
                RowChange::Delete(_) => self.deletes.increment(1),
            }
        }
    }

    /// Counts an update that was pushed down to the site.
    pub(crate) fn count_update(&self) {
        self.updates.increment(1);
    }
}
