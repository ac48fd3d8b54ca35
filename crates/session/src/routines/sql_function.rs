//! Runs a function or procedure whose language is SQL.
//!
//! Invariant: each statement is bound when it is reached, and the last one yields the result.

use super::convert::{self, Typed};
use super::frame::Frame;
use super::statements::{self, Names, Output, Source};
use crate::statement::routines::PlanSlot;
use atoll_model::Result;
use atoll_query::access::InlineFunction;
use atoll_query::row::ValueSpool;
use atoll_query::{routines, row};
use atoll_sql::algebra::{Routine, RowIds};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::Statement;
use atoll_sql::types::Datum;

pub(super) struct Body<'a> {
    pub statements: &'a [Statement],
    pub text: &'a str,
    pub is_stored: bool,
    pub plans: &'a [PlanSlot],
}

/// Returns a body that only selects one expression of the result type.
pub(super) fn inline(frame: &Frame<'_>, routine: &Routine, body: &Body<'_>) -> Option<InlineFunction> {
    let [statement @ Statement::Dml(_)] = body.statements else { return None };
    let values: Vec<Typed> = routine.arguments().map(|own| Typed::new(Datum::Null, own.ty.clone())).collect();
    // The fields of a record can differ between calls.
    let mut types = values.iter().map(|value| value.ty.id).chain([routine.result.id]);
    if routine.returns_set || types.any(|id| id == TypeId::RECORD || id == TypeId::VOID) {
        return None;
    }
    let collations = &routine.collation.clone().map(|own| vec![Some(own); values.len()]).unwrap_or_default();
    let source = Source {
        statement,
        text: body.text,
        part: None,
        slot: &body.plans[0],
        names: Names::Parameters(routine, body.is_stored),
        values: &values,
        collations,
        row_ids: RowIds::None,
    };
    let cached = statements::cached_plan(frame, &source).ok()?;
    if cached.columns.as_ref()?.fields.first()?.ty != routine.result {
        return None;
    }
    let evaluate = row::inline_scalar(frame.cx.authorize(&cached.plan).ok()?, &frame.run)?;
    let place = format!("SQL function \"{}\" statement 1", routine.name);
    Some(Box::new(move |arguments: &[Datum]| {
        evaluate(arguments).map_err(|error| error.within(place.clone()).without_position())
    }))
}

pub(super) async fn run(
    mut frame: Frame<'_>,
    routine: &Routine,
    body: Body<'_>,
    arguments: Vec<Datum>,
) -> Result<ValueSpool> {
    let values: Vec<Typed> =
        arguments.into_iter().zip(routine.arguments()).map(|(value, own)| Typed::new(value, own.ty.clone())).collect();
    let names = Names::Parameters(routine, body.is_stored);
    let is_void = routine.result.id == TypeId::VOID;
    let collations = &routine.collation.clone().map(|own| vec![Some(own); values.len()]).unwrap_or_default();
    let mut last = Output::default();
    frame.control = None;
    for (index, statement) in body.statements.iter().enumerate() {
        frame.check_interrupt().await?;
        let source = Source {
            statement,
            text: body.text,
            part: None,
            slot: &body.plans[index],
            names,
            values: &values,
            collations,
            row_ids: RowIds::None,
        };
        let max_rows = (index + 1 == body.statements.len() && !routine.returns_set && !is_void).then_some(1);
        let place = || format!("SQL function \"{}\" statement {}", routine.name, index + 1);
        frame.apply_pending_settings();
        let is_postponed = statements::try_postpone(&frame, &source, &|| vec![place()]).await;
        if is_postponed.map_err(|error| error.within(place()))? {
            last = Output::default();
            continue;
        }
        last = statements::run(&mut frame, &source, max_rows).await.map_err(|error| error.within(place()))?;
    }
    if is_void {
        return Ok(ValueSpool::default());
    }
    let has_fields = routines::returns_fields(routine, last.columns.as_deref())?;
    let columns = last.columns.unwrap_or_default();
    let mut results = ValueSpool::default();
    for row in last.rows {
        let mut row = row?;
        let value =
            if has_fields { Typed::row(&columns, row)? } else { Typed::new(row.pop(), columns.fields[0].ty.clone()) };
        let value = if value.ty.is_partition_of(&routine.result) {
            convert::by_plan(&mut frame, value, &routine.result).await?
        } else {
            if !has_fields && value.ty.id == TypeId::RECORD && value.ty.row.is_some() {
                routines::returns_fields(routine, value.ty.row.as_deref())?;
            }
            convert::to(&mut frame, value, &routine.result).await?
        };
        if !routine.returns_set {
            return Ok(ValueSpool::of(vec![value]));
        }
        results.push(value, &frame.run)?;
    }
    Ok(results)
}
