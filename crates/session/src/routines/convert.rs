//! Converts values for variables and results.
//!
//! Invariant: the fields of a `record` may be known only from its value, so rows are converted field by field here. All
//! other conversions are plans of the binder.

use super::frame::Frame;
use atoll_model::{Error, ErrorKind, Result};
use atoll_query::row::{BindOptions, RowPlan};
use atoll_sql::bind::procedural;
use atoll_sql::catalog::TypeId;
use atoll_sql::stack::Recursion;
use atoll_sql::types::{Datum, NO_MODIFIER, Record, RowType, Type};
use std::sync::Arc;

/// A value with its type.
#[derive(Clone)]
pub(super) struct Typed {
    pub value: Datum,
    pub ty: Type,
}

impl Typed {
    /// Combines a value with its type. A `record` gets the fields of its value.
    pub fn new(value: impl Into<Datum>, ty: impl Into<Type>) -> Typed {
        let value: Datum = value.into();
        let ty: Type = ty.into();
        match &value {
            Datum::Record(record) if ty.row.is_none() => Typed { ty: Type::record(record.row_type().clone()), value },
            _ => Typed { value, ty },
        }
    }

    /// Builds a row value. Missing fields are NULL.
    pub fn row(columns: &Arc<RowType>, mut values: Vec<Datum>) -> Result<Typed> {
        values.resize(columns.fields.len(), Datum::Null);
        let record = Record::new(columns.clone(), values);
        record.check_limits().map(|()| Typed::new(record, TypeId::RECORD))
    }

    /// Like [`Typed::field`], without the type.
    pub fn field_value(&self, index: usize) -> &Datum {
        static NULL: Datum = Datum::Null;
        match &self.value {
            Datum::Record(record) => record.values().get(index).unwrap_or(&NULL),
            _ => &NULL,
        }
    }

    /// Returns a field of a row value, or NULL if there is none.
    pub fn field(&self, index: usize) -> Typed {
        match &self.value {
            Datum::Record(record) if index < record.values().len() => {
                Typed::new(record.values()[index].clone(), record.row_type().fields[index].ty.clone())
            }
            _ => Typed::new(Datum::Null, TypeId::TEXT),
        }
    }
}

/// Converts a value as for an assignment in PL/pgSQL.
pub(super) async fn to(frame: &mut Frame<'_>, source: Typed, target: &Type) -> Result<Datum> {
    let is_plain = target.modifier == NO_MODIFIER && target.row.is_none();
    if source.ty == *target
        || (is_plain && source.ty.is_same(target))
        || (source.value.is_null() && target.domain().is_none())
    {
        return Ok(source.value);
    }
    match try_convert(frame, &source, target) {
        Some(result) => result,
        None => change_type(frame, source, target).await,
    }
}

/// Returns `None` unless the routine has already made the same conversion, and that does not wait.
fn try_convert(frame: &mut Frame<'_>, source: &Typed, target: &Type) -> Option<Result<Datum>> {
    if source.value.is_null() || source.ty.id == TypeId::RECORD {
        return None;
    }
    frame.revalidate();
    let plan = frame.valid_plans.conversion(&source.ty, target)?;
    frame.valid_plans.evaluate(frame.cx.authorize(plan).ok()?, &frame.run, &|_| &source.value)
}

fn change_type<'a>(frame: &'a mut Frame<'_>, mut source: Typed, target: &'a Type) -> Recursion<'a, Result<Datum>> {
    Recursion::new(async move {
        if source.value.is_null() {
            source.ty = target.base().clone();
        } else if target.id == TypeId::RECORD && source.ty.id == TypeId::RECORD {
            let Some(row) = &target.row else { return Ok(source.value) };
            let mut values = Vec::with_capacity(row.fields.len());
            for (index, field) in row.fields.iter().enumerate() {
                values.push(to(frame, source.field(index), &field.ty).await?);
            }
            source = Typed { value: Typed::row(row, values)?.value, ty: target.base().clone() };
            if target.domain().is_none() {
                return Ok(source.value);
            }
        }
        by_plan(frame, source, target).await
    })
}

/// Converts a value by a plan of the binder. Unlike [`to`], this matches the fields of a partition's row by name.
pub(super) async fn by_plan(frame: &mut Frame<'_>, source: Typed, target: &Type) -> Result<Datum> {
    frame.revalidate();
    let plan = conversion(frame, &source.ty, target)?;
    frame.valid_plans.add_conversion(&source.ty, target, &plan);
    let plan = frame.cx.authorize(&plan)?;
    let result = frame.run_plan(plan, &[source.value], None).await?;
    Ok(result.into_first_row()?.into_iter().next().unwrap_or_default())
}

fn conversion(frame: &Frame<'_>, source: &Type, target: &Type) -> Result<Arc<RowPlan>> {
    let cx = &frame.cx;
    let catalog = frame.cx.catalog();
    let key = (source.oid(), target.oid(), target.modifier);
    let mut cache = cx.view.session.routine_cache.lock();
    if let Some(plan) = cache.for_catalog(&catalog).conversions.get(&key)
        && plan.is_valid_for(&catalog, cx.identity())
        && plan.algebra.parameters.first() == Some(source)
    {
        return Ok(plan.clone());
    }
    let plan = Arc::new(RowPlan::new(&cx.definitions(), cx.identity(), BindOptions::default(), &|context, _| {
        procedural::conversion(context, source, target)
    })?);
    cache.conversions.insert(key, plan.clone());
    Ok(plan)
}

/// Checks that a row has the expected types without any conversion.
pub(super) fn check_structure<'t>(
    actual: &RowType,
    expected: impl ExactSizeIterator<Item = &'t Type>,
    message: &'static str,
) -> Result<()> {
    let mismatch = |detail: String| Err(Error::new(ErrorKind::DatatypeMismatch, message).detail(detail));
    let count = actual.fields.len();
    let expected_count = expected.len();
    for (index, (ty, expected)) in actual.fields.iter().map(|field| &field.ty).zip(expected).enumerate() {
        if !ty.is_same(expected) || ![NO_MODIFIER, ty.modifier].contains(&expected.modifier) {
            let number = index + 1;
            return mismatch(format!("Returned type {ty} does not match expected type {expected} in column {number}."));
        }
    }
    if count == expected_count {
        return Ok(());
    }
    mismatch(format!("Number of returned columns ({count}) does not match expected column count ({expected_count})."))
}
