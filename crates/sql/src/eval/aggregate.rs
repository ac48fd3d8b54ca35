//! Grouping and aggregates.
//!
//! Invariant: the input is read once, and each row is added to one group of every grouping set.

use super::buffer::{self, Usage};
use super::cursor::{Cursor, Operator};
use super::expression::{allows, evaluate, evaluate_all};
use super::machine::Machine;

use super::scalar;
use crate::algebra::{Aggregate, AggregateCall, ArgumentOrder, Expr, FunctionCall, Order};
use crate::catalog::FunctionKind;
use crate::functions::{Accumulator, Implementation};
use crate::types::{Datum, Type};
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use std::collections::HashMap;

pub(super) async fn open<'a>(m: &mut Machine<'a>, input: Cursor<'a>, aggregate: &'a Aggregate) -> Result<Cursor<'a>> {
    let mut usage = m.usage();
    let sets = aggregate.sets.iter().zip(read_groups(m, input, aggregate, &mut usage).await?);
    let groups: Vec<_> =
        sets.flat_map(|(set, groups)| groups.into_iter().map(|group| (set.as_slice(), group))).collect();
    Ok(Cursor::new(Groups { aggregate, groups: groups.into_iter() }).holding(usage))
}

struct Groups<'a> {
    aggregate: &'a Aggregate,
    /// Each group with its grouping set.
    groups: std::vec::IntoIter<(&'a [usize], Group)>,
}

#[dyn_async]
impl<'a> Operator<'a> for Groups<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let (aggregate, Some((set, group))) = (self.aggregate, self.groups.next()) else { return Ok(false) };
        for (index, ((column, _), value)) in aggregate.keys.iter().zip(group.keys).enumerate() {
            m.set(*column, if set.contains(&index) { value } else { Datum::Null });
        }
        for (column, keys) in &aggregate.groupings {
            m.set(*column, Datum::Int4(Aggregate::grouping(set, keys)));
        }
        for ((column, call), state) in aggregate.calls.iter().zip(group.states) {
            let direct = evaluate_all(m, &call.direct_arguments).await?;
            m.set(*column, state.finish(m, call, &direct)?);
        }
        Ok(true)
    }
}

struct Group {
    /// The values of all keys in the group's first row.
    keys: Vec<Datum>,
    states: Vec<State>,
}

/// Returns the groups of each set, in the order of their first rows.
async fn read_groups<'a>(
    m: &mut Machine<'a>,
    mut input: Cursor<'a>,
    aggregate: &'a Aggregate,
    usage: &mut Usage,
) -> Result<Vec<Vec<Group>>> {
    let new_group = |keys: Vec<Datum>| -> Result<Group> {
        Ok(Group { keys, states: aggregate.calls.iter().map(|(_, call)| State::new(call)).collect::<Result<_>>()? })
    };
    let mut sets: Vec<(Vec<Group>, HashMap<_, usize>)> = aggregate.sets.iter().map(|_| Default::default()).collect();

    while input.advance(m).await? {
        let (mut keys, mut rows) = (Vec::new(), Vec::new());
        for (_, key) in &aggregate.keys {
            keys.push(evaluate(m, key).await?);
        }
        for (_, call) in &aggregate.calls {
            rows.push(row_of(m, call).await?);
        }
        for (set, (groups, by_key)) in aggregate.sets.iter().zip(&mut sets) {
            let index = *by_key.entry(buffer::key(set.iter().map(|key| &keys[*key]))?).or_insert(groups.len());
            if index == groups.len() {
                groups.push(new_group(keys.clone())?);
                usage.add(&[], &keys)?;
                rows.iter().try_for_each(|row| usage.add(&[], row.as_deref().unwrap_or_default()))?;
            }
            for ((state, (_, call)), row) in groups[index].states.iter_mut().zip(&aggregate.calls).zip(&rows) {
                match (state, row) {
                    (_, None) => {}
                    (State::Running(running), Some(row)) => running.add(m, &call.call, row, &call.ty)?,
                    (State::Collecting(collected), Some(row)) => {
                        collected.push(row.clone());
                        usage.add(&[], row)?;
                    }
                }
            }
        }
    }
    for (set, (groups, _)) in aggregate.sets.iter().zip(&mut sets) {
        if set.is_empty() && groups.is_empty() {
            groups.push(new_group(vec![Datum::Null; aggregate.keys.len()])?);
        }
    }
    Ok(sets.into_iter().map(|(groups, _)| groups).collect())
}

