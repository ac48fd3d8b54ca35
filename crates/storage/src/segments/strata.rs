//! Samples a key range without reading most of it. The range is bisected into strata, and each gives at most one row.
//!
//! Keys need not be spread evenly. The size of a stratum is extrapolated from the distance between its first rows.
//! Large strata are split further, and small ones are less likely to give a row.

use crate::columns::Statistics;
use crate::kv::{KeySpan, Slice, StoredValue, View};
use crate::rows::TableCodec;
use crate::rows::large::whole_size;
use atoll_model::Result;
use std::collections::VecDeque;
use std::ops::Bound;
use xxhash_rust::xxh3::xxh3_64;

const SPLITS: usize = 2048;
/// The number of rows that are read at the start of a stratum.
const RUN_ROWS: usize = 8;
const MAX_READ_BYTES: usize = 32 << 20;

/// A range of keys that begins and ends with a row.
struct Stratum {
    /// The first rows. There is at least one.
    run: Vec<(Slice, StoredValue)>,
    last: Slice,
    rows: f64,
}

impl Stratum {
    fn is_read(&self) -> bool {
        self.run.last().is_some_and(|(key, _)| *key == self.last)
    }
}

struct Sampler<'a> {
    view: &'a View,
    total_rows: f64,
    read_bytes: usize,
}

/// Returns the statistics of some rows from all over a span that has about `rows` rows.
pub(super) fn sample(codec: &TableCodec, view: &View, span: &KeySpan, rows: u64) -> Result<Statistics> {
    let mut sampler = Sampler { view, total_rows: rows as f64, read_bytes: 0 };
    let run = sampler.first_rows(&span.lower, Bound::Excluded(&*span.upper))?;
    let last = sampler.last_key(&span.lower, &span.upper)?;
    let mut strata: VecDeque<Stratum> = last.and_then(|last| sampler.stratum(run, last)).into_iter().collect();
    let mut finished = Vec::new();
    let mut trusts_sizes = false;
    for split in 0..SPLITS {
        // The first splits divide the keys evenly. They show whether sizes can be extrapolated, which fails for text.
        if split == SPLITS / 2 {
            trusts_sizes = strata.iter().map(|stratum| stratum.rows).sum::<f64>() <= 2.0 * sampler.total_rows;
        }
        let largest = || (0..strata.len()).max_by(|a, b| strata[*a].rows.total_cmp(&strata[*b].rows));
        let next = trusts_sizes.then(largest).flatten().unwrap_or(0);
        let Some(stratum) = strata.remove(next) else { break };
        if stratum.is_read() || sampler.read_bytes > MAX_READ_BYTES {
            finished.push(stratum);
        } else {
            strata.extend(sampler.split(stratum)?.into_iter().flatten());
        }
    }
    finished.extend(strata);

    let mut statistics = Statistics::default();
    let average_rows = sampler.total_rows / finished.len() as f64;
    for stratum in &finished {
        let random = xxh3_64(&stratum.last);
        let (key, value) = &stratum.run[random as usize % stratum.run.len()];
        if (random as f64 / u64::MAX as f64) * average_rows <= stratum.rows {
            statistics.push_from(codec, view, key, value.payload())?;
        }
    }
    Ok(statistics)
}

impl Sampler<'_> {
    fn first_rows(&mut self, lower: &[u8], upper: Bound<&[u8]>) -> Result<Vec<(Slice, StoredValue)>> {
        let run = self.view.scan(Bound::Included(lower), upper, false).take(RUN_ROWS).collect::<Result<Vec<_>>>()?;
        self.read_bytes += run.iter().map(|(_, value)| whole_size(value.payload())).sum::<usize>();
        Ok(run)
    }

    fn last_key(&self, lower: &[u8], upper: &[u8]) -> Result<Option<Slice>> {
        let last = self.view.scan(Bound::Included(lower), Bound::Excluded(upper), true).next().transpose()?;
        Ok(last.map(|(key, _)| key))
    }

    fn stratum(&self, run: Vec<(Slice, StoredValue)>, last: Slice) -> Option<Stratum> {
        let (first, _) = run.first()?;
        let (end_of_run, _) = run.last()?;
        let whole = Gap::between(first, &last);
        let part = Gap::between(first, end_of_run);
        let scale = 256_f64.powf(part.shared as f64 - whole.shared as f64);
        let rows = 1.0 + (run.len() - 1) as f64 * (whole.width as f64 / part.width as f64) * scale;
        // The run can lie within one value of the key's first column. It then says nothing about the other values.
        let rows = if rows <= self.total_rows { rows } else { self.total_rows / (SPLITS / 2) as f64 };
        Some(Stratum { run, last, rows })
    }

    fn split(&mut self, mut stratum: Stratum) -> Result<[Option<Stratum>; 2]> {
        let first = stratum.run[0].0.clone();
        let gap = Gap::between(&first, &stratum.last);
        // Exact halves would begin at round numbers.
        let parts = 96 + u128::from(xxh3_64(&first) % 64);
        let offset = gap.width - gap.width / 256 * parts;
        let middle = [&first[..gap.shared], &gap.start.saturating_add(offset).to_be_bytes()[..]].concat();
        stratum.run.retain(|(key, _)| key[..] < middle[..]);
        let left_last = self.last_key(&first, &middle)?;
        let right_run = self.first_rows(&middle, Bound::Included(&*stratum.last))?;
        let left = left_last.and_then(|last| self.stratum(stratum.run, last));
        Ok([left, self.stratum(right_run, stratum.last)])
    }
}

/// The distance from one key to a greater one, in the 16 bytes after their common prefix.
struct Gap {
    shared: usize,
    start: u128,
    /// At least 1.
    width: u128,
}

impl Gap {
    fn between(low: &[u8], high: &[u8]) -> Gap {
        let shared = low.iter().zip(high).take_while(|(a, b)| a == b).count();
        let number = |key: &[u8]| u128::from_be_bytes(std::array::from_fn(|at| *key.get(shared + at).unwrap_or(&0)));
        let start = number(low);
        Gap { shared, start, width: number(high).saturating_sub(start).max(1) }
    }
}
