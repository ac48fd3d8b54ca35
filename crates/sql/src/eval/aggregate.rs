//! Grouping and aggregates.
//!
//! Groups are kept in a hash table. Once that is full, the rows of further groups are sorted by their keys instead. The
//! arguments that DISTINCT and ORDER BY collect spill separately, because one group can have too many.
//!
//! Invariant: the input is read once, and each row is added to one group of every grouping set. A group gets its
//! rows in the order of the input.

use super::buffer::{self, Usage};
use super::cursor::{Cursor, Operator};
use super::expression::{allows, evaluate, evaluate_all};
use super::key_table::KeyTable;
use super::machine::Machine;
use super::routine::DefinedAggregate;
use super::sorter::{Sorted, Sorter};
use super::{percentile, scalar};
use crate::algebra::{Aggregate, AggregateCall, AggregateSteps, ArgumentOrder, FunctionCall, Order};
use crate::catalog::FunctionKind;
use crate::functions::{Accumulator, Implementation};
use crate::types::{Datum, Type};
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};

pub(super) fn open<'a>(input: Cursor<'a>, aggregate: &'a Aggregate) -> Cursor<'a> {
    Cursor::new(Aggregation { aggregate, input, groups: None })
}

struct Aggregation<'a> {
    aggregate: &'a Aggregate,
    input: Cursor<'a>,
    /// Present once the run has read its input.
    groups: Option<Cursor<'a>>,
}

#[dyn_async]
impl<'a> Operator<'a> for Aggregation<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let groups = match &mut self.groups {
            Some(groups) => groups,
            unread => unread.insert(Box::pin(read_input(m, &mut self.input, self.aggregate)).await?),
        };
        groups.advance(m).await
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        self.groups.as_mut()?.try_advance(m)
    }

    fn end_run(&mut self) -> bool {
        self.groups = None;
        self.input.end_run()
    }

    fn rebind(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        self.input.rebind(m)
    }
}

/// Reads all rows, and returns a cursor over their groups.
async fn read_input<'a>(m: &mut Machine<'a>, input: &mut Cursor<'a>, aggregate: &'a Aggregate) -> Result<Cursor<'a>> {
    let mut usage = m.usage();
    let mut collected = Collected::new(m);
    let mut deferred = None::<Sorter>;
    let mut sets = read_groups(m, input, aggregate, &mut usage, &mut collected, &mut deferred).await?;
    if collected.sorter.is_some() {
        Box::pin(collected.take_all(m, aggregate, &mut sets)).await?;
    }
    let spilled = collected.finish(m).await?;
    let groups: Vec<Group> = sets.into_iter().flat_map(|(groups, _)| groups).collect();
    let groups = Groups { aggregate, groups: groups.into_iter(), spilled, _collected: collected.usage };
    let groups = Cursor::new(groups).holding(usage);
    let Some(deferred) = deferred else { return Ok(groups) };
    let input = Box::pin(deferred.finish(m)).await?;
    Ok(Cursor::chain([groups, Cursor::new(AdjacentGroups { aggregate, input, pending: None })]))
}

struct Groups<'a> {
    aggregate: &'a Aggregate,
    groups: std::vec::IntoIter<Group>,
    /// The result of [`Collected::finish`].
    spilled: Option<Sorted>,
    _collected: Usage,
}

#[dyn_async]
impl<'a> Operator<'a> for Groups<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let Some(group) = self.groups.next() else { return Ok(false) };
        group.finish(m, self.aggregate, &mut self.spilled).await.map(|()| true)
    }

    fn try_next(&mut self, _m: &mut Machine<'a>) -> Option<bool> {
        self.groups.as_slice().is_empty().then_some(false)
    }
}

struct AdjacentGroups<'a> {
    aggregate: &'a Aggregate,
    /// The [flattened](InputRow::flatten) rows of the groups that did not fit in the hash table.
    input: Sorted,
    /// The first row of the next group.
    pending: Option<(Vec<u8>, InputRow)>,
}

