//! Grouping and aggregates.
//!
//! Invariant: the input is read once, and each row is added to one group of every grouping set.

use super::buffer::{self, Usage};
use super::cursor::{Cursor, Operator};
use super::expression::{allows, evaluate, evaluate_all};
use super::machine::Machine;

use super::routine::DefinedAggregate;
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
        let Some((set, group)) = self.groups.next() else { return Ok(false) };
        group.finish(m, self.aggregate, set).await.map(|()| true)
    }
}

/// Opens an aggregate with one grouping set, whose input has the rows of each group adjacent.
pub(super) fn open_grouped<'a>(input: Cursor<'a>, aggregate: &'a Aggregate) -> Cursor<'a> {
    Cursor::new(AdjacentGroups { aggregate, input: Some(input), pending: None })
}

struct AdjacentGroups<'a> {
    aggregate: &'a Aggregate,
    /// `None` after the last row.
    input: Option<Cursor<'a>>,
    /// The first row of the next group.
    pending: Option<InputRow>,
}

impl<'a> AdjacentGroups<'a> {
    async fn next_row(&mut self, m: &mut Machine<'a>) -> Result<Option<InputRow>> {
        let Some(input) = self.input.as_mut().filter(|_| self.pending.is_none()) else {
            return Ok(self.pending.take());
        };
        if input.advance(m).await? {
            return InputRow::read(m, self.aggregate).await.map(Some);
        }
        self.input = None;
        Ok(None)
    }
}

#[dyn_async]
impl<'a> Operator<'a> for AdjacentGroups<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let (aggregate, Some(first)) = (self.aggregate, self.next_row(m).await?) else { return Ok(false) };
        let (key, mut usage) = (buffer::key(first.keys.iter())?, m.usage());
        let mut group = Group::new(aggregate, first.keys.clone())?;
        group.add(m, aggregate, &first, &mut usage)?;
        while let Some(row) = self.next_row(m).await? {
            if buffer::key(row.keys.iter())? != key {
                self.pending = Some(row);
                break;
            }
            group.add(m, aggregate, &row, &mut usage)?;
        }
        group.finish(m, aggregate, &aggregate.sets[0]).await.map(|()| true)
    }
}

/// What an aggregate reads from one row.
struct InputRow {
    keys: Vec<Datum>,
    /// For each call, the result of [`row_of`].
    calls: Vec<Option<Vec<Datum>>>,
}

impl InputRow {
    async fn read<'a>(m: &mut Machine<'a>, aggregate: &'a Aggregate) -> Result<InputRow> {
        let (mut keys, mut calls) = (Vec::new(), Vec::new());
        for (_, key) in &aggregate.keys {
            keys.push(evaluate(m, key).await?);
        }
        for (_, call) in &aggregate.calls {
            calls.push(row_of(m, call).await?);
        }
        Ok(InputRow { keys, calls })
    }
}

struct Group {
    /// The values of all keys in the group's first row.
    keys: Vec<Datum>,
    states: Vec<State>,
}

impl Group {
    fn new(aggregate: &Aggregate, keys: Vec<Datum>) -> Result<Group> {
        Ok(Group { keys, states: aggregate.calls.iter().map(|(_, call)| State::new(call)).collect::<Result<_>>()? })
    }

    fn add(&mut self, m: &Machine<'_>, aggregate: &Aggregate, row: &InputRow, usage: &mut Usage) -> Result<()> {
        for ((state, (_, call)), values) in self.states.iter_mut().zip(&aggregate.calls).zip(&row.calls) {
            match (state, values) {
                (_, None) => {}
                (State::Running(running), Some(values)) => running.add(m, &call.call, values, &call.ty)?,
                (State::Collecting(collected), Some(values)) => {
                    collected.push(values.clone());
                    usage.add(&[], values)?;
                }
            }
        }
        Ok(())
    }

    /// Writes the group's result to the output columns.
    async fn finish<'a>(self, m: &mut Machine<'a>, aggregate: &'a Aggregate, set: &[usize]) -> Result<()> {
        for (index, ((column, _), value)) in aggregate.keys.iter().zip(self.keys).enumerate() {
            m.set(*column, if set.contains(&index) { value } else { Datum::Null });
        }
        for (column, keys) in &aggregate.groupings {
            m.set(*column, Datum::Int4(Aggregate::grouping(set, keys)));
        }
        for ((column, call), state) in aggregate.calls.iter().zip(self.states) {
            let direct = evaluate_all(m, &call.direct_arguments).await?;
            let result = state.finish(m, call, &direct).await?;
            m.set(*column, result);
        }
        Ok(())
    }
}

