//! The common values and the histogram of a column or an expression.
//!
//! Invariant: no value and no range is estimated as absent, because a sample misses rare values and recent rows.

use super::scale::{self, Scale};
use crate::types::Datum;
use atoll_model::estimate_distinct;
use std::cmp::{Ordering, Reverse};
use std::mem::discriminant;
use std::ops::Bound;

const MAX_COMMON_VALUES: usize = 128;
const MAX_BUCKETS: usize = 256;
/// The number of sampled strings from one landmark to the next.
const LANDMARK_STEP: usize = 4;
/// Larger values are counted, but not kept.
const MAX_VALUE_BYTES: usize = 1024;
/// The number of occurrences in a sample from which the frequency of a value is reliable.
const RELIABLE_COUNT: f64 = 10.0;
/// The assumed number of occurrences of a value that a sample lacks, if it has all others many times.
const UNSEEN_COUNT: f64 = 0.1;
/// The correlation with the primary key from which new rows are assumed to have greater values.
const ASCENDING: f64 = 0.8;

/// The values of a column or an expression. All shares are of the table's rows.
#[derive(Debug)]
pub struct Distribution {
    /// The share of NULL.
    pub null_share: f64,
    /// The number of distinct values other than NULL.
    pub distinct: f64,
    /// The values that are more frequent than the others, in order, each with its share.
    pub common: Vec<(Datum, f64)>,
    /// The bounds of buckets that have equal shares of the other values.
    pub bounds: Vec<Datum>,
    /// The correlation between the order of the values and that of the primary key, from -1 to 1.
    pub correlation: f64,
    /// Every few of the other values, if they are strings. Interpolation misses the clusters that prefixes form.
    landmarks: Vec<Datum>,
    /// The share of the values that are not common.
    other_share: f64,
    /// The share of one sampled row.
    resolution: f64,
    /// The least and the greatest value.
    ends: Option<(Datum, Datum)>,
    scale: Scale,
}

/// Distributions are compared by identity.
impl PartialEq for Distribution {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Distribution {
    /// Summarizes a sample of `table_rows` rows. `distinct` is the number of values if it has been counted, and
    /// `key_ranks` has the place of each sampled row in the order of the primary key.
    pub(super) fn new(values: &[Datum], table_rows: f64, distinct: Option<f64>, key_ranks: &[usize]) -> Distribution {
        let resolution = 1.0 / values.len().max(1) as f64;
        let present = values.iter().filter(|value| !value.is_null()).count();
        let is_kept = |value: &Datum| !value.is_null() && value.memory_size() <= MAX_VALUE_BYTES;
        let kept = values.iter().enumerate().filter(|(_, value)| is_kept(value));
        let mut keys: Vec<(Vec<u8>, usize)> = kept.filter_map(|(row, value)| Some((scale::key(value)?, row))).collect();
        keys.sort_unstable();
        let sorted: Vec<usize> = keys.iter().map(|(_, row)| *row).collect();
        let runs: Vec<_> = keys.chunk_by(|a, b| a.0 == b.0).collect();

        let mut counts: Vec<usize> = runs.iter().map(|run| run.len()).collect();
        counts.resize(runs.len() + present - keys.len(), 1);
        let is_complete = values.len() as f64 >= table_rows;
        let distinct = match distinct {
            Some(distinct) if !is_complete => distinct.max(counts.len() as f64),
            _ => estimate_distinct(&counts, table_rows * (present as f64 / values.len().max(1) as f64)),
        };

        let is_common = choose_common(&counts, distinct, is_complete);
        let mut common = Vec::new();
        let mut others = Vec::new();
        let mut other_count = present;
        for (run, is_common) in runs.iter().zip(is_common) {
            if is_common {
                common.push((values[run[0].1].clone(), run.len() as f64 * resolution));
                other_count -= run.len();
            } else {
                others.extend(run.iter().map(|(_, row)| &values[*row]));
            }
        }
        let buckets = others.len().saturating_sub(1).clamp(1, MAX_BUCKETS);
        let bound = |nth: usize| others.get(nth * others.len().saturating_sub(1) / buckets).copied().cloned();
        let bounds: Vec<Datum> = (0..=buckets).filter_map(bound).collect();
        let strings = others.iter().copied().filter(|value| matches!(value, Datum::Text(_)));
        let landmarks = strings.step_by(LANDMARK_STEP).cloned().collect();
        let end = |row: Option<&usize>| row.map(|row| values[*row].clone());
        Distribution {
            null_share: (values.len() - present) as f64 * resolution,
            distinct,
            correlation: correlation(&sorted, key_ranks),
            other_share: other_count as f64 * resolution,
            resolution,
            ends: end(sorted.first()).zip(end(sorted.last())),
            scale: Scale::new(&bounds),
            common,
            bounds,
            landmarks,
        }
    }