impl<'a> AdjacentGroups<'a> {
    /// Returns the next row with its [`group_key`].
    async fn next_row(&mut self, m: &mut Machine<'a>) -> Result<Option<(Vec<u8>, InputRow)>> {
        if self.pending.is_some() {
            return Ok(self.pending.take());
        }
        m.step().await?;
        let Some((key, values)) = self.input.next(m).await? else { return Ok(None) };
        Ok(Some((key, InputRow::restore(self.aggregate, values)?)))
    }
}

#[dyn_async]
impl<'a> Operator<'a> for AdjacentGroups<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let (aggregate, Some((key, mut row))) = (self.aggregate, self.next_row(m).await?) else { return Ok(false) };
        let set = key.first_chunk().copied().map_or(0, usize::from_be_bytes);
        let mut group = Group::new(aggregate, set, 0, row.keys.clone())?;
        let mut collected = Collected::new(m);
        loop {
            if group.add(m, aggregate, &row, &mut collected.usage)? {
                Box::pin(collected.take(m, aggregate, &mut group)).await?;
            }
            self.pending = self.next_row(m).await?;
            let Some((_, next)) = self.pending.take_if(|(next, _)| *next == key) else { break };
            row = next;
        }
        if collected.sorter.is_some() {
            Box::pin(collected.take(m, aggregate, &mut group)).await?;
        }
        let mut spilled = collected.finish(m).await?;
        group.finish(m, aggregate, &mut spilled).await.map(|()| true)
    }
}

/// Sets `key` to the index of a grouping set, followed by the key of the row's group in that set.
fn group_key(aggregate: &Aggregate, set: usize, row: &InputRow, key: &mut Vec<u8>) -> Result<()> {
    key.clear();
    key.reserve(2 * buffer::INITIAL_KEY_BYTES);
    key.extend(set.to_be_bytes());
    aggregate.sets[set].iter().try_for_each(|index| row.keys[*index].append_key(key))
}

/// The rows in [`State::Collecting`] of some groups.
struct Collected {
    /// The memory of those that are in their states.
    usage: Usage,
    /// The others. A key is [`Group::prefix`] followed by [`sort_key`].
    sorter: Option<Sorter>,
}

impl Collected {
    fn new(m: &Machine<'_>) -> Self {
        Collected { usage: m.usage(), sorter: None }
    }

    /// Moves the rows of a group to the sorter. The caller must do this for all groups, because it clears the usage.
    async fn take(&mut self, m: &mut Machine<'_>, aggregate: &Aggregate, group: &mut Group) -> Result<()> {
        self.usage.clear();
        let sorter = self.sorter.get_or_insert_with(|| Sorter::new(m.usage()));
        for (index, (_, call)) in aggregate.calls.iter().enumerate() {
            let State::Collecting(rows) = &mut group.states[index] else { continue };
            for row in std::mem::take(rows) {
                let key = [group.prefix(index), sort_key(call, &row)?].concat();
                sorter.push(m, key, row).await?;
            }
        }
        Ok(())
    }

    async fn take_all(&mut self, m: &mut Machine<'_>, aggregate: &Aggregate, sets: &mut [GroupTable]) -> Result<()> {
        for (groups, _) in sets {
            for group in groups {
                m.step().await?;
                self.take(m, aggregate, group).await?;
            }
        }
        Ok(())
    }

    /// Returns the rows in the sorter, if there is one. They are in the order in which the groups are finished.
    async fn finish(&mut self, m: &mut Machine<'_>) -> Result<Option<Sorted>> {
        let Some(sorter) = self.sorter.take() else { return Ok(None) };
        Box::pin(sorter.finish(m)).await.map(Some)
    }
}

/// What an aggregate reads from one row.
#[derive(Default)]
struct InputRow {
    keys: Vec<Datum>,
    /// For each call, the arguments and sort values, or `None` if the filter rejects the row.
    calls: Vec<Option<Vec<Datum>>>,
}

