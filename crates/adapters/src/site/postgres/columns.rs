//! Fills Arrow columns directly from PostgreSQL's binary format, without an intermediate [`Value`](atoll_model::Value).
//!
//! Invariant: a column's Arrow type is [`SqlType::arrow`] of its SQL type.

use super::{exact, numeric, values};
use crate::site::columns::{Batch, ColumnBuilder};
use atoll_model::{Error, Result, SqlType, text};

impl Batch {
    /// Appends a row of binary values.
    pub(super) fn push<'a>(&mut self, values: impl Iterator<Item = Result<Option<&'a [u8]>>>) -> Result<()> {
        for (column, value) in self.columns.iter_mut().zip(values) {
            push(column, value?)?;
        }
        self.rows += 1;
        Ok(())
    }
}

/// Appends a value in binary format, or NULL for `None`.
fn push(column: &mut ColumnBuilder, value: Option<&[u8]>) -> Result<()> {
    macro_rules! append {
        ($builder:expr, $decode:expr) => {
            match value {
                Some(bytes) => $builder.append_value($decode(bytes)?),
                None => $builder.append_null(),
            }
        };
    }
    match column {
        ColumnBuilder::Bool(b) => append!(b, values::decode_boolean),
        ColumnBuilder::Int2(b) => append!(b, |v| values::fixed_bytes(v).map(i16::from_be_bytes)),
        ColumnBuilder::Int4(b) => append!(b, |v| values::fixed_bytes(v).map(i32::from_be_bytes)),
        ColumnBuilder::Int8(b) => append!(b, |v| values::fixed_bytes(v).map(i64::from_be_bytes)),
        ColumnBuilder::Float4(b) => append!(b, |v| values::fixed_bytes(v).map(f32::from_be_bytes)),
        ColumnBuilder::Float8(b) => append!(b, |v| values::fixed_bytes(v).map(f64::from_be_bytes)),
        ColumnBuilder::Numeric(b, scale) => append!(b, |v| numeric::decode(v, *scale)),
        ColumnBuilder::Text(b, SqlType::Inet) => append!(b, values::decode_inet),
        ColumnBuilder::Text(b, SqlType::Exact(ty)) => append!(b, |v| exact::decode(ty, v)),
        ColumnBuilder::Text(b, ty) => append!(b, |v| values::decode_text(ty, v)),
        ColumnBuilder::Uuid(b) => append!(b, |v| values::fixed_bytes(v).map(text::uuid_text)),
        ColumnBuilder::Bytea(b) => append!(b, Ok::<&[u8], Error>),
        ColumnBuilder::Date(b) => append!(b, values::decode_date),
        ColumnBuilder::Time(b) => append!(b, |v| values::fixed_bytes(v).map(i64::from_be_bytes)),
        ColumnBuilder::Timestamp(b) => append!(b, values::decode_timestamp),
        ColumnBuilder::Interval(b) => append!(b, |v| atoll_ports::rows::interval(&values::decode_interval(v)?)),
        ColumnBuilder::Array { item, lengths, nulls, .. } => {
            let elements = value.map(values::array_elements).transpose()?;
            nulls.append(elements.is_some());
            let elements = elements.unwrap_or_default();
            lengths.push(elements.len());
            for element in elements {
                push(item, element)?;
            }
        }
    }
    Ok(())
}
