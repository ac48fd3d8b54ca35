//! `percentile_disc` and `percentile_cont` over spilled rows, which their accumulators would keep in memory.
//!
//! Invariant: an accumulator still checks each fraction and computes its result, from the one or two rows that decide.

use super::aggregate::Running;
use super::machine::Machine;
use super::sorter::Sorted;
use super::spool::RowBuffer;
use crate::algebra::AggregateCall;
use crate::types::{Array, Datum};
use atoll_model::{Error, Result};

pub(super) fn applies_to(call: &AggregateCall) -> bool {
    call.call.routine.is_none() && matches!(call.call.function.name, "percentile_disc" | "percentile_cont")
}

/// Aggregates the next rows whose keys start with `prefix`.
pub(super) async fn compute(
    m: &mut Machine<'_>,
    call: &AggregateCall,
    direct: &[Datum],
    rows: &mut Sorted,
    prefix: &[u8],
) -> Result<Datum> {
    let mut values = RowBuffer::new(m.usage());
    while let Some((_, row)) = rows.next_if(m, |row| row.0.starts_with(prefix)).await? {
        if !row[0].is_null() {
            values.push(m, row).await?;
        }
    }
    if values.is_empty() {
        return Running::new(&call.call)?.finish(m, &call.call, direct, &call.ty).await;
    }
    let Datum::Array(fractions) = &direct[0] else { return at(m, call, &direct[0], &mut values).await };
    let mut results = Vec::new();
    for fraction in fractions.elements() {
        results.push(at(m, call, fraction, &mut values).await?);
    }
    let element = call.ty.id.element().ok_or_else(|| Error::internal("percentiles have no array type"))?;
    Ok(Array::new(element, fractions.dimensions().to_vec(), results)?.into())
}

async fn at(m: &mut Machine<'_>, call: &AggregateCall, fraction: &Datum, values: &mut RowBuffer) -> Result<Datum> {
    let Some(fraction) = fraction.get::<Option<f64>>()? else { return Ok(Datum::Null) };
    let count = values.len() as f64;
    let position = match call.call.function.name {
        "percentile_disc" => ((fraction * count).ceil() - 1.0).max(0.0),
        _ => fraction * (count - 1.0),
    };
    let (position, fraction) =
        if (0.0..=1.0).contains(&fraction) { (position, position.fract()) } else { (0.0, fraction) };
    let mut running = Running::new(&call.call)?;
    for index in [position.floor(), position.ceil()] {
        let row = values.read(index as usize).await?;
        running.add(m, &call.call, &row[..1], &call.ty).await?;
    }
    running.finish(m, &call.call, &[Datum::Float8(fraction)], &call.ty).await
}