impl InputRow {
    /// Replaces the values with those of the current row, and reuses their vectors.
    async fn read<'a>(&mut self, m: &mut Machine<'a>, aggregate: &'a Aggregate) -> Result<()> {
        self.keys.clear();
        for (_, key) in &aggregate.keys {
            self.keys.push(evaluate(m, key).await?);
        }
        self.calls.resize(aggregate.calls.len(), None);
        for (index, (_, call)) in aggregate.calls.iter().enumerate() {
            if !allows(m, call.filter.as_ref()).await? {
                self.calls[index] = None;
                continue;
            }
            let values = self.calls[index].get_or_insert_default();
            values.clear();
            for expr in call.call.arguments.iter().chain(&call.sort_values) {
                values.push(evaluate(m, expr).await?);
            }
        }
        Ok(())
    }

    /// Returns the keys, and for each call either NULL, or the number of its values followed by them.
    fn flatten(&self) -> Vec<Datum> {
        let mut values = self.keys.clone();
        for call in &self.calls {
            values.push(call.as_ref().map_or(Datum::Null, |call| Datum::Int8(call.len() as i64)));
            values.extend(call.iter().flatten().cloned());
        }
        values.shrink_to_fit();
        values
    }

    /// Undoes [`InputRow::flatten`].
    fn restore(aggregate: &Aggregate, values: Vec<Datum>) -> Result<InputRow> {
        let mut values = values.into_iter();
        let mut row = InputRow { keys: values.by_ref().take(aggregate.keys.len()).collect(), calls: Vec::new() };
        while let Some(count) = values.next() {
            let count = count.get::<Option<i64>>()?;
            row.calls.push(count.map(|count| values.by_ref().take(count as usize).collect()));
        }
        Ok(row)
    }
}

struct Group {
    /// The index of the grouping set.
    set: usize,
    /// The position among the groups of that set.
    index: usize,
    /// The values of all keys in the group's first row.
    keys: Vec<Datum>,
    states: Vec<State>,
}

impl Group {
    fn new(aggregate: &Aggregate, set: usize, index: usize, keys: Vec<Datum>) -> Result<Group> {
        let states = aggregate.calls.iter().map(|(_, call)| State::new(call)).collect::<Result<_>>()?;
        Ok(Group { set, index, keys, states })
    }

    /// Adds a row. Returns true if the collected rows, which `usage` counts, must spill.
    fn add(&mut self, m: &Machine<'_>, aggregate: &Aggregate, row: &InputRow, usage: &mut Usage) -> Result<bool> {
        let mut is_full = false;
        for ((state, (_, call)), values) in self.states.iter_mut().zip(&aggregate.calls).zip(&row.calls) {
            match (state, values) {
                (_, None) => {}
                (State::Running(running), Some(values)) => running.add_built_in(m, &call.call, values, &call.ty)?,
                (State::Collecting(collected), Some(values)) => {
                    collected.push(values.clone());
                    let counted = usage.add(&[], values);
                    is_full |= m.must_spill(usage, counted)?;
                }
            }
        }
        Ok(is_full)
    }

    /// Returns the bytes that identify the spilled rows of one call.
    fn prefix(&self, call: usize) -> Vec<u8> {
        [self.set, self.index, call].map(usize::to_be_bytes).concat()
    }

    /// Writes the group's result to the output columns. If `spilled` is present, it has all collected rows.
    async fn finish<'a>(
        mut self,
        m: &mut Machine<'a>,
        aggregate: &'a Aggregate,
        spilled: &mut Option<Sorted>,
    ) -> Result<()> {
        let set = aggregate.sets[self.set].as_slice();
        for (index, ((column, _), value)) in aggregate.keys.iter().zip(std::mem::take(&mut self.keys)).enumerate() {
            m.set(*column, if set.contains(&index) { value } else { Datum::Null });
        }
        for (column, keys) in &aggregate.groupings {
            m.set(*column, Datum::Int4(Aggregate::grouping(set, keys)));
        }
        let states = std::mem::take(&mut self.states);
        for (index, ((column, call), state)) in aggregate.calls.iter().zip(states).enumerate() {
            let direct = evaluate_all(m, &call.direct_arguments).await?;
            let result = match state {
                State::Running(mut running) => running.finish(m, &call.call, &direct, &call.ty).await?,
                State::Collecting(rows) => {
                    let mut own = sort_collected(call, rows)?;
                    let prefix = if spilled.is_some() { self.prefix(index) } else { Vec::new() };
                    let rows = spilled.as_mut().unwrap_or(&mut own);
                    Box::pin(aggregate_sorted(m, call, &direct, rows, &prefix)).await?
                }
            };
            m.set(*column, result);
        }
        Ok(())
    }
}

