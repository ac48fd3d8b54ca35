//! What a trigger function receives and returns.
//!
//! Invariant: a returned row that replaces NEW has the table's column types, including their modifiers.

use super::convert::{self, Typed};
use atoll_model::{Result, TriggerTiming};
use atoll_query::access::TriggerCall;
use atoll_query::routines::TRIGGER_VARIABLES;
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Array, Datum, Dimension, Record, Type};

/// Returns the values of the [`TRIGGER_VARIABLES`].
pub(super) fn variables(call: &TriggerCall<'_>) -> Result<Vec<Typed>> {
    let TriggerCall { trigger, table, row_type, .. } = call;
    let (oid, name) = call.partition.map_or((table.oid, table.name.as_str()), |own| (own.oid(), own.name.as_str()));
    let row = |values: Option<&[Datum]>| Some(Record::new(row_type.row.clone()?, values?.to_vec()));
    let arguments: Vec<Datum> = trigger.arguments.iter().map(|argument| argument.as_str().into()).collect();
    let length = i32::try_from(arguments.len()).unwrap_or(i32::MAX);
    let arguments = (length > 0).then(|| Array::new(TypeId::TEXT, vec![Dimension { lower: 0, length }], arguments));
    let values: [Datum; TRIGGER_VARIABLES.len()] = [
        row(call.new).into(),
        row(call.old).into(),
        trigger.declared_name().as_str().into(),
        trigger.timing.name().into(),
        if trigger.for_each_row { "ROW" } else { "STATEMENT" }.into(),
        call.event.name().into(),
        oid.into(),
        name.into(),
        name.into(),
        table.schema.clone().into(),
        length.into(),
        arguments.transpose()?.into(),
        call.new_version.into(),
        call.old_version.into(),
    ];
    let mut types =
        TRIGGER_VARIABLES.map(|(_, ty)| if ty == TypeId::RECORD { Type::clone(row_type) } else { ty.into() });
    // With another type, the binder finds no field `xmin`, instead of NULL for a row that exists.
    let [.., new_version, old_version] = &mut types;
    for (ty, row, version) in [(new_version, call.new, call.new_version), (old_version, call.old, call.old_version)] {
        if row.is_some() && version.is_none() {
            *ty = TypeId::VOID.into();
        }
    }
    Ok(values.into_iter().zip(types).map(|(value, ty)| Typed { value, ty }).collect())
}

/// Returns the row with which the operation continues.
pub(super) fn returned_row(call: &TriggerCall<'_>, result: Option<&Datum>) -> Result<Option<Vec<Datum>>> {
    let is_used = call.trigger.for_each_row && call.trigger.timing != TriggerTiming::After;
    let Some(Datum::Record(record)) = result.filter(|_| is_used) else { return Ok(None) };
    let message = "returned row structure does not match the structure of the triggering table";
    let fields = call.row_type.row.as_ref().map_or(&[][..], |row| row.fields.as_slice());
    convert::check_structure(record.row_type(), fields.iter().map(|field| &field.ty), message)?;
    Ok(Some(record.values().to_vec()))
}