    pub(super) fn memory_size(&self) -> usize {
        let values = self.common.iter().map(|(value, _)| value).chain(&self.bounds).chain(&self.landmarks);
        size_of::<Self>() + values.map(Datum::memory_size).sum::<usize>()
    }

    /// Returns the share of the rows that have a value.
    pub fn equal(&self, value: &Datum) -> f64 {
        let found = self.common.binary_search_by(|(own, _)| order(own, value));
        found.map_or_else(|_| self.rare(), |at| self.common[at].1)
    }

    /// Returns the share of a value that is not common.
    fn rare(&self) -> f64 {
        let values = (self.distinct - self.common.len() as f64).max(1.0);
        self.other_share.max(UNSEEN_COUNT * self.resolution) / values
    }

    /// Returns the share of the rows within a range. `new_share` of the rows have been added since the sample.
    pub fn range(&self, lower: Bound<&Datum>, upper: Bound<&Datum>, new_share: f64) -> f64 {
        let start = match lower {
            Bound::Included(value) => self.below(value, false),
            Bound::Excluded(value) => self.below(value, true),
            Bound::Unbounded => 0.0,
        };
        let end = match upper {
            Bound::Included(value) => self.below(value, true),
            Bound::Excluded(value) => self.below(value, false),
            Bound::Unbounded => 1.0 - self.null_share,
        };
        let sampled = (end - start).max(self.between_landmarks(lower, upper));
        let Some((least, greatest)) = &self.ends else { return sampled.max(self.rare()) };

        // The values beyond the ends are assumed to be as dense as those between them.
        let position = |bound: Bound<&Datum>| match bound {
            Bound::Included(value) | Bound::Excluded(value) => self.scale.position(least, greatest, value),
            Bound::Unbounded => None,
        };
        let from = position(lower).unwrap_or(f64::NEG_INFINITY);
        let to = position(upper).unwrap_or(f64::INFINITY);
        let is_outside = from >= 1.0 || to <= 0.0;
        let missed = if is_outside { (to - from).clamp(0.0, self.resolution) } else { 0.0 };
        let share = if self.is_ascending() && 0.0 < new_share && new_share < 1.0 {
            let extent = new_share / (1.0 - new_share);
            let new_below = |position: f64| ((position - 1.0) / extent).clamp(0.0, 1.0);
            sampled * (1.0 - new_share) + (new_below(to) - new_below(from)) * new_share * (1.0 - self.null_share)
        } else {
            sampled
        };
        share.max(missed).max(self.rare()).min(1.0)
    }

    /// Returns a share of the sampled rows that is certainly within a range.
    fn between_landmarks(&self, lower: Bound<&Datum>, upper: Bound<&Datum>) -> f64 {
        let (Bound::Included(lower) | Bound::Excluded(lower)) = lower else { return 0.0 };
        let (Bound::Included(upper) | Bound::Excluded(upper)) = upper else { return 0.0 };
        let first = self.landmarks.partition_point(|own| order(own, lower).is_le());
        let end = self.landmarks.partition_point(|own| order(own, upper).is_lt());
        (end.saturating_sub(first + 1) * LANDMARK_STEP) as f64 * self.resolution
    }