/// The groups of one set in the order of their first rows, and their indexes by [`group_key`].
type GroupTable = (Vec<Group>, KeyTable);

/// Returns the groups of each set that fit in memory, and adds the rows of the others to `deferred`.
async fn read_groups<'a>(
    m: &mut Machine<'a>,
    input: &mut Cursor<'a>,
    aggregate: &'a Aggregate,
    usage: &mut Usage,
    collected: &mut Collected,
    deferred: &mut Option<Sorter>,
) -> Result<Vec<GroupTable>> {
    let mut sets: Vec<GroupTable> = aggregate.sets.iter().map(|_| Default::default()).collect();
    let mut row = InputRow::default();
    let mut key = Vec::<u8>::new();
    while input.advance(m).await? {
        row.read(m, aggregate).await?;
        let mut is_full = false;
        for (set, (groups, by_key)) in sets.iter_mut().enumerate() {
            let has_keys = !aggregate.sets[set].is_empty();
            let known = if has_keys {
                group_key(aggregate, set, &row, &mut key)?;
                by_key.find(&key)
            } else {
                groups.first().map(|only| only.index)
            };
            // The first group is never deferred, because an empty set without a group gets one below.
            if let Some(sorter) = deferred.as_mut()
                && !groups.is_empty()
                && known.is_none()
            {
                Box::pin(sorter.push(m, key.clone(), row.flatten())).await?;
                continue;
            }
            let index = known.unwrap_or(groups.len());
            if known.is_none() {
                if has_keys {
                    by_key.insert(&key);
                }
                groups.push(Group::new(aggregate, set, index, row.keys.clone())?);
                let counted = count_group(usage, &row);
                if m.must_spill(usage, counted)? && deferred.is_none() {
                    *deferred = Some(Sorter::new(m.usage()));
                }
            }
            is_full |= groups[index].add(m, aggregate, &row, &mut collected.usage)?;
        }
        if is_full {
            Box::pin(collected.take_all(m, aggregate, &mut sets)).await?;
        }
    }
    for (set, (groups, _)) in sets.iter_mut().enumerate() {
        if aggregate.sets[set].is_empty() && groups.is_empty() {
            groups.push(Group::new(aggregate, set, 0, vec![Datum::Null; aggregate.keys.len()])?);
        }
    }
    Ok(sets)
}

