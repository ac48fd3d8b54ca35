//! Inverted indexes: the stored form of terms, and the choice of the terms whose entries a scan reads.
//!
//! Invariant: every row that has the required terms has an entry in one of the chosen ranges. It can have several.

use super::row_source::RowSource;
use atoll_model::{IndexId, Result, Value, packed};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::site::{KeyRange, RowChunk, ScanRequest};
use atoll_ports::work::join_all;
use atoll_sql::functions::index_terms;
use atoll_sql::functions::terms::Terms;
use atoll_sql::types::Datum;
use futures::TryStreamExt;
use std::collections::BTreeSet;
use std::ops::Bound;

/// The length to which terms are cut.
const MAX_TERM_BYTES: usize = 64;
/// Maximum number of ranges in a cover.
const MAX_RANGES: usize = 512;
/// Maximum number of covers whose entries are counted.
const MAX_COVERS: usize = 16;
/// The number of entries in one fragment at which counting stops.
const MAX_COUNTED_ENTRIES: usize = 512;
/// The nesting depth of a condition below which its terms are not used.
const MAX_DEPTH: usize = 32;

/// Returns the packed terms of an index's keys, which come with their positions.
pub(super) fn pack<'k>(keys: impl Iterator<Item = (usize, &'k Datum)>) -> Value {
    let terms = keys.flat_map(|(nth, key)| index_terms::of_value(key).into_iter().map(move |term| stored(nth, &term)));
    let terms: BTreeSet<Vec<u8>> = terms.collect();
    if terms.is_empty() { Value::Null } else { packed::pack(terms) }
}

fn stored(key: usize, term: &str) -> Vec<u8> {
    std::iter::once(key as u8).chain(term.bytes().take(MAX_TERM_BYTES)).collect()
}

/// Ranges of an inverted index that lead to all rows of a scan.
pub(super) struct Cover {
    pub(super) index: IndexId,
    pub(super) ranges: Vec<KeyRange>,
}

impl Cover {
    /// Returns alternative covers of the rows that have `terms` in the key at the position `key`.
    pub(super) fn all(index: IndexId, key: usize, terms: &Terms) -> Vec<Cover> {
        alternatives(key, terms, MAX_DEPTH).into_iter().map(|ranges| Cover { index, ranges }).collect()
    }

    /// Chooses the cover with the fewest entries in a fragment, unless the scan is cheaper without it. `other_rows` is
    /// the number of rows that it then reads in that fragment, or `None` if it has an equality on another index.
    pub(super) async fn choose(
        mut covers: Vec<Cover>,
        source: &RowSource,
        fragment: &FragmentRef,
        other_rows: Option<usize>,
    ) -> Result<Option<Cover>> {
        if other_rows.is_some() && matches!(covers.as_slice(), [only] if only.is_one_term()) {
            return Ok(covers.pop());
        }
        covers.truncate(MAX_COVERS);
        let counts: Vec<_> = covers.iter().map(|cover| cover.count(source, fragment, MAX_COUNTED_ENTRIES)).collect();
        let counts = join_all(counts).await.into_iter().collect::<Result<Vec<_>>>()?;
        let Some((best, count)) = covers.into_iter().zip(counts).min_by_key(|(_, count)| *count) else {
            return Ok(None);
        };
        let is_cheaper = match other_rows {
            _ if count < MAX_COUNTED_ENTRIES => true,
            Some(rows) => best.is_one_term() || best.count(source, fragment, rows / 2).await? < rows / 2,
            None => false,
        };
        Ok(is_cheaper.then_some(best))
    }

    /// Returns true if the cover has at most one entry for each row.
    pub(super) fn is_one_term(&self) -> bool {
        matches!(self.ranges.as_slice(), [only] if only.lower == only.upper)
    }

    async fn count(&self, source: &RowSource, fragment: &FragmentRef, limit: usize) -> Result<usize> {
        let mut count = 0;
        let mut ranges = self.ranges.iter();
        while count < limit
            && let Some(range) = ranges.next()
        {
            let request = ScanRequest {
                columns: Vec::new(),
                index: Some(self.index),
                range: range.clone(),
                reverse: false,
                limit: Some(limit - count),
                batch_size: MAX_COUNTED_ENTRIES,
            };
            let mut chunks = source.scan_rows(fragment, request)?;
            while let Some(chunk) = chunks.try_next().await? {
                count += match chunk {
                    RowChunk::Decoded { rows, .. } => rows.len(),
                    RowChunk::Batch(batch) => batch.num_rows(),
                };
            }
        }
        Ok(count)
    }
}

fn alternatives(key: usize, terms: &Terms, depth: usize) -> Vec<Vec<KeyRange>> {
    let below = |operand: &Terms| alternatives(key, operand, depth - 1);
    match terms {
        Terms::Term(term) => vec![vec![KeyRange::prefix(vec![Value::Bytea(stored(key, term))])]],
        Terms::Prefix(prefix) => {
            // UTF-8 has no byte 0xff.
            let bound =
                |suffix: &[u8]| Bound::Included(vec![Value::Bytea([&stored(key, prefix)[..], suffix].concat())]);
            vec![vec![KeyRange { lower: bound(&[]), upper: bound(&[0xff]) }]]
        }
        Terms::All(operands) if depth > 0 => operands.iter().flat_map(below).take(MAX_COVERS).collect(),
        Terms::Any(operands) if depth > 0 && operands.len() <= MAX_RANGES => {
            let parts: Option<Vec<_>> = operands.iter().map(|operand| below(operand).pop()).collect();
            parts.map(|parts| parts.concat()).filter(|ranges| ranges.len() <= MAX_RANGES).into_iter().collect()
        }
        _ => Vec::new(),
    }
}
