//! Values that pass between a referencing and a referenced column. The two columns represent a value differently if
//! they have different numeric types, or if their types differ and one of them is exact. As in PostgreSQL, the type of
//! the referenced column decides whether trailing spaces count: see [`KeyComparison`].
//!
//! Invariant: a conversion returns an equal value or nothing. It never rounds.

use atoll_model::{
    Catalog, Column, ColumnId, ExactType, ForeignKey, Fragmentation, RelationId, Result, SqlType, Table, TypeKind,
    Value, text,
};
use std::borrow::Cow;

/// The object ID of the type `oid`.
const OID_TYPE: u32 = 26;

/// The bytes around a string in its sort key. Indexes store such keys, so they never change.
const SORT_KEY_START: &[u8] = &[1];
const SORT_KEY_END: &[u8] = &[0, 0];

/// How a foreign key compares its columns. Each set has one bit for each position in the key, which has at most 32.
#[derive(Clone, Copy, Default)]
pub(crate) struct KeyComparison {
    /// The columns in which trailing spaces are ignored, because a `text` or `varchar` column references a `char`
    /// column, or likewise for arrays, or because it references a `bpchar` column. Several stored values of such a
    /// column reference the same row.
    padded: u64,
    /// The columns that pair an `oid` with an `integer` or a `smallint`. They are equal modulo 2^32.
    wrapped: u64,
    /// The columns that pair a string with the sort key of a `bpchar` column, which has no trailing spaces.
    encoded: u64,
}

impl KeyComparison {
    pub(crate) fn of_key(catalog: &Catalog, child: &Table, key: &ForeignKey, parent: &Table) -> Self {
        Self::of_columns(catalog, child, key.compared_columns(), parent, key.compared_parent_columns())
    }

    /// Returns the comparison by which a derived table finds the parent of a row.
    pub(crate) fn of_derivation(catalog: &Catalog, child: &Table, parent: &Table) -> Self {
        let Fragmentation::Derived { column, parent_column, .. } = child.fragmentation else { return Self::default() };
        Self::of_columns(catalog, child, &[column], parent, &[parent_column])
    }

    fn of_columns(
        catalog: &Catalog,
        child: &Table,
        columns: &[ColumnId],
        parent: &Table,
        referenced: &[ColumnId],
    ) -> Self {
        let wraps = |integer: &Column, oid: &Column| {
            matches!(integer.ty, SqlType::Int2 | SqlType::Int4) && is_oid(catalog, oid)
        };
        let mut comparison = Self::default();
        for (number, (own, other)) in columns.iter().zip(referenced).enumerate() {
            let Some((own, other)) = child.position(*own).zip(parent.position(*other)) else { continue };
            let own = &child.columns[own];
            let other = &parent.columns[other];
            if own.ty == SqlType::Bytea && other.ty.has_text_values() {
                comparison.encoded |= 1 << number;
            } else if own.ty.has_text_values() && other.ty == SqlType::Bytea {
                comparison.encoded |= 1 << number;
                comparison.padded |= 1 << number;
            } else if other.ty.is_char() && matches!(element_type(&own.ty), SqlType::Text | SqlType::Varchar(_)) {
                comparison.padded |= 1 << number;
            } else if wraps(own, other) || wraps(other, own) {
                comparison.wrapped |= 1 << number;
            }
        }
        comparison
    }

    /// Returns true if a child always has the same values as its parent.
    pub(crate) fn is_plain(self) -> bool {
        self.padded == 0 && self.wrapped == 0 && self.encoded == 0
    }

    /// Returns true if any column ignores trailing spaces.
    pub(crate) fn has_padding(self) -> bool {
        self.padded != 0
    }

    pub(crate) fn is_padded(self, number: usize) -> bool {
        self.padded & (1 << number) != 0
    }

    fn is_wrapped(self, number: usize) -> bool {
        self.wrapped & (1 << number) != 0
    }

    fn is_encoded(self, number: usize) -> bool {
        self.encoded & (1 << number) != 0
    }

    /// Returns the sort key of the `bpchar` values that a string matches in one column of the key.
    fn sort_key(self, number: usize, string: &str) -> Vec<u8> {
        let string = if self.is_padded(number) { unpadded(string) } else { string };
        [SORT_KEY_START, string.as_bytes(), SORT_KEY_END].concat()
    }