/// Counts the memory of a new group, whose states are assumed to be as large as their first arguments.
fn count_group(usage: &mut Usage, row: &InputRow) -> Result<()> {
    usage.add(&[], &row.keys)?;
    row.calls.iter().try_for_each(|values| usage.add(&[], values.as_deref().unwrap_or_default()))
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

    #[inline]
    pub async fn add(
        &mut self,
        m: &mut Machine<'_>,
        call: &FunctionCall,
        arguments: &[Datum],
        ty: &Type,
    ) -> Result<()> {
        match self {
            Running::BuiltIn { .. } => self.add_built_in(m, call, arguments, ty),
            Running::Defined(defined) => Box::pin(defined.add(m, steps_of(call)?, arguments)).await,
        }
    }

    pub fn add_built_in(&mut self, m: &Machine<'_>, call: &FunctionCall, arguments: &[Datum], ty: &Type) -> Result<()> {
        match self {
            Running::BuiltIn { accepts_nulls: false, .. } if arguments.iter().any(Datum::is_null) => {}
            Running::BuiltIn { accumulator, .. } => accumulator.add(&scalar::invocation(m, call, arguments, ty))?,
            Running::Defined(_) => return Err(Error::internal("a user-defined aggregate may have to wait")),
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
        match self {
            Running::BuiltIn { .. } => self.finish_built_in(m, call, direct, ty),
            Running::Defined(defined) => Box::pin(defined.finish(m, steps_of(call)?)).await,
        }
    }

    pub fn finish_built_in(
        &mut self,
        m: &Machine<'_>,
        call: &FunctionCall,
        direct: &[Datum],
        ty: &Type,
    ) -> Result<Datum> {
        match self {
            Running::BuiltIn { accumulator, .. } => accumulator.finish(&scalar::invocation(m, call, direct, ty)),
            Running::Defined(_) => Err(Error::internal("a user-defined aggregate may have to wait")),
        }
    }
}

fn steps_of(call: &FunctionCall) -> Result<&AggregateSteps> {
    let Some(steps) = call.routine.as_ref().and_then(|call| call.steps.as_ref()) else {
        return Err(Error::internal("an aggregate has no transition function"));
    };
    Ok(steps)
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
}

fn sort_collected(call: &AggregateCall, rows: Vec<Vec<Datum>>) -> Result<Sorted> {
    rows.into_iter().map(|row| Ok((sort_key(call, &row)?, row))).collect::<Result<Vec<_>>>().map(Sorted::of)
}

/// Aggregates the next rows whose keys are `prefix` followed by their [`sort_key`].
async fn aggregate_sorted(
    m: &mut Machine<'_>,
    call: &AggregateCall,
    direct: &[Datum],
    rows: &mut Sorted,
    prefix: &[u8],
) -> Result<Datum> {
    if call.call.function.kind == FunctionKind::Hypothetical {
        let own = [prefix.to_vec(), sort_key(call, direct)?].concat();
        return hypothetical(m, call.call.function.name, rows, prefix, own).await;
    }
    if rows.is_spilled() && percentile::applies_to(call) {
        return Box::pin(percentile::compute(m, call, direct, rows, prefix)).await;
    }
    let mut running = Running::new(&call.call)?;
    let mut previous = None::<Vec<u8>>;
    while let Some((key, row)) = rows.next_if(m, |row| row.0.starts_with(prefix)).await? {
        if call.distinct && previous.as_ref() == Some(&key) {
            continue;
        }
        previous = Some(key);
        let arguments = &row[..call.call.arguments.len()];
        running.add(m, &call.call, arguments, &call.ty).await?;
    }
    running.finish(m, &call.call, direct, &call.ty).await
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

/// Returns the rank that a row with the key `own` would have among the next rows whose keys start with `prefix`.
async fn hypothetical(
    m: &mut Machine<'_>,
    function: &str,
    rows: &mut Sorted,
    prefix: &[u8],
    own: Vec<u8>,
) -> Result<Datum> {
    let mut total = 0_i64;
    let mut before = 0_i64;
    let mut peers = 0_i64;
    let mut distinct_before = 0_i64;
    let mut previous = None::<Vec<u8>>;
    while let Some((key, _)) = rows.next_if(m, |row| row.0.starts_with(prefix)).await? {
        total += 1;
        before += i64::from(key < own);
        peers += i64::from(key == own);
        distinct_before += i64::from(key < own && previous.as_ref() != Some(&key));
        previous = Some(key);
    }
    Ok(match function {
        "rank" => Datum::Int8(before + 1),
        "dense_rank" => Datum::Int8(distinct_before + 1),
        "percent_rank" => Datum::Float8(before as f64 / total.max(1) as f64),
        "cume_dist" => Datum::Float8((before + peers + 1) as f64 / (total + 1) as f64),
        other => return Err(Error::internal(format!("unknown hypothetical-set aggregate {other}"))),
    })
}
