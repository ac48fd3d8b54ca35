//! Intersects indexes. Such a path must read them before it knows its key ranges.
//!
//! Invariant: a search takes bounded memory. At its limit, it returns wider ranges.

use super::reader::{Part, Reader};
use crate::row::buffers::change::compare_keys;
use crate::row::buffers::usage::Usage;
use crate::row_id;
use atoll_model::{ColumnMask, IndexId, Result, Row};
use atoll_ports::site::{KeyRange, ScanRequest};
use atoll_sql::eval::RowId;
use futures::TryStreamExt;
use std::collections::HashSet;

/// Maximum size of the primary keys that are read from one index of an intersection.
const MAX_KEY_BYTES: usize = 16 << 20;
const KEY_BATCH_ROWS: usize = 1024;

/// The indexes of an intersection, each with its ranges.
pub(super) type Search = Vec<(Option<IndexId>, Vec<KeyRange>)>;

/// Finds the rows of a fragment that have an entry in the ranges of every index.
pub(super) async fn intersect(
    reader: &Reader,
    fragment: usize,
    indexes: &[(Option<IndexId>, Vec<KeyRange>)],
) -> Result<Part> {
    let mut common: Option<Vec<Row>> = None;
    for (index, ranges) in indexes {
        let Some(mut keys) = primary_keys(reader, fragment, *index, ranges).await? else { continue };
        if let Some(earlier) = common {
            let ids = earlier.iter().map(|key| row_id::encode(fragment, key)).collect::<Result<HashSet<RowId>>>()?;
            // A key that cannot be encoded has failed in the first index, or is not in it.
            keys.retain(|key| row_id::encode(fragment, key).is_ok_and(|id| ids.contains(&id)));
        }
        common = Some(keys);
    }
    Ok(match (common, indexes.first()) {
        (Some(mut keys), _) => {
            keys.sort_by(|a, b| compare_keys(a, b));
            Part::of_ranges(fragment, None, keys.into_iter().map(KeyRange::prefix).collect())
        }
        (None, Some((index, ranges))) => Part::of_ranges(fragment, *index, ranges.iter().cloned().collect()),
        (None, None) => Part::new(fragment, None, KeyRange::ALL),
    })
}

/// Returns the primary keys of the entries in some ranges, or `None` if there are too many.
async fn primary_keys(
    reader: &Reader,
    fragment: usize,
    index: Option<IndexId>,
    ranges: &[KeyRange],
) -> Result<Option<Vec<Row>>> {
    let mut keys = Vec::new();
    let mut usage = Usage::up_to(MAX_KEY_BYTES);
    for range in ranges {
        let columns = reader.stored.key.clone();
        let request = ScanRequest {
            columns,
            index,
            range: range.clone(),
            reverse: false,
            limit: None,
            batch_size: KEY_BATCH_ROWS,
        };
        if !read(reader, fragment, request, &mut keys, &mut usage).await? {
            return Ok(None);
        }
    }
    Ok(Some(keys))
}

/// Appends the rows of a request. Returns false if they exceed the limit of `usage`.
async fn read(
    reader: &Reader,
    fragment: usize,
    request: ScanRequest,
    rows: &mut Vec<Row>,
    usage: &mut Usage,
) -> Result<bool> {
    let index = request.index;
    let positions = request.columns.clone();
    let mut chunks = reader.scan(&reader.stored.fragment(fragment), request, ColumnMask::ALL)?;
    while let Some(chunk) = chunks.try_next().await? {
        let start = rows.len();
        rows.extend(reader.rows_of(index, chunk, &positions)?);
        if rows[start..].iter().any(|row| usage.add(row).is_err()) {
            return Ok(false);
        }
        tokio::task::coop::consume_budget().await;
    }
    Ok(true)
}
