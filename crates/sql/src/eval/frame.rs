//! The rows in the frame of a window function.
//!
//! Invariant: the rows of a partition are visited in order, so both ends of the frame only move forward.

use super::expression::evaluate;
use super::machine::Machine;
use crate::algebra::{Frame, FrameBound, FrameExclusion, FrameOffset, FrameUnit, Order};
use crate::catalog::TypeId;
use crate::functions::{self, Call, Implementation};
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result};
use std::ops::Range;

/// The order of the rows in one partition.
#[derive(Default)]
pub(super) struct Partition {
    /// For each row, the index of its peer group: the rows with the same sort keys.
    pub group_of: Vec<usize>,
    /// The index of each group's first row, followed by the number of rows.
    pub group_starts: Vec<usize>,
    /// The value of the first sort key for each row, and its direction.
    pub values: Vec<Datum>,
    pub order: Order,
}

impl Partition {
    pub fn len(&self) -> usize {
        self.group_of.len()
    }

    pub fn peers(&self, row: usize) -> Range<usize> {
        self.group_starts[self.group_of[row]]..self.group_starts[self.group_of[row] + 1]
    }
}

/// One end of a frame.
#[derive(Clone)]
struct Edge<'a> {
    bound: &'a FrameBound<FrameOffset>,
    distance: Datum,
    /// For RANGE with an offset, the code that compares with it.
    in_range: Option<Implementation>,
    is_end: bool,
    /// For RANGE with an offset, the result for the previous row.
    position: usize,
}

/// A frame with evaluated offsets. It serves one partition.
#[derive(Clone)]
pub(super) struct Frames<'a> {
    frame: &'a Frame<FrameOffset>,
    start: Edge<'a>,
    end: Edge<'a>,
}

impl<'a> Frames<'a> {
    pub async fn new(m: &mut Machine<'a>, frame: &'a Frame<FrameOffset>) -> Result<Self> {
        Ok(Frames { frame, start: Edge::new(m, frame, false).await?, end: Edge::new(m, frame, true).await? })
    }

    /// Returns the frame of `row`. An exclusion can split it into three parts.
    pub fn of(&mut self, m: &Machine<'_>, partition: &Partition, row: usize) -> Result<[Range<usize>; 3]> {
        let start = self.start.locate(m, self.frame.unit, partition, row)?;
        let end = self.end.locate(m, self.frame.unit, partition, row)?.max(start);
        let (excluded, kept) = match self.frame.exclusion {
            FrameExclusion::NoOthers => return Ok([start..end, 0..0, 0..0]),
            FrameExclusion::CurrentRow => (row..row + 1, 0..0),
            FrameExclusion::Group => (partition.peers(row), 0..0),
            FrameExclusion::Ties => (partition.peers(row), row..row + 1),
        };
        Ok([start..excluded.start, kept, excluded.end..end]
            .map(|part| part.start.clamp(start, end)..part.end.clamp(start, end)))
    }
}

impl<'a> Edge<'a> {
    async fn new(m: &mut Machine<'a>, frame: &'a Frame<FrameOffset>, is_end: bool) -> Result<Self> {
        let (bound, which) = if is_end { (&frame.end, "ending") } else { (&frame.start, "starting") };
        let (mut distance, mut in_range) = (Datum::Null, None);
        if let FrameBound::Preceding(offset) | FrameBound::Following(offset) = bound {
            distance = evaluate(m, &offset.distance).await?;
            in_range = offset.in_range.and_then(functions::lookup);
            if distance.is_null() {
                let message = format!("frame {which} offset must not be null");
                return Err(Error::new(ErrorKind::NullValueNotAllowed, message));
            }
            if frame.unit != FrameUnit::Range && distance.get::<i64>()? < 0 {
                let message = format!("frame {which} offset must not be negative");
                return Err(Error::new(ErrorKind::InvalidFrameOffset, message));
            }
        }
        Ok(Edge { bound, distance, in_range, is_end, position: 0 })
    }

    /// Returns the index of the frame's first row, or that after its last row.
    fn locate(&mut self, m: &Machine<'_>, unit: FrameUnit, partition: &Partition, row: usize) -> Result<usize> {
        let steps = match (self.bound, unit) {
            (FrameBound::UnboundedPreceding, _) => return Ok(0),
            (FrameBound::UnboundedFollowing, _) => return Ok(partition.len()),
            (FrameBound::CurrentRow, _) => 0,
            (FrameBound::Preceding(offset) | FrameBound::Following(offset), FrameUnit::Range) => {
                while self.position < partition.len() && self.is_after(m, offset, partition, row)? {
                    self.position += 1;
                }
                return Ok(self.position);
            }
            (FrameBound::Preceding(_), _) => -self.distance.get::<i64>()?,
            (FrameBound::Following(_), _) => self.distance.get::<i64>()?,
        };
        let moved = |from: usize, last: usize| {
            (from as i64 + i64::from(self.is_end)).saturating_add(steps).clamp(0, last as i64) as usize
        };
        Ok(match unit {
            FrameUnit::Rows => moved(row, partition.len()),
            _ => partition.group_starts[moved(partition.group_of[row], partition.group_starts.len() - 1)],
        })
    }

    /// Returns true if this edge of the frame of `row` is after the row at `self.position`.
    fn is_after(&self, m: &Machine<'_>, offset: &FrameOffset, partition: &Partition, row: usize) -> Result<bool> {
        let (candidate, current) = (&partition.values[self.position], &partition.values[row]);
        // NULL is at no finite distance from other values, so the offset does not matter.
        if candidate.is_null() || current.is_null() {
            let peers = partition.peers(row);
            return Ok(self.position < if self.is_end { peers.end } else { peers.start });
        }
        let Some(Implementation::Scalar(in_range)) = self.in_range else {
            return Err(Error::internal("a RANGE frame has no in_range function"));
        };
        let descending = partition.order.descending;
        let (subtract, less) =
            (matches!(self.bound, FrameBound::Preceding(_)) != descending, self.is_end != descending);
        let inside = in_range(&Call {
            name: "in_range",
            arguments: &[candidate.clone(), current.clone(), self.distance.clone(), subtract.into(), less.into()],
            argument_types: offset.in_range.map_or(&[], |function| &function.arguments),
            result_type: &TypeId::BOOL.into(),
            variadic: false,
            environment: m.environment,
        })?;
        Ok(inside.get::<bool>()? == self.is_end)
    }
}
