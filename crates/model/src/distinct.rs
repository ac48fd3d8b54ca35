//! Estimates the number of distinct values in a set from a sample of it.

/// Applies the estimator of Haas and Stokes. `counts` has the number of occurrences of each value in a uniform sample
/// of `population` values.
pub fn estimate_distinct(counts: &[usize], population: f64) -> f64 {
    let sampled = counts.iter().sum::<usize>() as f64;
    let seen = counts.len() as f64;
    if counts.is_empty() || population <= sampled {
        return seen;
    }
    let singletons = counts.iter().filter(|count| **count == 1).count() as f64;
    let estimate = sampled * seen / (sampled - singletons + singletons * sampled / population);
    estimate.round().max(seen).min(population)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_that_occur_once_suggest_further_values() {
        assert_eq!(estimate_distinct(&[1; 100], 50_000.0), 50_000.0);
        assert_eq!(estimate_distinct(&[25; 4], 50_000.0), 4.0);
        assert_eq!(estimate_distinct(&[1, 1, 2], 4.0), 3.0);
        assert_eq!(estimate_distinct(&[], 4.0), 0.0);
    }
}
