//! The fragments and the sites that a plan reads, and the work that this has taken.
//!
//! Invariant: the lines and the JSON fields keep their released form, because scripts read them.

use atoll_model::{Catalog, SiteId, Table};
use atoll_ports::work::WorkCounts;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The result of reduction for one scan.
pub(crate) struct TableFragments {
    pub table: Arc<Table>,
    /// The table's name or alias in the statement.
    pub alias: String,
    /// The positions of the remaining fragments.
    pub kept: Vec<usize>,
    /// The number of fragments before reduction.
    pub total: usize,
    /// The predicates that were used for pruning.
    pub predicates: Vec<String>,
    /// The global index that selects among the remaining fragments at run time.
    pub global_index: Option<String>,
}

impl TableFragments {
    fn kept_names(&self) -> Vec<&str> {
        self.kept.iter().map(|position| self.table.fragments[*position].name.as_str()).collect()
    }

    fn line(&self) -> String {
        let table = self.table.name.as_str();
        let alias = self.alias.as_str();
        let kept = self.kept_names();
        let name = if alias == table { table.to_owned() } else { format!("{table} {alias}") };
        let list = if kept.is_empty() { "none".to_owned() } else { kept.join(", ") };
        let mut line = format!("Fragments of {name}: {} of {} ({list})", kept.len(), self.total);
        if kept.len() < self.total && !self.predicates.is_empty() {
            line.push_str(&format!(", others pruned by {}", self.predicates.join(" AND ")));
        }
        if let Some(index) = &self.global_index {
            line.push_str(&format!(", narrowed by global index {index}"));
        }
        line
    }
}

/// The reads that a plan performs at one site.
#[derive(Default)]
pub(crate) struct SiteReads {
    /// The statements sent to the site.
    pub statements: Vec<String>,
    pub fragments: Vec<String>,
    pub rows: usize,
    pub bytes: usize,
}

impl SiteReads {
    /// Adds a fragment, unless it is already listed.
    pub(crate) fn add_fragment(&mut self, name: &str) {
        if self.fragments.iter().all(|own| own != name) {
            self.fragments.push(name.to_owned());
        }
    }
}

/// Returns the names and values of the totals that ANALYZE shows.
pub(crate) fn work_fields(work: WorkCounts) -> Vec<(&'static str, u64)> {
    vec![("Rows Read", work.rows_read), ("Requests", work.requests), ("Round Trips", work.round_trips)]
}

/// All reads of a plan.
#[derive(Default)]
pub(crate) struct Reads {
    pub tables: Vec<TableFragments>,
    pub sites: BTreeMap<SiteId, SiteReads>,
    /// True if the members on the session's node serve the reads in place of their leaders.
    pub uses_local_replicas: bool,
}

impl Reads {
    /// Returns the `Fragments of`, `Site` and `Replicas` lines. `has_run` adds the shipped rows and bytes.
    pub(crate) fn lines(&self, catalog: &Catalog, has_run: bool) -> Vec<String> {
        let mut lines: Vec<String> = self.tables.iter().map(TableFragments::line).collect();
        for (site, reads) in &self.sites {
            let mut line = format!("Site {}: reads {}", catalog.sites().name_of(*site), reads.fragments.join(", "));
            if has_run {
                line.push_str(&format!(" (shipped {} rows, {} bytes)", reads.rows, reads.bytes));
            }
            lines.push(line);
        }
        lines.extend(self.uses_local_replicas.then(|| "Replicas: local".to_owned()));
        lines
    }

    /// Returns the value of the field `Fragments`.
    pub(crate) fn fragments_json(&self) -> serde_json::Value {
        let entry = |own: &TableFragments| {
            let mut entry = json!({
                "Table": own.table.name.as_str(), "Alias": own.alias, "Of": own.total, "Reduced By": own.predicates,
                "Kept": own.kept_names(),
            });
            if let Some(index) = &own.global_index {
                entry["Global Index"] = json!(index);
            }
            entry
        };
        self.tables.iter().map(entry).collect()
    }

    /// Returns the value of the field `Sites`.
    pub(crate) fn sites_json(&self, catalog: &Catalog, has_run: bool) -> serde_json::Value {
        let entries = self.sites.iter().map(|(site, reads)| {
            let name = catalog.sites().name_of(*site);
            let mut entry = json!({ "Site": name, "Fragments": reads.fragments, "Statements": reads.statements });
            if has_run {
                entry["Shipped Rows"] = reads.rows.into();
                entry["Shipped Bytes"] = reads.bytes.into();
            }
            entry
        });
        entries.collect()
    }
}
