//! Aggregates over the frames of a window.
//!
//! An aggregate continues from the previous frame if that has only grown at its end. Otherwise, one whose states can be
//! merged keeps two stacks of states for each part of the frame. One with an inverse transition function removes the rows
//! that have left the frame. Any other reads the whole frame again.
//!
//! Invariant: states are merged in the order of their rows, so a result is that of adding the frame's rows one by one.

use super::aggregate::Running;
use super::machine::Machine;
use super::spool::RowBuffer;
use crate::algebra::WindowCall;
use crate::types::Datum;
use atoll_model::Result;
use std::ops::Range;

/// The number of rows up to which adding them again costs less than merging states.
const MAX_REREAD_ROWS: usize = 8;
/// The number of rows that share a state in a [`Queue`] until the start of the frame reaches them.
const BLOCK_ROWS: usize = 1024;

/// Where the rows of a partition have the arguments of a call.
pub(super) struct Arguments {
    pub positions: Range<usize>,
    /// The position of a value that is NULL if the filter rejects the row. Absent if the arguments are input columns.
    pub marker: Option<usize>,
}

/// A call with its arguments.
struct Input<'i> {
    call: &'i WindowCall,
    arguments: &'i Arguments,
    rows: &'i mut RowBuffer,
}

impl Input<'_> {
    /// Removes the oldest rows from a state. Returns false if the aggregate must start again instead.
    async fn remove(&mut self, m: &mut Machine<'_>, state: &mut Running, rows: Range<usize>) -> Result<bool> {
        let steps = self.call.call.routine.as_ref().and_then(|call| call.steps.as_ref());
        let (Running::Defined(state), Some(steps)) = (state, steps) else { return Ok(false) };
        for index in rows {
            m.step().await?;
            let row = self.rows.read(index).await?;
            if self.arguments.marker.is_none_or(|marker| !row[marker].is_null())
                && !Box::pin(state.remove(m, steps, &row[self.arguments.positions.clone()])).await?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn add(&mut self, m: &mut Machine<'_>, state: &mut Running, rows: Range<usize>) -> Result<()> {
        for index in rows {
            m.step().await?;
            let row = self.rows.read(index).await?;
            if self.arguments.marker.is_none_or(|marker| !row[marker].is_null()) {
                state.add(m, &self.call.call, &row[self.arguments.positions.clone()], &self.call.ty).await?;
            }
        }
        Ok(())
    }
}

/// One aggregate over one partition.
pub(super) struct FrameAggregate<'a> {
    call: &'a WindowCall,
    /// The previous frame, with its state and its result.
    frame: [Range<usize>; 3],
    state: Running,
    result: Option<Datum>,
    parts: [Queue; 3],
}

impl<'a> FrameAggregate<'a> {
    pub fn new(call: &'a WindowCall) -> Result<Self> {
        let frame = [0..0, 0..0, 0..0];
        let state = Running::new(&call.call)?;
        Ok(FrameAggregate { call, frame, state, result: None, parts: Default::default() })
    }

    /// Returns the result for the frame of the next row.
    pub async fn next(
        &mut self,
        m: &mut Machine<'_>,
        arguments: &Arguments,
        rows: &mut RowBuffer,
        frame: [Range<usize>; 3],
    ) -> Result<Datum> {
        let call = self.call;
        let previous = std::mem::replace(&mut self.frame, frame.clone());
        if call.call.arguments.is_empty() && call.filter.is_none() && call.call.routine.is_none() {
            // Only `count(*)` has no arguments.
            return Ok(Datum::Int8(frame.iter().map(Range::len).sum::<usize>() as i64));
        }
        if let Some(result) = self.result.as_ref().filter(|_| frame == previous) {
            return Ok(result.clone());
        }
        let mut continues = frame[0].end >= previous[0].end && previous[1..].iter().all(Range::is_empty);
        let mut input = Input { call, arguments, rows };
        let start = frame[0].start;
        let mut missing = frame;
        if continues && start != previous[0].start {
            continues =
                previous[0].contains(&start) && input.remove(m, &mut self.state, previous[0].start..start).await?;
        }
        if continues {
            missing[0].start = previous[0].end;
        } else {
            self.state = Running::new(&call.call)?;
        }
        let merges = !continues && self.state.can_merge();
        for (part, rows) in missing.into_iter().enumerate() {
            if merges && rows.len() > MAX_REREAD_ROWS {
                self.parts[part].move_to(m, &mut input, rows).await?;
                self.parts[part].merge_into(&mut self.state)?;
            } else if !rows.is_empty() {
                input.add(m, &mut self.state, rows).await?;
            }
        }
        let result = self.state.finish(m, &call.call, &[], &call.ty).await?;
        m.count_value(&result)?;
        self.result = Some(result.clone());
        Ok(result)
    }
}

/// The states for a range of rows whose ends only move forward. Each row is added at most three times.
#[derive(Default)]
struct Queue {
    /// Some rows before `middle`, each with the state of the rows from it to `middle`. The range's first row is last.
    front: Vec<(usize, Running)>,
    middle: usize,
    /// The state of the rows from `middle` to `end`.
    back: Option<Running>,
    end: usize,
}

impl Queue {
    async fn move_to(&mut self, m: &mut Machine<'_>, input: &mut Input<'_>, rows: Range<usize>) -> Result<()> {
        if rows.start <= self.middle {
            let mut back = self.back.take().map_or_else(|| Running::new(&input.call.call), Ok)?;
            input.add(m, &mut back, self.end..rows.end).await?;
            self.back = Some(back);
        } else {
            (self.middle, self.back) = (rows.end, None);
        }
        self.end = rows.end;
        while self.front.pop_if(|(row, _)| *row < rows.start).is_some() {}
        let mut covered = self.front.last().map_or(self.middle, |(row, _)| *row);
        while covered > rows.start {
            let first = covered - if covered - rows.start > BLOCK_ROWS { BLOCK_ROWS } else { 1 };
            let mut state = Running::new(&input.call.call)?;
            input.add(m, &mut state, first..covered).await?;
            if let Some((_, later)) = self.front.last() {
                state.merge(later)?;
            }
            self.front.push((first, state));
            covered = first;
        }
        Ok(())
    }

    fn merge_into(&self, state: &mut Running) -> Result<()> {
        let front = self.front.last().map(|(_, front)| front);
        front.into_iter().chain(&self.back).try_for_each(|later| state.merge(later))
    }
}