    /// Given one item for each column of the key, returns those of the columns in which a child always has the same
    /// value as its parent.
    pub(crate) fn plain_columns<T: Clone>(self, items: &[T]) -> Vec<T> {
        items
            .iter()
            .enumerate()
            .filter(|(number, _)| !self.is_padded(*number) && !self.is_wrapped(*number) && !self.is_encoded(*number))
            .map(|(_, own)| own.clone())
            .collect()
    }

    /// Removes the ignored spaces from the values of the key's columns.
    pub(crate) fn trim(self, values: &mut [Value]) {
        for (number, value) in values.iter_mut().enumerate() {
            if let Value::Text(string) = value
                && self.is_padded(number)
            {
                let length = unpadded(string).len();
                string.truncate(length);
            }
        }
    }

    /// Casts the value of one column of the key between `oid` and a signed integer, or between a string and a sort key,
    /// if it needs that. `to` is the type in either of the key's tables.
    pub(crate) fn wrapped_value(self, number: usize, value: &Value, to: &SqlType) -> Option<Value> {
        if self.is_encoded(number) {
            return match value {
                Value::Text(string) if *to == SqlType::Bytea => Some(Value::Bytea(self.sort_key(number, string))),
                Value::Bytea(key) if *to != SqlType::Bytea => string_of(key).map(|own| Value::Text(own.to_owned())),
                _ => None,
            };
        }
        let integer = value.as_i64().filter(|_| self.is_wrapped(number))?;
        let integer = if *to == SqlType::Int8 { i64::from(integer as u32) } else { i64::from(integer as i32) };
        Some(convert_number(integer.into(), 0, to).unwrap_or(Value::Int8(integer)))
    }

    /// Applies [`KeyComparison::wrapped_value`] to all values, for the key's columns in either of its tables.
    pub(crate) fn wrap(self, values: &mut [Value], table: &Table, columns: &[ColumnId]) {
        if self.wrapped == 0 && self.encoded == 0 {
            return;
        }
        for (number, (value, column)) in values.iter_mut().zip(columns).enumerate() {
            if let Some(to) = type_of(table, *column)
                && let Some(wrapped) = self.wrapped_value(number, value, to)
            {
                *value = wrapped;
            }
        }
    }

    /// Like [`convert_all`], for the key's columns in either of its tables. The result has no ignored spaces.
    pub(crate) fn convert(self, values: &[Value], table: &Table, columns: &[ColumnId]) -> Option<Vec<Value>> {
        if self.is_plain() {
            return convert_all(values, table, columns);
        }
        let mut values = values.to_vec();
        self.wrap(&mut values, table, columns);
        self.trim(&mut values);
        convert_all(&values, table, columns)
    }

    /// Like [`assign`], for the new value that `ON UPDATE CASCADE` copies between the visible columns of the key.
    pub(crate) fn cascade(self, number: usize, value: &Value, from: &Column, to: &Column) -> Result<Option<Value>> {
        let cast = match value {
            Value::Text(string) if from.is_bpchar() && to.has_stored_equality() => {
                Some(Value::Text(unpadded(string).to_owned()))
            }
            // A `char` column does not store its padding, but a `bpchar` column does.
            Value::Text(_) if from.ty.is_char() && to.is_bpchar() => Some(Value::Text(text::to_text(&from.ty, value))),
            _ => self.wrapped_value(number, value, &to.ty),
        };
        assign(cast.as_ref().unwrap_or(value), &from.ty, &to.ty)
    }

    /// Returns true if the key finds two lists of values equal. Each may come from either of its tables.
    pub(crate) fn matches<'v>(self, own: impl IntoIterator<Item = &'v Value>, other: &[Value]) -> bool {
        let as_oid = |value: &Value| value.as_i64().map(|integer| integer as u32);
        own.into_iter().zip(other).enumerate().all(|(number, pair)| match pair {
            (Value::Text(a), Value::Text(b)) if self.is_padded(number) => unpadded(a) == unpadded(b),
            (Value::Text(string), Value::Bytea(key)) | (Value::Bytea(key), Value::Text(string)) => {
                *key == self.sort_key(number, string)
            }
            (a, b) if self.is_wrapped(number) => as_oid(a) == as_oid(b),
            // Only the conversion to the referenced type ignores the spaces in an array.
            (a, b) => are_equal(a, b) || (self.is_padded(number) && are_equal(b, a)),
        })
    }
}

