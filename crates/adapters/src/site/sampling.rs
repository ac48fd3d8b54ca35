//! Samples of replicas for the planner.
//!
//! Invariant: every engine hashes values in the embedded row format, so the sketches of all sites can be merged.

use atoll_model::{Error, Result, Row};
use atoll_ports::digest::whole_rows;
use atoll_ports::rows::value_at;
use atoll_ports::site::{BranchOptions, KeyRange, Replica, ScanRequest, Site};
use atoll_ports::statistics::{ReplicaSample, SampleEffort};
use atoll_storage::columns::Statistics;
use atoll_storage::rows::{TableCodec, encode_row};
use futures::TryStreamExt as _;
use std::time::Duration;

/// The statement that waits for the sample may itself hold a lock on the table.
const LOCK_TIMEOUT: Duration = Duration::from_millis(100);
/// The limits on what a scan reads.
const MAX_ROWS: usize = 300_000;
const MAX_BYTES: usize = 256 << 20;

/// Converts the statistics of a replica that has about `rows` rows.
pub(super) fn from_statistics(statistics: &Statistics, codec: &TableCodec, rows: u64) -> Result<ReplicaSample> {
    let sketches = codec.table().columns.iter().map(|column| statistics.sketch(column.id).unwrap_or_default().to_vec());
    let sample = statistics.sample(codec)?;
    Ok(ReplicaSample { rows, examined_rows: statistics.rows(), sketches: sketches.collect(), sample })
}

/// Samples the first rows of a replica, for sites without column segments. `rows` is set only to the number of rows
/// read; see [`with_size`].
pub(super) async fn by_scan(site: &dyn Site, replica: &Replica, effort: SampleEffort) -> Result<ReplicaSample> {
    if effort == SampleEffort::Quick {
        // Planning must not take a pooled connection, or read fragments that the query prunes.
        return Err(Error::unsupported("sampling this site is not supported outside ANALYZE"));
    }
    let options = BranchOptions { read_only: true, lock_timeout: LOCK_TIMEOUT, ..BranchOptions::default() };
    let branch = site.begin(options).await?;
    let mut batches =
        branch.scan(replica, ScanRequest { limit: Some(MAX_ROWS), ..whole_rows(replica, &KeyRange::ALL) })?;
    let slots: Vec<_> = replica.table.columns.iter().map(|column| (column.id.0, column.ty.clone())).collect();
    let mut statistics = Statistics::default();
    let mut payload = vec![];
    let mut bytes = 0;
    while bytes < MAX_BYTES
        && let Some(batch) = batches.try_next().await?
    {
        for index in 0..batch.num_rows() {
            let cells = slots.iter().zip(batch.columns()).map(|((_, ty), array)| value_at(array, index, ty));
            payload.clear();
            encode_row(&slots, &cells.collect::<Result<Row>>()?, &mut payload)?;
            statistics.push(&statistics.rows().to_be_bytes(), &payload)?;
            bytes += payload.len();
        }
    }
    from_statistics(&statistics, &TableCodec::new(replica.table.clone())?, statistics.rows())
}

/// Raises a sample's row count to the size that the site reports.
pub(super) fn with_size(sample: ReplicaSample, site: &dyn Site, replica: &Replica) -> ReplicaSample {
    ReplicaSample { rows: sample.rows.max(site.statistics(replica.fragment).rows), ..sample }
}
