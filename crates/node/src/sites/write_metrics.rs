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
        let inserts = changes.iter().filter(|change| matches!(change, RowChange::Insert(_))).count();
        let deletes = changes.iter().filter(|change| matches!(change, RowChange::Delete(_))).count();
        let updates = changes.len() - inserts - deletes;
        for (counter, count) in [(&self.inserts, inserts), (&self.updates, updates), (&self.deletes, deletes)] {
            if count > 0 {
                counter.increment(count as u64);
            }
        }
    }

    /// Counts an update that was pushed down to the site.
    pub(crate) fn count_update(&self) {
        self.updates.increment(1);
    }
}
