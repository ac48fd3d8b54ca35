//! Converts a result that was prepared for the client back to values, for a routine that fetches from its cursor.
//!
//! Invariant: a value whose text may have lost information is rejected.

use super::plan::RowPlan;
use crate::object_names::ObjectNames;
use crate::{datums, rows};
use arrow::array::{Array as _, ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::DataType;
use atoll_model::datetime::{DateFormat, XmlInput};
use atoll_model::{Error, Result, SqlType};
use atoll_sql::catalog::{Category, TypeId};
use atoll_sql::types::{Array, Datum, Settings, Type};

impl RowPlan {
    /// Returns the first row in a batch of this plan's result. The batch must have one.
    ///
    /// # Errors
    /// 0A000 for a record whose fields are unknown, and for text that the session's formats make inexact.
    pub fn first_result_row(&self, batch: &RecordBatch) -> Result<Vec<Datum>> {
        let mut row = Vec::with_capacity(self.columns.len());
        for ((array, sent), column) in
            batch.columns().iter().zip(self.columns.iter()).zip(self.algebra.output.iter().flatten())
        {
            row.extend(self.read_back(&array.slice(0, 1), datums::element_type(&sent.ty), &column.ty)?);
        }
        Ok(row)
    }

    /// Converts values of type `ty`. They, or their elements, are sent as `carrier` or as text.
    fn read_back(&self, array: &ArrayRef, carrier: &SqlType, ty: &Type) -> Result<Vec<Datum>> {
        if let (Some(lists), Some(element)) = (array.as_list_opt::<i32>(), ty.element()) {
            let read = |items: ArrayRef| -> Result<Datum> {
                Ok(Datum::Array(match items.data_type() {
                    DataType::List(_) => Array::stack(element.id, &self.read_back(&items, carrier, ty)?)?,
                    _ => Array::from_elements(element.id, self.read_back(&items, carrier, &element)?),
                }))
            };
            return lists.iter().map(|items| items.map_or(Ok(Datum::Null), read)).collect();
        }
        if *array.data_type() != DataType::Utf8 && !datums::is_oid(ty) {
            return datums::from_array(array, carrier);
        }
        let texts = rows::cast_to_sql_type(array, &SqlType::Text)?;
        let parse = |text: &str| self.parse_result(text, ty.base());
        texts.as_string::<i32>().iter().map(|text| text.map_or(Ok(Datum::Null), parse)).collect()
    }

    fn parse_result(&self, text: &str, ty: &Type) -> Result<Datum> {
        let is_inexact = |part: &Type| {
            let has_floats =
                matches!(part.id, TypeId::FLOAT4 | TypeId::FLOAT8) || part.id.info().category == Category(b'G');
            (has_floats && self.settings.extra_float_digits <= 0)
                || (part.id == TypeId::TIMESTAMPTZ && self.settings.date_style.format != DateFormat::Iso)
        };
        if ty.any(&is_inexact) {
            return Err(Error::unsupported(format!("cannot fetch type {} from this cursor in a routine", ty.name()))
                .hint("Declare the cursor with the default values of DateStyle and extra_float_digits."));
        }
        if ty.reference().holds_object_ids() {
            return ObjectNames::new(&self.definitions, &self.identity).parse(text, ty);
        }
        Datum::parse(text, ty, &Settings { xml_input: XmlInput::Unchecked, ..self.settings.clone() })
    }
}
