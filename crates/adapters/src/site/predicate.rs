//! Translates index ranges and fragment bounds to SQL conditions.
//!
//! Invariant: a condition selects exactly the rows whose values are in the range, with NULLs sorted last. The common
//! prefix of both bounds is compared for equality, so that the server can use its index.

use atoll_model::{
    Column, FragmentBounds, FragmentId, MAX_SECOND_DIGITS, RangeBound, SqlType, Table, Value, round_seconds,
};
use atoll_ports::site::KeyRange;
use std::ops::Bound;

/// Engine-specific SQL for comparisons with a table's columns.
pub(super) trait Dialect {
    /// Returns the table.
    fn table(&self) -> &Table;

    /// Returns the column at a position, for use in an equality comparison.
    fn equality_operand(&self, position: usize) -> String;

    /// Returns the column at a position, for use in an ordering comparison.
    fn ordering_operand(&self, position: usize) -> String;

    /// Returns true if the site compares the column at a position as Atoll does.
    fn is_comparable(&self, position: usize) -> bool;

    /// Returns the placeholder for parameter `number` (from 1), which is compared with the column at a position.
    fn parameter(&self, position: usize, number: usize) -> String;

    /// Locates a value that the site's column at a position cannot hold. Returns `None` if it can.
    fn unstorable(&self, _position: usize, _value: &Value) -> Option<Unstorable> {
        None
    }
}

/// The place of a value among the values that a column can hold, if it is not one of them.
pub(super) enum Unstorable {
    BelowAll,
    JustBelow(Value),
    JustAbove(Value),
    AboveAll,
}

/// Builds a condition and collects the values of its parameters.
pub(super) struct Condition<'a, D> {
    dialect: &'a D,
    values: Vec<(SqlType, Value)>,
}

impl<'a, D: Dialect> Condition<'a, D> {
    /// Returns the WHERE clause for an index range, which may be empty, and its parameter values.
    pub(super) fn for_range(dialect: &'a D, positions: &[usize], range: &KeyRange) -> (String, Vec<(SqlType, Value)>) {
        let mut condition = Condition { dialect, values: vec![] };
        let parts = condition.range(positions, range);
        let text = if parts.is_empty() { String::new() } else { format!(" WHERE {}", parts.join(" AND ")) };
        (text, condition.values)
    }

    /// Returns a condition that is true for a fragment's rows and false or NULL for all others, and its parameter
    /// values.
    ///
    /// Returns `None` if the site cannot evaluate it: the fragment is defined by a hash or by another table, or the
    /// site compares the columns differently.
    pub(super) fn for_fragment(dialect: &'a D, fragment: FragmentId) -> Option<(String, Vec<(SqlType, Value)>)> {
        let table = dialect.table();
        let columns = table.fragmentation_positions();
        if !columns.iter().all(|position| dialect.is_comparable(*position)) {
            return None;
        }
        let mut condition = Condition { dialect, values: vec![] };
        let target = table.fragments.iter().find(|f| f.id == fragment)?;
        let text = match &target.bounds {
            FragmentBounds::Default => {
                let others = table.fragments.iter().filter(|f| f.bounds != FragmentBounds::Default);
                let others: Option<Vec<String>> = others.map(|f| condition.bounds(&columns, &f.bounds)).collect();
                format!("({}) IS NOT TRUE", disjunction(&others?))
            }
            bounds => condition.bounds(&columns, bounds)?,
        };
        Some((text, condition.values))
    }

    fn bounds(&mut self, columns: &[usize], bounds: &FragmentBounds) -> Option<String> {
        match bounds {
            FragmentBounds::All => Some("true".into()),
            FragmentBounds::List(values) => {
                let position = *columns.first()?;
                Some(disjunction(&values.iter().map(|value| self.equals(position, value)).collect::<Vec<_>>()))
            }
            FragmentBounds::Range { from, to } => {
                let not_null_checks: String = columns
                    .iter()
                    .map(|position| format!("{} IS NOT NULL AND ", self.dialect.equality_operand(*position)))
                    .collect();
                let lower = self.compare_tuple(columns, from, false);
                let upper = self.compare_tuple(columns, to, true);
                Some(format!("({not_null_checks}{lower} AND {upper})"))
            }
            FragmentBounds::Hash { .. }
            | FragmentBounds::Bucket { .. }
            | FragmentBounds::Derived(_)
            | FragmentBounds::Nested(_)
            | FragmentBounds::Regional { .. }
            | FragmentBounds::Default => None,
        }
    }

    /// Returns the condition that the columns, compared as a tuple, are less than `bound` if `is_upper` is true, and
    /// greater than or equal to it otherwise.
    fn compare_tuple(&mut self, columns: &[usize], bound: &[RangeBound], is_upper: bool) -> String {
        let (Some(position), Some(first)) = (columns.first(), bound.first()) else { return (!is_upper).to_string() };
        match first {
            RangeBound::Min => (!is_upper).to_string(),
            RangeBound::Max => is_upper.to_string(),
            RangeBound::Value(value) if self.dialect.unstorable(*position, value).is_some() => {
                self.compare(*position, value, BoundKind { is_upper, is_strict: true }).unwrap_or_else(|| "true".into())
            }
            RangeBound::Value(value) => {
                let column = self.dialect.ordering_operand(*position);
                let strict_parameter = self.parameter(*position, value);
                let equal_parameter = self.parameter(*position, value);
                let rest = self.compare_tuple(&columns[1..], &bound[1..], is_upper);
                let sign = if is_upper { "<" } else { ">" };
                format!("({column} {sign} {strict_parameter} OR ({column} = {equal_parameter} AND {rest}))")
            }
        }
    }

