//! The gauges of the store, the transactions and the tables, for standalone servers and cluster nodes alike.
//!
//! Invariant: the gauges of the store do not depend on the cluster, because a node whose disk is full may have left the
//! cluster.

use crate::resources;
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_front::TableMetrics;
use atoll_model::Table;
use atoll_ports::cluster::Cluster;
use atoll_ports::group::GroupInfo;
use atoll_ports::replica_health::ReplicaHealth;
use atoll_ports::supervisor;
use atoll_ports::ticks;
use atoll_storage::Store;
use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of tables that get their own metric series.
const MAX_TABLES: usize = 200;

/// A function that counts the open transactions of this process.
pub type TransactionCounter = Box<dyn Fn() -> usize + Send + Sync>;

/// Updates the gauges of the store and of the transactions until the store is dropped.
pub fn watch_store(store: Weak<Store>, directory: PathBuf, open_transactions: TransactionCounter) {
    let open_transactions = Arc::new(open_transactions);
    supervisor::spawn("store metrics", move |_| {
        update_store(store.clone(), directory.clone(), open_transactions.clone())
    });
}

async fn update_store(store: Weak<Store>, directory: PathBuf, open_transactions: Arc<TransactionCounter>) {
    describe_gauge!("atoll_storage_disk_bytes", Unit::Bytes, "Disk space used by the embedded sites");
    describe_gauge!("atoll_storage_undo_bytes", "Size of the old row versions that are kept for snapshots");
    describe_counter!("atoll_storage_flushes_total", "Flushes of the journal, node log and disk probe, by file");
    describe_counter!("atoll_storage_skipped_entries_total", "Deleted keys and other versions that scans have passed");
    describe_counter!(
        "atoll_storage_cleanups_total",
        "Compactions that were started by slow scans, or by deleted rows or large values"
    );
    describe_counter!("atoll_copied_bytes_total", "Bytes of rebuilds and moves, as they count toward copy_rate_limit");
    describe_gauge!("atoll_storage_locked_keys", "Number of keys locked by transactions");
    describe_gauge!("atoll_storage_refuses_writes", "1 if the store is rejecting writes");
    describe_gauge!("atoll_transactions_open", "Number of open transactions");
    while let Some(store) = store.upgrade() {
        let open = open_transactions();
        gauge!("atoll_transactions_open").set(open as f64);
        // Sampling reads directories, which blocks.
        let directory = directory.clone();
        let _ = tokio::task::spawn_blocking(move || sample(&store, &directory)).await;
        ticks::pause(SAMPLE_INTERVAL).await;
    }
}

/// Updates the metrics of column segments until the engine is dropped.
pub fn watch_segments(engine: Weak<EmbeddedEngine>) {
    supervisor::spawn("segment metrics", move |_| update_segments(engine.clone()));
}

async fn update_segments(engine: Weak<EmbeddedEngine>) {
    describe_gauge!("atoll_segments", "Number of column segments");
    describe_gauge!("atoll_segment_bytes", Unit::Bytes, "Disk space used by column segments");
    describe_counter!("atoll_segment_builds_total", "Segment builds, by outcome");
    describe_counter!("atoll_segments_damaged_total", "Segments that were discarded because they were damaged");
    describe_counter!("atoll_scanned_rows_total", "Rows scanned by the batch executor, by source");
    while let Some((segments, counts)) = engine.upgrade().map(|e| (e.segments().list(), e.segments().counters())) {
        gauge!("atoll_segments").set(segments.len() as f64);
        gauge!("atoll_segment_bytes").set(segments.into_iter().map(|segment| segment.bytes).sum::<u64>() as f64);
        counter!("atoll_segment_builds_total", "outcome" => "built").absolute(counts.built);
        counter!("atoll_segment_builds_total", "outcome" => "failed").absolute(counts.build_failures);
        counter!("atoll_segments_damaged_total").absolute(counts.damaged);
        counter!("atoll_scanned_rows_total", "source" => "segments").absolute(counts.rows_from_segments);
        counter!("atoll_scanned_rows_total", "source" => "rows").absolute(counts.rows_from_store);
        ticks::pause(SAMPLE_INTERVAL).await;
    }
}

fn sample(store: &Store, directory: &Path) {
    if let Ok(disk) = nix::sys::statvfs::statvfs(directory) {
        // The widths of these numbers depend on the platform.
        let bytes = |blocks: u128| (blocks * u128::from(disk.fragment_size())).try_into().ok();
        let mut sample = resources::lock();
        sample.disk_free_bytes = bytes(disk.blocks_available().into());
        sample.disk_total_bytes = bytes(disk.blocks().into());
    }
    if let Ok(bytes) = store.disk_bytes() {
        gauge!("atoll_storage_disk_bytes").set(bytes as f64);
        resources::lock().data_bytes = Some(bytes);
    }
    gauge!("atoll_storage_locked_keys").set(store.locked_keys() as f64);
    let refuses_writes = store.write_error().is_some() || store.is_disk_full();
    gauge!("atoll_storage_refuses_writes").set(f64::from(u8::from(refuses_writes)));
    resources::lock().refuses_writes = refuses_writes;
}

/// Returns the estimated table sizes. Uses the last known estimates, and does not wait for other nodes or external
/// databases.
pub fn tables(cluster: &dyn Cluster, groups: &[GroupInfo]) -> Vec<TableMetrics> {
    let catalog = cluster.catalog();
    let health = ReplicaHealth::new(cluster, &catalog, groups);
    let under_replicated_count = |table: &Table| table.fragments.iter().filter_map(|f| health.shortfall(f)).count();
    let lost_count = |table: &Table| table.fragments.iter().filter(|fragment| fragment.lost).count();
    let mut tables: Vec<_> = catalog.tables().values().collect();
    // List tables with missing replicas first, so that `MAX_TABLES` cannot hide them from the alerts.
    tables.sort_by_cached_key(|table| (lost_count(table) == 0, under_replicated_count(table) == 0));
    let tables = tables.into_iter().take(MAX_TABLES).map(|table| {
        let sizes = table.fragments.iter().map(|fragment| cluster.sites().statistics(table, fragment.id));
        let (rows, bytes) = sizes.fold((0, 0), |(rows, bytes), size| (rows + size.rows, bytes + size.bytes));
        TableMetrics {
            name: catalog.display_name(&table.name),
            schema: table.name.schema(),
            rows,
            bytes,
            fragments: table.fragments.len(),
            lost_fragments: lost_count(table),
            under_replicated_fragments: under_replicated_count(table),
        }
    });
    tables.collect()
}