/// Returns true for a column of type `oid`, of one of its aliases, or of a domain over such a type.
fn is_oid(catalog: &Catalog, column: &Column) -> bool {
    let Some(declared) = column.declared.filter(|_| column.ty == SqlType::Int8) else { return false };
    let mut ty = declared.ty;
    while let Some(TypeKind::Domain(domain)) = catalog.types().get(&RelationId(ty.oid)).map(|own| &own.kind) {
        ty = domain.base;
    }
    ty.oid == OID_TYPE || ty.holds_object_ids()
}

fn type_of(table: &Table, column: ColumnId) -> Option<&SqlType> {
    table.position(column).map(|position| &table.columns[position].ty)
}

/// Returns the type of an exact array's elements, or any other type itself.
fn element_type(ty: &SqlType) -> &SqlType {
    match ty {
        SqlType::Exact(ExactType::Array(element)) => element,
        other => other,
    }
}

/// Returns the string in the sort key of a `bpchar` value.
fn string_of(sort_key: &[u8]) -> Option<&str> {
    std::str::from_utf8(sort_key.strip_prefix(SORT_KEY_START)?.strip_suffix(SORT_KEY_END)?).ok()
}

fn unpadded(string: &str) -> &str {
    string.trim_end_matches(' ')
}

/// Returns false if no value of type `ty` references `value`, although [`convert`] returns one. Trailing spaces count
/// in a referenced `text` column, and a `char` column has none.
pub(crate) fn can_be_referenced(value: &Value, ty: &SqlType) -> bool {
    !matches!((value, ty), (Value::Text(string), SqlType::Char(_)) if string.ends_with(' '))
}

/// Returns the value of type `to` that equals a value of the other column, if there is one. The type `char` ignores
/// trailing spaces.
pub(crate) fn convert<'v>(value: &'v Value, to: &SqlType) -> Option<Cow<'v, Value>> {
    if let Some((digits, scale)) = as_decimal(value) {
        return convert_number(digits, scale, to).map(Cow::Owned);
    }
    let from = match (value, to) {
        (Value::Text(string), SqlType::Char(_)) if string.ends_with(' ') => {
            return Some(Cow::Owned(Value::Text(unpadded(string).to_owned())));
        }
        (Value::Exact(exact), SqlType::Exact(ty)) if exact.ty() == ty => return Some(Cow::Borrowed(value)),
        (Value::Exact(exact), SqlType::Int2 | SqlType::Int4 | SqlType::Int8) => {
            let whole = value.convert_exact(&SqlType::Exact(exact.ty().clone()), &SqlType::Numeric(Some((38, 0))))?;
            return convert(&whole, to).map(|integer| Cow::Owned(integer.into_owned()));
        }
        (Value::Exact(exact), _) => SqlType::Exact(exact.ty().clone()),
        (_, SqlType::Exact(_)) if !value.is_null() => to.base(),
        _ => return Some(Cow::Borrowed(value)),
    };
    value.convert_exact(&from, to).map(Cow::Owned)
}

/// Like [`convert`], for a value of type `from` that is stored in the other column. It must also fit that column's
/// length and precision.
///
/// # Errors
/// 22001 if a string is too long.
fn assign(value: &Value, from: &SqlType, to: &SqlType) -> Result<Option<Value>> {
    let has_limit = matches!(
        to,
        SqlType::Varchar(Some(_))
            | SqlType::Char(_)
            | SqlType::Time(Some(_))
            | SqlType::Timestamp(Some(_))
            | SqlType::TimestampTz(Some(_))
    );
    let keeps_scale = matches!(to, SqlType::Exact(ExactType::Numeric(None)));
    if value.is_null() || from == to || !(has_limit || keeps_scale) {
        return Ok(convert(value, to).map(Cow::into_owned));
    }
    // The output of `char` is padded, but a cast removes those spaces.
    let from = if matches!(from, SqlType::Char(_)) { &SqlType::Text } else { from };
    let assigned = text::parse(to, &text::to_text(from, value))?;
    Ok(are_equal(&assigned, value).then_some(assigned))
}

/// Returns the digits and the scale of an integer or a fixed decimal.
fn as_decimal(value: &Value) -> Option<(i128, i8)> {
    match value {
        Value::Numeric(digits, scale) => Some((*digits, *scale)),
        _ => value.as_i64().map(|integer| (integer.into(), 0)),
    }
}