    fn range(&mut self, positions: &[usize], range: &KeyRange) -> Vec<String> {
        let values = |bound: &'_ Bound<Vec<Value>>| match bound {
            Bound::Unbounded => vec![],
            Bound::Included(v) | Bound::Excluded(v) => v.clone(),
        };
        let lower = values(&range.lower);
        let upper = values(&range.upper);
        let prefix_length = lower.iter().zip(&upper).take(positions.len()).take_while(|(a, b)| a.matches(b)).count();
        let mut parts: Vec<String> =
            (0..prefix_length).map(|position| self.equals(positions[position], &lower[position])).collect();
        for (bound, values, is_upper) in [(&range.lower, &lower, false), (&range.upper, &upper, true)] {
            if !matches!(bound, Bound::Unbounded) {
                let kind = BoundKind { is_upper, is_strict: matches!(bound, Bound::Excluded(_)) };
                parts.extend(self.bound_suffix(&positions[prefix_length..], &values[prefix_length..], kind));
            }
        }
        parts
    }

    /// Returns the condition for the part of a bound after the common prefix, or `None` if it is always true.
    fn bound_suffix(&mut self, positions: &[usize], values: &[Value], kind: BoundKind) -> Option<String> {
        let (Some(position), Some(value)) = (positions.first(), values.first()) else {
            // The whole bound is in the common prefix. A strict bound then excludes every row, and an inclusive one
            // none.
            return kind.is_strict.then(|| "false".to_owned());
        };
        if values.len() == 1 || positions.len() == 1 {
            return self.compare(*position, value, kind);
        }
        let strictly_inside =
            self.compare(*position, value, BoundKind { is_strict: true, ..kind }).unwrap_or_else(|| "true".into());
        let equal = self.equals(*position, value);
        let rest = self.bound_suffix(&positions[1..], &values[1..], kind);
        let rest = rest.map(|r| format!(" AND {r}")).unwrap_or_default();
        Some(format!("({strictly_inside} OR ({equal}{rest}))"))
    }

    /// Compares one column with a bound. Returns `None` if the condition is always true.
    fn compare(&mut self, position: usize, value: &Value, kind: BoundKind) -> Option<String> {
        let column = self.dialect.ordering_operand(position);
        let Column { ty, not_null, .. } = &self.dialect.table().columns[position];
        let nullable = !not_null;
        // Replace a bound that the column cannot hold with an equivalent one.
        let unstorable = self.dialect.unstorable(position, value);
        let unstorable = unstorable.or_else(|| truncate_to_precision(ty, value).map(Unstorable::JustAbove));
        let (value, is_strict) = match &unstorable {
            None => (value, kind.is_strict),
            Some(Unstorable::BelowAll) => return kind.is_upper.then(|| "false".into()),
            Some(Unstorable::JustBelow(next)) => (next, kind.is_upper),
            Some(Unstorable::JustAbove(previous)) => (previous, !kind.is_upper),
            // Only NULL sorts later.
            Some(Unstorable::AboveAll) => (&Value::Null, kind.is_upper),
        };
        Some(match (kind.is_upper, is_strict, value.is_null()) {
            (false, true, true) => "false".into(),
            (false, false, true) => format!("{column} IS NULL"),
            (true, true, true) => format!("{column} IS NOT NULL"),
            (true, false, true) => return None,
            (false, is_strict, false) => {
                let parameter = self.parameter(position, value);
                let bound = format!("{column} {} {parameter}", if is_strict { ">" } else { ">=" });
                if nullable { format!("({bound} OR {column} IS NULL)") } else { bound }
            }
            (true, is_strict, false) => {
                let parameter = self.parameter(position, value);
                format!("{column} {} {parameter}", if is_strict { "<" } else { "<=" })
            }
        })
    }

    fn equals(&mut self, position: usize, value: &Value) -> String {
        let column = self.dialect.equality_operand(position);
        if value.is_null() {
            return format!("{column} IS NULL");
        }
        if self.dialect.unstorable(position, value).is_some()
            || has_more_digits(&self.dialect.table().columns[position].ty, value)
        {
            return "false".into();
        }
        let parameter = self.parameter(position, value);
        format!("{column} = {parameter}")
    }

    fn parameter(&mut self, position: usize, value: &Value) -> String {
        self.values.push((self.dialect.table().columns[position].ty.clone(), value.clone()));
        self.dialect.parameter(position, self.values.len())
    }
}

/// Returns true if a time value has more fractional digits than the type, so that no value of the type equals it. MySQL
/// would drop the extra digits in an index lookup.
pub(super) fn has_more_digits(ty: &SqlType, value: &Value) -> bool {
    ty.second_digits().is_some() && round_seconds(ty, value.clone()).is_ok_and(|rounded| !rounded.matches(value))
}

/// Truncates a time value to the type's precision. Returns `None` if it has no extra digits.
pub(super) fn truncate_to_precision(ty: &SqlType, value: &Value) -> Option<Value> {
    let digits = ty.second_digits().filter(|_| has_more_digits(ty, value))?;
    let unit = 10i64.pow(u32::from(MAX_SECOND_DIGITS - digits));
    let truncate = |micros: i64| micros - micros.rem_euclid(unit);
    Some(match value {
        Value::Time(t) => Value::Time(truncate(*t)),
        Value::Timestamp(t) => Value::Timestamp(truncate(*t)),
        Value::TimestampTz(t) => Value::TimestampTz(truncate(*t)),
        _ => return None,
    })
}

fn disjunction(parts: &[String]) -> String {
    if parts.is_empty() { "false".into() } else { format!("({})", parts.join(" OR ")) }
}

/// The side of a range that a bound is on, and whether it is strict.
#[derive(Clone, Copy)]
struct BoundKind {
    is_upper: bool,
    is_strict: bool,
}
