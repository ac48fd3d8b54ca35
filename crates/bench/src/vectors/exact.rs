//! Finds the rows that an exact search would return. A server would take minutes for that on the largest table.

use super::data::{DIMENSIONS, Elements, elements};

pub(super) const QUERIES: i32 = 50;
/// The number of rows that a search returns.
pub(super) const LIMIT: usize = 10;

/// The number of dimensions after which a row may turn out to be too far.
const STEP: usize = DIMENSIONS / 12;

/// For each query, the IDs of its nearest rows.
pub(super) struct Nearest(Vec<Vec<i32>>);

/// Returns the numbers of the vectors for which the queries search. No row has one of them.
pub(super) fn origins() -> impl Iterator<Item = i32> {
    -QUERIES..0
}

impl Nearest {
    /// Searches the rows with these IDs.
    pub(super) fn among(ids: impl Iterator<Item = i32>) -> Nearest {
        let mut queries: Vec<(Elements, Vec<(f32, i32)>)> = origins().map(|id| (elements(id), Vec::new())).collect();
        for id in ids {
            let row = elements(id);
            for (origin, nearest) in &mut queries {
                let limit = nearest.get(LIMIT - 1).map_or(f32::INFINITY, |(distance, _)| *distance);
                let Some(distance) = squared_distance(origin, &row, limit) else { continue };
                let position = nearest.partition_point(|(other, _)| *other <= distance);
                nearest.insert(position, (distance, id));
                nearest.truncate(LIMIT);
            }
        }
        Nearest(queries.iter().map(|(_, nearest)| nearest.iter().map(|(_, id)| *id).collect()).collect())
    }

    /// Returns the share of the nearest rows that the results of the queries have.
    pub(super) fn recall(&self, results: &[Vec<i32>]) -> f64 {
        let mut found = 0_usize;
        for (nearest, result) in self.0.iter().zip(results) {
            found += nearest.iter().filter(|id| result.contains(id)).count();
        }
        found as f64 / self.0.iter().map(Vec::len).sum::<usize>() as f64
    }
}

/// Returns `None` if the result would reach `limit`.
fn squared_distance(a: &Elements, b: &Elements, limit: f32) -> Option<f32> {
    let mut sum = 0_f32;
    for (a, b) in a.as_chunks::<STEP>().0.iter().zip(b.as_chunks::<STEP>().0) {
        let mut part = 0_f32;
        for (x, y) in a.iter().zip(b) {
            part += (x - y) * (x - y);
        }
        sum += part;
        if sum >= limit {
            return None;
        }
    }
    Some(sum)
}
