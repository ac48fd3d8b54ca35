//! Aggregates over the frames of a window.
//!
//! An aggregate continues from the previous frame if that has only grown at its end. Otherwise, one whose states can be
//! merged keeps two stacks of states for each part of the frame. Any other reads the whole frame again.
//!
//! Invariant: states are merged in the order of their rows, so a result is that of adding the frame's rows one by one.

use super::aggregate::Running;
use super::buffer::Usage;
use super::machine::Machine;
use crate::algebra::WindowCall;
use crate::types::Datum;
use atoll_model::Result;
use std::ops::Range;

/// The approximate size of a state that can be merged.
const STATE_BYTES: usize = 160;

/// The arguments of a call for the rows of one partition.
pub(super) struct Arguments {
    width: usize,
    values: Vec<Datum>,
    is_accepted: Vec<bool>,
}

impl Arguments {
    pub fn new(width: usize, rows: usize) -> Self {
        Arguments { width, values: Vec::with_capacity(width * rows), is_accepted: Vec::with_capacity(rows) }
    }

    /// Adds the arguments of the next row, which are `None` if the filter rejects it.
    pub fn push(&mut self, values: Option<Vec<Datum>>) {
        self.is_accepted.push(values.is_some());
        self.values.extend(values.unwrap_or_default());
        self.values.resize(self.width * self.is_accepted.len(), Datum::Null);
    }

    /// Adds the arguments of the next row, which are at the given positions of `row`.
    pub fn push_columns(&mut self, row: &[Datum], positions: &[usize]) {
        debug_assert_eq!(positions.len(), self.width);
        self.is_accepted.push(true);
        self.values.extend(positions.iter().map(|position| row[*position].clone()));
    }

    /// Returns `None` if there is no such row, or if the filter rejects it.
    pub fn of(&self, row: usize) -> Option<&[Datum]> {
        self.is_accepted.get(row).filter(|is_accepted| **is_accepted)?;
        Some(&self.values[row * self.width..][..self.width])
    }
}

/// A call with its arguments.
#[derive(Clone, Copy)]
struct Input<'i> {
    call: &'i WindowCall,
    arguments: &'i Arguments,
}

impl Input<'_> {
    async fn add(self, m: &mut Machine<'_>, state: &mut Running, rows: Range<usize>) -> Result<()> {
        for row in rows {
            m.step().await?;
            if let Some(arguments) = self.arguments.of(row) {
                state.add(m, &self.call.call, arguments, &self.call.ty).await?;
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
    usage: Usage,
}

impl<'a> FrameAggregate<'a> {
    pub fn new(call: &'a WindowCall, usage: Usage) -> Result<Self> {
        let (frame, state) = ([0..0, 0..0, 0..0], Running::new(&call.call)?);
        Ok(FrameAggregate { call, frame, state, result: None, parts: Default::default(), usage })
    }

    /// Returns the result for the frame of the next row.
    pub async fn next(
        &mut self,
        m: &mut Machine<'_>,
        arguments: &Arguments,
        frame: [Range<usize>; 3],
    ) -> Result<Datum> {
        let (call, previous) = (self.call, std::mem::replace(&mut self.frame, frame.clone()));
        if let Some(result) = self.result.as_ref().filter(|_| frame == previous) {
            return Ok(result.clone());
        }
        let has_only_grown = frame[0].start == previous[0].start
            && frame[0].end >= previous[0].end
            && previous[1..].iter().all(Range::is_empty);
        let (input, mut missing) = (Input { call, arguments }, frame);
        if has_only_grown {
            missing[0].start = previous[0].end;
        } else {
            self.state = Running::new(&call.call)?;
        }
        let merges = !has_only_grown && self.state.can_merge();
        if merges {
            let bytes = STATE_BYTES * missing.iter().map(Range::len).sum::<usize>();
            self.usage.add_bytes(bytes.saturating_sub(self.usage.bytes()))?;
        }
        for (part, rows) in missing.into_iter().enumerate() {
            if merges && !rows.is_empty() {
                self.parts[part].move_to(m, input, rows).await?;
                self.parts[part].merge_into(&mut self.state)?;
            } else {
                input.add(m, &mut self.state, rows).await?;
            }
        }
        let result = self.state.finish(m, &call.call, &[], &call.ty).await?;
        m.count_value(&result)?;
        self.result = Some(result.clone());
        Ok(result)
    }
}

/// The states for a range of rows whose ends only move forward. Each row is added at most twice.
#[derive(Default)]
struct Queue {
    /// For each row before `middle`, the state of the rows from it to `middle`. The range's first row is last.
    front: Vec<Running>,
    middle: usize,
    /// The state of the rows from `middle` to `end`.
    back: Option<Running>,
    end: usize,
}

impl Queue {
    async fn move_to(&mut self, m: &mut Machine<'_>, input: Input<'_>, rows: Range<usize>) -> Result<()> {
        if rows.start <= self.middle {
            self.front.truncate(self.middle - rows.start);
            let mut back = self.back.take().map_or_else(|| Running::new(&input.call.call), Ok)?;
            input.add(m, &mut back, self.end..rows.end).await?;
            (self.back, self.end) = (Some(back), rows.end);
            return Ok(());
        }
        self.front.clear();
        (self.middle, self.back, self.end) = (rows.end, None, rows.end);
        for row in rows.rev() {
            let mut state = Running::new(&input.call.call)?;
            input.add(m, &mut state, row..row + 1).await?;
            if let Some(later) = self.front.last() {
                state.merge(later)?;
            }
            self.front.push(state);
        }
        Ok(())
    }

    fn merge_into(&self, state: &mut Running) -> Result<()> {
        self.front.last().into_iter().chain(&self.back).try_for_each(|later| state.merge(later))
    }
}