    fn is_ascending(&self) -> bool {
        match &self.ends {
            Some((Datum::Timestamp(_) | Datum::TimestampTz(_) | Datum::Date(_), _)) => true,
            Some((least, _)) => self.correlation > ASCENDING && scale::number(least).is_some(),
            None => false,
        }
    }

    /// Returns the share of the sampled rows that are less than a value.
    fn below(&self, value: &Datum, or_equal: bool) -> f64 {
        let is_below = |own: &Datum| if or_equal { order(own, value).is_le() } else { order(own, value).is_lt() };
        let common = &self.common[..self.common.partition_point(|(own, _)| is_below(own))];
        let others = match self.bounds.partition_point(is_below) {
            0 => 0.0,
            next if next == self.bounds.len() => 1.0,
            next => {
                let within = self.scale.position(&self.bounds[next - 1], &self.bounds[next], value).unwrap_or(0.5);
                ((next - 1) as f64 + within.clamp(0.0, 1.0)) / (self.bounds.len() - 1) as f64
            }
        };
        common.iter().map(|(_, share)| share).sum::<f64>() + others * self.other_share
    }
}

/// Compares values that may have different types. Times of different types are compared as if they were in UTC.
///
/// The estimator ignores casts that keep a value's bytes, and the prefix of a pattern is always `text`. So a sampled
/// `char(n)` can meet a `text`, and an `integer` an `oid`. [`Datum::compare`] would report those pairs as a bug.
pub(in crate::planner) fn order(sampled: &Datum, value: &Datum) -> Ordering {
    let order = if discriminant(sampled) == discriminant(value) {
        sampled.compare(value).ok()
    } else {
        let by_position = || scale::number(sampled)?.partial_cmp(&scale::number(value)?);
        let by_key = || Some(scale::key(sampled)?.cmp(&scale::key(value)?));
        by_position().or_else(by_key)
    };
    order.unwrap_or(Ordering::Less)
}

/// Returns for each value whether its count in the sample is more than chance explains.
fn choose_common(counts: &[usize], distinct: f64, is_complete: bool) -> Vec<bool> {
    let mut candidates: Vec<usize> = (0..counts.len()).filter(|value| counts[*value] > 1).collect();
    candidates.sort_by_key(|value| Reverse(counts[*value]));
    let mut is_common = vec![false; counts.len()];
    let mut other_count = counts.iter().sum::<usize>() as f64;
    for (rank, value) in candidates.into_iter().take(MAX_COMMON_VALUES).enumerate() {
        let count = counts[value] as f64;
        let mean = other_count / (distinct - rank as f64).max(1.0);
        // A Poisson variable exceeds this for at most a few values in 100,000.
        let by_chance = mean + 4.0 * mean.sqrt() + 3.0;
        if !is_complete && count < by_chance.min(RELIABLE_COUNT) {
            break;
        }
        is_common[value] = true;
        other_count -= count;
    }
    is_common
}

/// Returns the correlation between the places of rows in `sorted` and their ranks.
fn correlation(sorted: &[usize], key_ranks: &[usize]) -> f64 {
    let ranks: Vec<f64> = sorted.iter().filter_map(|row| key_ranks.get(*row)).map(|rank| *rank as f64).collect();
    let count = ranks.len() as f64;
    let mean = ranks.iter().sum::<f64>() / count;
    let covariance: f64 = ranks.iter().enumerate().map(|(place, rank)| place as f64 * (rank - mean)).sum();
    let rank_variation: f64 = ranks.iter().map(|rank| (rank - mean).powi(2)).sum();
    let place_variation = count * (count * count - 1.0) / 12.0;
    let correlation = covariance / (rank_variation * place_variation).sqrt();
    if correlation.is_finite() { correlation.clamp(-1.0, 1.0) } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_newest_rows_of_an_ascending_column_lie_beyond_the_histogram() {
        let values: Vec<Datum> = (0..1000).map(|n| Datum::Int4(n * 100)).collect();
        let ranks: Vec<usize> = (0..1000).collect();
        let ids = Distribution::new(&values, 100_000.0, None, &ranks);
        let above = |id: i32, new_share| ids.range(Bound::Excluded(&Datum::Int4(id)), Bound::Unbounded, new_share);
        assert!((0.24..0.26).contains(&above(150_000, 0.5)), "{}", above(150_000, 0.5));
        assert!((0.74..0.76).contains(&above(50_000, 0.5)), "{}", above(50_000, 0.5));
        assert_eq!(above(150_000, 0.0), 0.001);
    }

    #[test]
    fn values_of_binary_coercible_types_are_ordered() {
        let padded = |text: &str| Datum::Bpchar(format!("{text:4}").into());
        let ascending: [(Datum, Datum); 4] = [
            (padded("ab"), "b".into()),
            ("ab".into(), padded("b")),
            (Datum::Int4(1), Datum::Oid(2)),
            (Datum::Oid(1), Datum::Int4(2)),
        ];
        for (less, greater) in &ascending {
            assert_eq!(order(less, greater), Ordering::Less, "{less:?}");
            assert_eq!(order(greater, less), Ordering::Greater, "{greater:?}");
        }
        assert_eq!(order(&padded("ab"), &"ab".into()), Ordering::Equal);
    }

    #[test]
    fn strings_are_interpolated_in_their_own_alphabet() {
        let values: Vec<Datum> = (0..1000).map(|n| format!("user{:06}", n * 997).into()).collect();
        let names = Distribution::new(&values, 997_000.0, None, &[]);
        let share = names.range(Bound::Included(&"user5003".into()), Bound::Excluded(&"user5004".into()), 0.0);
        assert!((0.000_02..0.000_5).contains(&share), "{share}");
    }

    #[test]
    fn strings_with_one_prefix_are_counted_within_a_bucket() {
        let first_word = |n: u32| (n / 16).wrapping_mul(2_654_435_761);
        let values: Vec<Datum> = (0..4096).map(|n| format!("{:010} {n}", first_word(n)).into()).collect();
        let names = Distribution::new(&values, 1e6, None, &[]);
        for word in [160, 1600, 3200].map(first_word) {
            let [lower, upper] = [' ', '!'].map(|end| Datum::from(format!("{word:010}{end}")));
            let sampled_rows = names.range(Bound::Included(&lower), Bound::Excluded(&upper), 0.0) * 4096.0;
            assert!((8.0..32.0).contains(&sampled_rows), "{sampled_rows}");
        }
    }

    proptest! {
        #[test]
        fn a_complete_sample_counts_ranges_almost_exactly(
            values in proptest::collection::vec(proptest::option::weighted(0.9, -200_i32..200), 200..800),
            low in -250_i32..250,
            width in 0_i32..300,
        ) {
            let count = values.len() as f64;
            let datums: Vec<Datum> = values.iter().copied().map(Datum::from).collect();
            let distribution = Distribution::new(&datums, count, None, &[]);
            let high = low + width;
            let share = distribution.range(Bound::Included(&low.into()), Bound::Included(&high.into()), 0.0);
            let actual = values.iter().flatten().filter(|value| (low..=high).contains(*value)).count() as f64;
            prop_assert!(share > 0.0 && (share * count - actual).abs() <= 8.0, "{} rows, not {}", share * count, actual);
        }

        #[test]
        fn shares_are_positive_and_at_most_one(
            values in proptest::collection::vec(any::<Option<f64>>(), 0..50),
            low in proptest::num::f64::ANY,
            high in proptest::num::f64::ANY,
            new_share in 0.0_f64..1.0,
        ) {
            let values: Vec<Datum> = values.into_iter().map(Datum::from).collect();
            let ranks: Vec<usize> = (0..values.len()).collect();
            let distribution = Distribution::new(&values, 1e6, None, &ranks);
            let range = distribution.range(Bound::Excluded(&low.into()), Bound::Included(&high.into()), new_share);
            for share in [range, distribution.equal(&low.into()), distribution.equal(&"other type".into())] {
                prop_assert!(0.0 < share && share <= 1.0, "{}", share);
            }
        }
    }
}
