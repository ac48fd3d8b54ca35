//! Query results as text, and their comparison.

use atoll_cli::client::QueryResult;

/// Relative tolerance for comparing numbers, because DuckDB divides decimals as floats.
const TOLERANCE: f64 = 1e-9;

pub(super) type Row = Vec<Option<String>>;

/// The result of a statement and its duration.
#[derive(serde::Deserialize)]
pub struct Timed {
    /// The duration.
    pub milliseconds: f64,
    /// The values, with `None` for NULL.
    pub rows: Vec<Row>,
}

/// Returns the values of a result.
pub fn texts(result: &QueryResult) -> Vec<Row> {
    result.rows.iter().map(|row| (0..row.len()).map(|column| row.get(column).map(String::from)).collect()).collect()
}

/// Describes the first difference between two results, if any.
pub fn difference(a: &[Row], b: &[Row]) -> Option<String> {
    if a.len() != b.len() {
        return Some(format!("{} rows, not {}", a.len(), b.len()));
    }
    (1..).zip(a.iter().zip(b)).find_map(|(number, (a, b))| {
        if a.len() != b.len() {
            return Some(format!("{} columns, not {}", a.len(), b.len()));
        }
        let (a, b) = a.iter().zip(b).find(|(a, b)| !values_match(a.as_deref(), b.as_deref()))?;
        Some(format!("row {number}: {}, not {}", a.as_deref().unwrap_or("NULL"), b.as_deref().unwrap_or("NULL")))
    })
}

/// Returns true if the results differ at most in their order, as they may where ORDER BY has ties.
pub(super) fn are_permutations(a: &[Row], b: &[Row]) -> bool {
    let [mut a, mut b] = [a.to_vec(), b.to_vec()];
    a.sort();
    b.sort();
    difference(&a, &b).is_none()
}

fn values_match(x: Option<&str>, y: Option<&str>) -> bool {
    match (x, y) {
        (Some(x), Some(y)) if x != y => match (x.parse::<f64>(), y.parse::<f64>()) {
            (Ok(x), Ok(y)) => (x - y).abs() <= TOLERANCE * x.abs().max(y.abs()),
            _ => false,
        },
        _ => x == y,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_tolerates_only_rounding_differences() {
        assert!(values_match(Some("25.5193"), Some("25.51930000000001")));
        assert!(values_match(None, None) && values_match(Some("a"), Some("a")));
        assert!(!values_match(Some("1"), None) && !values_match(Some("a"), Some("b")));
        assert!(!values_match(Some("60000000"), Some("60000001")));
    }
}
