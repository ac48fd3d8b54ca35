//! The rows in the frame of a window function.
//!
//! Invariant: the rows of a partition are visited in order, so both ends of the frame only move forward.

use super::expression::evaluate;
use super::machine::Machine;
use super::spool::RowBuffer;
use crate::algebra::{Frame, FrameBound, FrameExclusion, FrameOffset, FrameUnit, Order};
use crate::catalog::TypeId;
use crate::functions::{self, Call, Implementation};
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result};
use std::ops::Range;

/// The rows of one partition, and the position of the current row among them.
pub(super) struct Partition {
    pub rows: RowBuffer,
    /// The position of the first sort key's value in a row. The number of the row's peer group follows it.
    sort_value: usize,
    order: Order,
    pub current: usize,
    /// The rows with the same sort keys as the current one, and the number of that group, counted from 1.
    pub peers: Range<usize>,
    pub group: i64,
}

impl Partition {
    pub fn new(rows: RowBuffer, sort_value: usize, order: Order) -> Self {
        Partition { rows, sort_value, order, current: 0, peers: 0..0, group: 0 }
    }

    pub fn clear(&mut self) {
        self.rows.clear();
        (self.current, self.peers, self.group) = (0, 0..0, 0);
    }

    /// Finds the peers of the current row, which is the first of its group.
    pub async fn start_group(&mut self) -> Result<()> {
        self.group += 1;
        self.peers = self.current..self.find_group(self.current + 1, self.group + 1).await?;
        Ok(())
    }

    /// Returns the first index from `row` on that is not in a group before `group`.
    async fn find_group(&mut self, mut row: usize, group: i64) -> Result<usize> {
        while row < self.rows.len() && self.rows.read(row).await?[self.sort_value + 1].get::<i64>()? < group {
            row += 1;
        }
        Ok(row)
    }
}

/// One end of a frame.
struct Edge<'a> {
    bound: &'a FrameBound<FrameOffset>,
    distance: Datum,
    /// For RANGE with an offset, the code that compares with it.
    in_range: Option<Implementation>,
    is_end: bool,
    /// The index of the frame's first row, or that after its last row.
    position: usize,
}

/// A frame with evaluated offsets, which several calls can share.
pub(super) struct Frames<'a> {
    pub frame: &'a Frame<FrameOffset>,
    start: Edge<'a>,
    end: Edge<'a>,
    /// The row for which the edges have been moved.
    row: Option<usize>,
}

impl<'a> Frames<'a> {
    pub async fn new(m: &mut Machine<'a>, frame: &'a Frame<FrameOffset>) -> Result<Self> {
        Ok(Frames { frame, start: Edge::new(m, frame, false).await?, end: Edge::new(m, frame, true).await?, row: None })
    }

    /// Prepares for another partition.
    pub fn reset(&mut self) {
        (self.start.position, self.end.position, self.row) = (0, 0, None);
    }

    /// Returns the frame of the current row. An exclusion can split it into three parts.
    pub async fn of(&mut self, m: &mut Machine<'_>, partition: &mut Partition) -> Result<[Range<usize>; 3]> {
        let row = partition.current;
        if self.row.replace(row) != Some(row) {
            self.start.position = self.start.locate(m, self.frame.unit, partition).await?;
            self.end.position = self.end.locate(m, self.frame.unit, partition).await?;
        }
        let start = self.start.position;
        let end = self.end.position.max(self.start.position);
        let (excluded, kept) = match self.frame.exclusion {
            FrameExclusion::NoOthers => return Ok([start..end, 0..0, 0..0]),
            FrameExclusion::CurrentRow => (row..row + 1, 0..0),
            FrameExclusion::Group => (partition.peers.clone(), 0..0),
            FrameExclusion::Ties => (partition.peers.clone(), row..row + 1),
        };
        Ok([start..excluded.start, kept, excluded.end..end]
            .map(|part| part.start.clamp(start, end)..part.end.clamp(start, end)))
    }
}

impl<'a> Edge<'a> {
    async fn new(m: &mut Machine<'a>, frame: &'a Frame<FrameOffset>, is_end: bool) -> Result<Self> {
        let (bound, which) = if is_end { (&frame.end, "ending") } else { (&frame.start, "starting") };
        let mut distance = Datum::Null;
        let mut in_range = None;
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

    /// Returns the position for the current row.
    async fn locate(&self, m: &mut Machine<'_>, unit: FrameUnit, partition: &mut Partition) -> Result<usize> {
        let steps = match (self.bound, unit) {
            (FrameBound::UnboundedPreceding, _) => return Ok(0),
            (FrameBound::UnboundedFollowing, _) => return Ok(partition.rows.len()),
            (FrameBound::CurrentRow, FrameUnit::Rows) => 0,
            (FrameBound::CurrentRow, _) => return Ok(self.of_peers(partition)),
            (FrameBound::Preceding(offset) | FrameBound::Following(offset), FrameUnit::Range) => {
                return self.search(m, offset, partition).await;
            }
            (FrameBound::Preceding(_), _) => -self.distance.get::<i64>()?,
            (FrameBound::Following(_), _) => self.distance.get::<i64>()?,
        };
        let steps = steps.saturating_add(i64::from(self.is_end));
        if unit == FrameUnit::Rows {
            return Ok(steps.saturating_add(partition.current as i64).clamp(0, partition.rows.len() as i64) as usize);
        }
        partition.find_group(self.position, steps.saturating_add(partition.group)).await
    }

    fn of_peers(&self, partition: &Partition) -> usize {
        if self.is_end { partition.peers.end } else { partition.peers.start }
    }

    /// Implements [`Edge::locate`] for RANGE with an offset.
    async fn search(&self, m: &mut Machine<'_>, offset: &FrameOffset, partition: &mut Partition) -> Result<usize> {
        let Some(Implementation::Scalar(in_range)) = self.in_range else {
            return Err(Error::internal("a RANGE frame has no in_range function"));
        };
        let descending = partition.order.descending;
        let at = partition.sort_value;
        let subtract = matches!(self.bound, FrameBound::Preceding(_)) != descending;
        let less = self.is_end != descending;
        let current = partition.rows.read(partition.current).await?[at].clone();
        let mut arguments = [Datum::Null, current, self.distance.clone(), subtract.into(), less.into()];
        for position in self.position..partition.rows.len() {
            m.step().await?;
            arguments[0] = partition.rows.read(position).await?[at].clone();
            // NULL is at no finite distance from other values, so the offset does not matter.
            let precedes_edge = if arguments[0].is_null() || arguments[1].is_null() {
                position < self.of_peers(partition)
            } else {
                let inside = in_range(&Call {
                    name: "in_range",
                    arguments: &arguments,
                    argument_types: offset.in_range.map_or(&[], |function| &function.arguments),
                    result_type: &TypeId::BOOL.into(),
                    variadic: false,
                    environment: m.environment,
                })?;
                inside.get::<bool>()? == self.is_end
            };
            if !precedes_edge {
                return Ok(position);
            }
        }
        Ok(partition.rows.len())
    }
}
