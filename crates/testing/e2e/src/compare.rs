//! Rules for comparing values from two servers.
//!
//! Text must match exactly. Numbers are compared numerically: `numeric` values may differ in trailing zeros and in the
//! last digits of a quotient, and floating-point sums may differ in the last bits because their order is unspecified.

use crate::wire::Row;

/// A column type, as sqllogictest writes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColumnKind {
    /// Integers.
    Integer,
    /// Floating point and numeric.
    Real,
    /// Everything else.
    Text,
}

impl ColumnKind {
    /// Returns the kind for a type OID.
    pub fn of(type_oid: u32) -> Self {
        match type_oid {
            20 | 21 | 23 => ColumnKind::Integer,
            700 | 701 | 1700 => ColumnKind::Real,
            _ => ColumnKind::Text,
        }
    }

    /// Returns the sqllogictest letter.
    pub fn letter(self) -> char {
        match self {
            ColumnKind::Integer => 'I',
            ColumnKind::Real => 'R',
            ColumnKind::Text => 'T',
        }
    }

    /// Parses a sqllogictest letter.
    pub fn from_letter(letter: char) -> Option<Self> {
        Some(match letter {
            'I' => ColumnKind::Integer,
            'R' => ColumnKind::Real,
            'T' => ColumnKind::Text,
            _ => return None,
        })
    }
}

/// Formats a value as test scripts write it.
pub fn format_value(value: Option<&str>) -> String {
    match value {
        None => "NULL".to_string(),
        Some("") => "(empty)".to_string(),
        Some(text) => text.replace('\\', "\\\\").replace('\n', "\\n").replace('\r', "\\r"),
    }
}

/// Formats a row as test scripts write it.
pub fn format_row(row: &Row) -> String {
    if row.is_empty() {
        // PostgreSQL allows rows without columns, and a blank line would end the record.
        return "()".to_string();
    }
    row.iter().map(|v| format_value(v.as_deref())).collect::<Vec<_>>().join(" | ")
}

/// Returns true if two formatted values of a column of this kind are equal.
pub fn same_value(kind: ColumnKind, a: &str, b: &str) -> bool {
    if a == b {
        return true;
    }
    if kind != ColumnKind::Real {
        return false;
    }
    match (a.parse::<f64>(), b.parse::<f64>()) {
        (Ok(x), Ok(y)) => x == y || (x - y).abs() <= 1e-9 * x.abs().max(y.abs()),
        _ => false,
    }
}

/// Returns true if two results, given as formatted rows, are equal. `kinds` are the column kinds.
pub fn same_rows(kinds: &[ColumnKind], a: &[String], b: &[String], ordered: bool) -> bool {
    if a.len() != b.len() {
        return false;
    }
    let mut a = a.to_vec();
    let mut b = b.to_vec();
    if !ordered {
        // Sort by the columns that are compared exactly first, so that a rounding difference cannot change the order.
        let key = |row: &String| {
            let values: Vec<&str> = row.split(" | ").collect();
            let (real, exact): (Vec<_>, Vec<_>) =
                values.iter().enumerate().partition(|(i, _)| kinds.get(*i) == Some(&ColumnKind::Real));
            let text = |vs: Vec<(usize, &&str)>| vs.into_iter().map(|(_, v)| (*v).to_string()).collect::<Vec<_>>();
            let real = text(real).iter().map(|v| v.parse::<f64>().map_or(v.clone(), |x| format!("{x:.6e}"))).collect();
            // The full text breaks ties between large integers that are close to each other.
            (text(exact), real, row.clone())
        };
        a.sort_by_cached_key(|r| -> (Vec<String>, Vec<String>, String) { key(r) });
        b.sort_by_cached_key(|r| -> (Vec<String>, Vec<String>, String) { key(r) });
    }
    a.iter().zip(&b).all(|(a, b)| {
        let xs: Vec<&str> = a.split(" | ").collect();
        let ys: Vec<&str> = b.split(" | ").collect();
        xs.len() == ys.len()
            && xs.iter().zip(&ys).enumerate().all(|(i, (x, y))| {
                // A text value that contains the separator shifts the positions, so compare exactly in that case.
                let kind = if xs.len() == kinds.len() { kinds[i] } else { ColumnKind::Text };
                same_value(kind, x, y)
            })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_compared_as_numbers_and_text_is_not() {
        let row = |s: &str| vec![s.to_string()];
        assert!(same_rows(&[ColumnKind::Real], &row("2.5000"), &row("2.5"), false));
        assert!(!same_rows(&[ColumnKind::Text], &row("2.5000"), &row("2.5"), false));
        assert!(!same_rows(&[ColumnKind::Real], &row("2.5"), &row("2.6"), false));
        assert!(!same_rows(&[ColumnKind::Real], &row("NULL"), &row("0"), false));
    }

    #[test]
    fn row_order_matters_only_when_requested() {
        let a = vec!["1".to_string(), "2".to_string()];
        let b = vec!["2".to_string(), "1".to_string()];
        assert!(same_rows(&[ColumnKind::Integer], &a, &b, false));
        assert!(!same_rows(&[ColumnKind::Integer], &a, &b, true));
        assert!(!same_rows(&[ColumnKind::Integer], &a, &a[..1], false));
        let a = vec!["5000000018".to_string(), "5000000027".to_string()];
        let b = vec!["5000000027".to_string(), "5000000018".to_string()];
        assert!(same_rows(&[ColumnKind::Real], &a, &b, false), "numbers that differ only in their last digits");
    }
}
