//! Converts the values of a query's result to those of the table that it fills.

use crate::datums;
use crate::lower::PartColumn;
use atoll_model::{ExactType, Result, SqlType, Table, UNCONSTRAINED_SCALE, Value};
use atoll_sql::types::{Datum, Settings, Type};

/// Returns the type with the scale that its column stores, if it is an inexact `numeric` or an array of those.
fn with_declared_scale(ty: &SqlType) -> SqlType {
    match ty {
        SqlType::Numeric(None) => SqlType::Numeric(Some((datums::MAX_PRECISION, UNCONSTRAINED_SCALE))),
        SqlType::Array(element) => SqlType::Array(Box::new(with_declared_scale(element))),
        other => other.clone(),
    }
}

/// Converts the values of a result column for a stored column. The types differ if the result's type cannot be stored,
/// or if an older release has created the view.
pub(super) struct Conversion {
    /// The position of the column in its table.
    pub(super) position: usize,
    stored: SqlType,
    target: Type,
    changes_type: bool,
    /// True if every value of the result's type is already one of the column.
    keeps_values: bool,
}

impl Conversion {
    pub(super) fn new(source: &Type, table: &Table, position: usize) -> Result<Self> {
        let column = &table.columns[position];
        let stored = column.ty.clone();
        if column.declared.is_some() {
            return Ok(Conversion {
                position,
                stored,
                changes_type: false,
                keeps_values: false,
                target: source.clone(),
            });
        }
        let target = datums::type_of(&with_declared_scale(&stored))?;
        let changes_type = source.id != target.id;
        let keeps_values = !changes_type && source.modifier == target.modifier;
        Ok(Conversion { position, stored, changes_type, keeps_values, target })
    }

    /// Returns the stored type if the arrays of a result column need no conversion.
    pub(super) fn stored_type_of(&self, column: &PartColumn) -> Option<&SqlType> {
        let is_stored = self.keeps_values && has_one_form(&self.stored) && column.codec.is_result_form(&self.stored);
        is_stored.then_some(&self.stored)
    }

    pub(super) fn apply(&self, value: Datum, settings: &Settings) -> Result<Value> {
        let value = match (value, &self.stored) {
            (Datum::Null, _) => return Ok(Value::Null),
            (value, _) if !self.changes_type => value,
            (Datum::Numeric(number), SqlType::Int2) => number.to_i16()?.into(),
            (Datum::Numeric(number), SqlType::Int4) => number.to_i32()?.into(),
            (Datum::Numeric(number), SqlType::Int8) => number.to_i64()?.into(),
            (Datum::Bpchar(text), _) => Datum::parse(text.trim_end_matches(' '), &self.target, settings)?,
            (value, _) => Datum::parse(&value.try_to_text(settings)?, &self.target, settings)?,
        };
        datums::to_stored(&value.with_modifier(&self.target, false)?, &self.stored)
    }
}

/// Returns true if an array in the form of this type has no values that storing would normalize or reject.
fn has_one_form(ty: &SqlType) -> bool {
    use SqlType::{Bool, Bytea, Date, Exact, Float4, Float8, Int2, Int4, Int8};
    use SqlType::{Numeric, Text, Timestamp, TimestampTz, Uuid, Varchar};
    matches!(ty, Bool | Int2 | Int4 | Int8 | Float4 | Float8 | Numeric(Some((_, 0..))))
        || matches!(ty, Text | Varchar(_) | Bytea | Uuid | Exact(ExactType::Jsonb))
        || matches!(ty, Date | Timestamp(None) | TimestampTz(None))
}