fn convert_number(digits: i128, scale: i8, to: &SqlType) -> Option<Value> {
    let integer = || rescale(digits, scale, 0);
    match to {
        SqlType::Int2 => integer()?.try_into().ok().map(Value::Int2),
        SqlType::Int4 => integer()?.try_into().ok().map(Value::Int4),
        SqlType::Int8 => integer()?.try_into().ok().map(Value::Int8),
        _ => {
            let value = Value::Numeric(digits, scale);
            text::parse(to, &text::to_text(&SqlType::Numeric(None), &value)).ok().filter(|other| other.matches(&value))
        }
    }
}

/// Returns the digits of the same number at another scale, if that can represent it.
fn rescale(digits: i128, from: i8, to: i8) -> Option<i128> {
    let factor = 10_i128.checked_pow(from.abs_diff(to).into())?;
    if from <= to { digits.checked_mul(factor) } else { (digits % factor == 0).then(|| digits / factor) }
}

/// Applies [`convert`] to the values for some columns of a table.
pub(crate) fn convert_all<'v>(
    values: impl IntoIterator<Item = &'v Value>,
    table: &Table,
    columns: &[ColumnId],
) -> Option<Vec<Value>> {
    let pairs = values.into_iter().zip(columns);
    pairs.map(|(value, id)| convert(value, type_of(table, *id)?).map(Cow::into_owned)).collect()
}

/// Returns true if the values of the two columns are equal. Trailing spaces count.
fn are_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (value @ Value::Exact(exact), other) | (other, value @ Value::Exact(exact)) => {
            convert(other, &SqlType::Exact(exact.ty().clone())).is_some_and(|other| other.matches(value))
        }
        _ => match (as_decimal(a), as_decimal(b)) {
            (Some((a, a_scale)), Some((b, b_scale))) => rescale(a, a_scale, b_scale) == Some(b),
            _ => a.matches(b),
        },
    }
}

/// Returns true if all values of type `ty` that equal `value` have one hash.
pub(crate) fn has_one_hash(value: &Value, ty: &SqlType) -> bool {
    let Value::Exact(exact) = value else { return true };
    ty.is_exact() && (ty.is_char() || !SqlType::Exact(exact.ty().clone()).is_char())
}

/// Returns true if an index on a column of type `ty` finds all values that equal `value`. Base types and MySQL sites index
/// `jsonb` by its text, and so have separate entries for `1` and `1.0`. An array of `char` equals several of `text`.
pub(crate) fn is_searchable(value: &Value, ty: &SqlType) -> bool {
    let Value::Exact(exact) = value else { return true };
    let own = SqlType::Exact(exact.ty().clone());
    if own.is_char() && !ty.is_char() {
        return false;
    }
    let has_one_text = own == *ty && !exact.text().contains(|c: char| c.is_ascii_digit());
    has_one_text || ![SqlType::Jsonb, SqlType::Array(Box::new(SqlType::Jsonb))].contains(&own.base())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_only_to_equal_values() -> Result<()> {
        let integers = ExactType::Array(Box::new(SqlType::Int4));
        for (ty, input, has_equal) in [
            (ExactType::Numeric(None), "1.50", true),
            (ExactType::Numeric(None), "1.00000000001", false),
            (ExactType::Numeric(None), "NaN", false),
            (integers.clone(), "{1,NULL}", true),
            (integers.clone(), "{{1},{2}}", false),
            (integers, "[0:1]={1,2}", false),
        ] {
            let ty = SqlType::Exact(ty);
            let value = text::parse(&ty, input)?;
            let converted = convert(&value, &ty.base());
            assert_eq!(converted.is_some(), has_equal, "{input}");
            assert!(converted.is_none_or(|converted| are_equal(&converted, &value)), "{input}");
        }
        Ok(())
    }

    #[test]
    fn jsonb_stored_as_text_is_compared_by_value() -> Result<()> {
        let exact = text::parse(&SqlType::Exact(ExactType::Jsonb), "[1]")?;
        assert!(are_equal(&text::parse(&SqlType::Jsonb, "[1.0]")?, &exact));
        assert!(!is_searchable(&exact, &SqlType::Jsonb));
        Ok(())
    }
}