/// Returns the groups of each set, in the order of their first rows.
async fn read_groups<'a>(
    m: &mut Machine<'a>,
    mut input: Cursor<'a>,
    aggregate: &'a Aggregate,
    usage: &mut Usage,
) -> Result<Vec<Vec<Group>>> {
    let mut sets: Vec<(Vec<Group>, HashMap<_, usize>)> = aggregate.sets.iter().map(|_| Default::default()).collect();

    while input.advance(m).await? {
        let row = InputRow::read(m, aggregate).await?;
        for (set, (groups, by_key)) in aggregate.sets.iter().zip(&mut sets) {
            let index = *by_key.entry(buffer::key(set.iter().map(|key| &row.keys[*key]))?).or_insert(groups.len());
            if index == groups.len() {
                groups.push(Group::new(aggregate, row.keys.clone())?);
                usage.add(&[], &row.keys)?;
                row.calls.iter().try_for_each(|values| usage.add(&[], values.as_deref().unwrap_or_default()))?;
            }
            groups[index].add(m, aggregate, &row, usage)?;
        }
    }
    for (set, (groups, _)) in aggregate.sets.iter().zip(&mut sets) {
        if set.is_empty() && groups.is_empty() {
            groups.push(Group::new(aggregate, vec![Datum::Null; aggregate.keys.len()])?);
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
pub(super) enum Running {
    BuiltIn { accumulator: Box<dyn Accumulator>, accepts_nulls: bool },
    Defined(Box<DefinedAggregate>),
}

impl Running {
    pub fn new(call: &FunctionCall) -> Result<Running> {
        match call.code {
            Some(Implementation::Aggregate { new, accepts_nulls }) => {
                Ok(Running::BuiltIn { accumulator: new(), accepts_nulls })
            }
            None if call.routine.is_some() => Ok(Running::Defined(Box::default())),
            _ => Err(Error::unsupported(format!("aggregate {:?} is not supported", call.function))),
        }
    }

    pub fn add(&mut self, m: &Machine<'_>, call: &FunctionCall, arguments: &[Datum], ty: &Type) -> Result<()> {
        match self {
            Running::BuiltIn { accepts_nulls: false, .. } if arguments.iter().any(Datum::is_null) => {}
            Running::BuiltIn { accumulator, .. } => accumulator.add(&scalar::invocation(m, call, arguments, ty))?,
            Running::Defined(defined) => defined.queued.push(arguments.to_vec()),
        }
        Ok(())
    }

    /// Returns true if [`Running::merge`] works for this aggregate.
    pub fn can_merge(&self) -> bool {
        matches!(self, Running::BuiltIn { accumulator, .. } if accumulator.mergeable_state().is_some())
    }

    /// Adds the rows of another state of the same call.
    pub fn merge(&mut self, later: &Running) -> Result<()> {
        match (self, later) {
            (Running::BuiltIn { accumulator, .. }, Running::BuiltIn { accumulator: later, .. }) => {
                accumulator.merge(later.as_ref())
            }
            _ => Err(Error::internal("a user-defined aggregate cannot merge its states")),
        }
    }

    pub async fn finish(
        &mut self,
        m: &mut Machine<'_>,
        call: &FunctionCall,
        direct: &[Datum],
        ty: &Type,
    ) -> Result<Datum> {
        match (self, call.routine.as_ref().and_then(|call| call.steps.as_ref())) {
            (Running::BuiltIn { accumulator, .. }, _) => accumulator.finish(&scalar::invocation(m, call, direct, ty)),
            (Running::Defined(defined), Some(steps)) => Box::pin(defined.finish(m, steps)).await,
            (Running::Defined(_), None) => Err(Error::internal("an aggregate has no transition function")),
        }
    }
}

enum State {
    Running(Running),
    /// The rows of an aggregate with DISTINCT or ORDER BY, which are sorted at the end, or of a user-defined one.
    Collecting(Vec<Vec<Datum>>),
}

impl State {
    fn new(call: &AggregateCall) -> Result<State> {
        Ok(if call.distinct || !call.order_by.is_empty() || call.call.routine.is_some() {
            State::Collecting(Vec::new())
        } else {
            State::Running(Running::new(&call.call)?)
        })
    }

    async fn finish(self, m: &mut Machine<'_>, call: &AggregateCall, direct: &[Datum]) -> Result<Datum> {
        let rows = match self {
            State::Running(mut running) => return running.finish(m, &call.call, direct, &call.ty).await,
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
        running.finish(m, &call.call, direct, &call.ty).await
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
