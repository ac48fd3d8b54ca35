//! Samples of replicas for the planner.
//!
//! Invariant: every engine hashes values in the embedded row format, so the sketches of all sites can be merged.

use atoll_model::{Error, Result, Row, SqlType, Value};
use atoll_ports::digest::whole_rows;
use atoll_ports::rows::value_at;
use atoll_ports::site::{Branch, BranchOptions, KeyRange, Replica, ScanRequest, Site};
use atoll_ports::statistics::{ReplicaSample, SampleEffort};
use atoll_storage::columns::Statistics;
use atoll_storage::rows::{TableCodec, encode_row};
use futures::TryStreamExt as _;
use std::ops::Bound;
use std::time::Duration;

/// The statement that waits for the sample may itself hold a lock on the table.
const LOCK_TIMEOUT: Duration = Duration::from_millis(100);
/// The limits on what is read from an external database, without ANALYZE and with it.
const QUICK_ROWS: usize = 20_000;
const THOROUGH_ROWS: usize = 300_000;
const BYTES_PER_ROW: usize = 1024;
/// The size below which the sample of a replica is not worth a pooled connection, except for ANALYZE.
const MIN_QUICK_ROWS: u64 = 10_000;
/// The number of parts of the key range that are read if the whole replica is too large.
const PARTS: usize = 256;

/// Converts the statistics of a replica that has about `rows` rows.
pub(super) fn from_statistics(statistics: &Statistics, codec: &TableCodec, rows: u64) -> Result<ReplicaSample> {
    let sketches = codec.table().columns.iter().map(|column| statistics.sketch(column.id).unwrap_or_default().to_vec());
    let sample = statistics.sample(codec)?;
    Ok(ReplicaSample { rows, examined_rows: statistics.rows(), sketches: sketches.collect(), sample })
}

/// Samples a replica at a site without column segments. The site must know the replica's size.
pub(super) async fn by_scan(site: &dyn Site, replica: &Replica, effort: SampleEffort) -> Result<ReplicaSample> {
    let rows = site.statistics(replica.fragment).rows;
    if effort == SampleEffort::Quick && rows < MIN_QUICK_ROWS {
        return Err(Error::unsupported("sampling a small table at this site is not supported outside ANALYZE"));
    }
    let max_rows = if effort == SampleEffort::Quick { QUICK_ROWS } else { THOROUGH_ROWS };
    let options = BranchOptions { read_only: true, lock_timeout: LOCK_TIMEOUT, ..BranchOptions::default() };
    let branch = site.begin(options).await?;
    let starts = if rows > max_rows as u64 { split_keys(&*branch, replica).await? } else { Vec::new() };
    let part_rows = max_rows / (starts.len() + 1);
    let slots: Vec<_> = replica.table.columns.iter().map(|column| (column.id.0, column.ty.clone())).collect();
    let mut statistics = Statistics::default();
    let mut payload = vec![];
    for range in ranges(&starts) {
        let request = ScanRequest { limit: Some(part_rows), ..whole_rows(replica, &range) };
        let mut batches = branch.scan(replica, request)?;
        let mut bytes = 0;
        while bytes < part_rows * BYTES_PER_ROW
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
    }
    from_statistics(&statistics, &TableCodec::new(replica.table.clone())?, rows.max(statistics.rows()))
}

/// Returns ascending values that divide the first key column evenly, or none if its type has no scale.
async fn split_keys(branch: &dyn Branch, replica: &Replica) -> Result<Vec<Value>> {
    let Some(position) = replica.table.key_positions().first().copied() else { return Ok(Vec::new()) };
    let ty = &replica.table.columns[position].ty;
    if *ty == SqlType::Uuid {
        let uuid = |part: usize| Value::Text(format!("{part:02x}000000-0000-0000-0000-000000000000"));
        return Ok((1..PARTS).map(uuid).collect());
    }
    let mut ends = Vec::new();
    for reverse in [false, true] {
        let request =
            ScanRequest { columns: vec![position], reverse, limit: Some(1), ..whole_rows(replica, &KeyRange::ALL) };
        let mut batches = branch.scan(replica, request)?;
        while let Some(batch) = batches.try_next().await? {
            if batch.num_rows() > 0 {
                ends.push(value_at(batch.column(0), 0, ty)?);
            }
        }
    }
    Ok(match ends.as_slice() {
        [Value::Int2(first), Value::Int2(last)] => between(*first, *last, Value::Int2),
        [Value::Int4(first), Value::Int4(last)] => between(*first, *last, Value::Int4),
        [Value::Int8(first), Value::Int8(last)] => between(*first, *last, Value::Int8),
        [Value::Date(first), Value::Date(last)] => between(*first, *last, Value::Date),
        [Value::Timestamp(first), Value::Timestamp(last)] => between(*first, *last, Value::Timestamp),
        [Value::TimestampTz(first), Value::TimestampTz(last)] => between(*first, *last, Value::TimestampTz),
        _ => Vec::new(),
    })
}

/// Returns distinct, evenly spaced values above `first`, up to `last`.
fn between<T: Into<i128> + TryFrom<i128>>(first: T, last: T, value: fn(T) -> Value) -> Vec<Value> {
    let first: i128 = first.into();
    let last: i128 = last.into();
    let count = last - first + 1;
    let parts = count.min(PARTS as i128);
    (1..parts).filter_map(|part| T::try_from(first + count * part / parts).ok()).map(value).collect()
}

/// Returns the ranges before, between and after some ascending keys.
fn ranges(starts: &[Value]) -> Vec<KeyRange> {
    let key = |nth: usize| starts.get(nth).map(|start| vec![start.clone()]);
    let range = |nth: usize| KeyRange {
        lower: nth.checked_sub(1).and_then(key).map_or(Bound::Unbounded, Bound::Included),
        upper: key(nth).map_or(Bound::Unbounded, Bound::Excluded),
    };
    (0..=starts.len()).map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_divided_evenly_and_without_overflow() {
        assert_eq!(between(1, 3, Value::Int4), [Value::Int4(2), Value::Int4(3)]);
        assert!(between(5, 5, Value::Int4).is_empty());
        let starts = between(i64::MIN, i64::MAX, Value::Int8);
        assert_eq!(starts[PARTS / 2 - 1], Value::Int8(0));
        assert_eq!(ranges(&starts).len(), PARTS);
    }
}