/// Returns the arguments and sort values for the current row, or `None` if the filter rejects it.
async fn row_of<'a>(m: &mut Machine<'a>, call: &'a AggregateCall) -> Result<Option<Vec<Datum>>> {
    let Some(mut row) = filtered_arguments(m, &call.call, call.filter.as_ref()).await? else { return Ok(None) };
    row.extend(evaluate_all(m, &call.sort_values).await?);
    Ok(Some(row))
}

pub(super) async fn filtered_arguments<'a>(
    m: &mut Machine<'a>,
    call: &'a FunctionCall,
    filter: Option<&'a Expr>,
) -> Result<Option<Vec<Datum>>> {
    if allows(m, filter).await? { evaluate_all(m, &call.arguments).await.map(Some) } else { Ok(None) }
}

/// An aggregate that receives its rows one at a time.
pub(super) struct Running {
    accumulator: Box<dyn Accumulator>,
    accepts_nulls: bool,
}

impl Running {
    pub fn new(call: &FunctionCall) -> Result<Running> {
        match call.code {
            Some(Implementation::Aggregate { new, accepts_nulls }) => Ok(Running { accumulator: new(), accepts_nulls }),
            _ => Err(Error::unsupported(format!("aggregate {:?} is not supported", call.function))),
        }
    }

    pub fn add(&mut self, m: &Machine<'_>, call: &FunctionCall, arguments: &[Datum], ty: &Type) -> Result<()> {
        if self.accepts_nulls || !arguments.iter().any(Datum::is_null) {
            self.accumulator.add(&scalar::invocation(m, call, arguments, ty))?;
        }
        Ok(())
    }

    pub fn finish(&self, m: &Machine<'_>, call: &FunctionCall, direct_arguments: &[Datum], ty: &Type) -> Result<Datum> {
        self.accumulator.finish(&scalar::invocation(m, call, direct_arguments, ty))
    }
}

enum State {
    Running(Running),
    /// The rows of an aggregate with DISTINCT or ORDER BY, which are sorted at the end.
    Collecting(Vec<Vec<Datum>>),
}

impl State {
    fn new(call: &AggregateCall) -> Result<State> {
        Ok(if call.distinct || !call.order_by.is_empty() {
            State::Collecting(Vec::new())
        } else {
            State::Running(Running::new(&call.call)?)
        })
    }

    fn finish(self, m: &Machine<'_>, call: &AggregateCall, direct: &[Datum]) -> Result<Datum> {
        let rows = match self {
            State::Running(running) => return running.finish(m, &call.call, direct, &call.ty),
            State::Collecting(rows) => rows,
        };
        let mut rows = rows.into_iter().map(|row| Ok((sort_key(call, &row)?, row))).collect::<Result<Vec<_>>>()?;
        rows.sort_by(|(a, _), (b, _)| a.cmp(b));
        if call.distinct {
            rows.dedup_by(|(a, _), (b, _)| a == b);
        }
        if call.call.function.kind == FunctionKind::Hypothetical {
            let keys: Vec<&[u8]> = rows.iter().map(|(key, _)| key.as_slice()).collect();
            return hypothetical(call.call.function.name, &keys, &sort_key(call, direct)?);
        }
        let mut running = Running::new(&call.call)?;
        for (_, row) in rows {
            running.add(m, &call.call, &row[..call.call.arguments.len()], &call.ty)?;
        }
        running.finish(m, &call.call, direct, &call.ty)
    }
}

/// With DISTINCT, the key includes all arguments, so that duplicates are adjacent.
fn sort_key(call: &AggregateCall, row: &[Datum]) -> Result<Vec<u8>> {
    let arguments =
        (0..row.len()).filter(|_| call.distinct).map(|index| ArgumentOrder { index, order: Order::default() });
    let mut key = Vec::new();
    for ArgumentOrder { index, order } in call.order_by.iter().copied().chain(arguments) {
        buffer::append_sort_key(&row[index], order, &mut key)?;
    }
    Ok(key)
}

/// Returns the rank that a row with the key `own` would have among rows with the sorted `keys`.
fn hypothetical(function: &str, keys: &[&[u8]], own: &[u8]) -> Result<Datum> {
    let before = &keys[..keys.partition_point(|key| *key < own)];
    Ok(match function {
        "rank" => Datum::Int8(before.len() as i64 + 1),
        "dense_rank" => Datum::Int8(before.chunk_by(|a, b| a == b).count() as i64 + 1),
        "percent_rank" => Datum::Float8(before.len() as f64 / keys.len().max(1) as f64),
        "cume_dist" => Datum::Float8((keys.partition_point(|key| *key <= own) + 1) as f64 / (keys.len() + 1) as f64),
        other => return Err(Error::internal(format!("unknown hypothetical-set aggregate {other}"))),
    })
}
