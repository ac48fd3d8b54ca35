//! The rows of one replica, as far as one of its vector indexes reads them.

use super::point::{Distance, Point};
use crate::kv::{KeySpan, Space, StoredValue, View};
use crate::rows::{TableCodec, key_prefix};
use crate::segments::ReplicaRef;
use atoll_model::{Error, Result, Value, VectorIndex, effort};
use std::sync::Arc;

/// The index of a space, the ID of a fragment and the ID of an index.
pub(super) type GraphKey = (u32, u32, u16);

pub(super) struct Source {
    /// Any version of the table's definition that has the index.
    pub(super) codec: Arc<TableCodec>,
    pub(super) space: Arc<Space>,
    pub(super) fragment: u32,
    pub(super) index: VectorIndex,
    /// The position of the index's column.
    position: usize,
}

impl Source {
    pub(super) fn new(replica: ReplicaRef<'_>, index: VectorIndex) -> Result<Source> {
        let table = replica.codec.table();
        let missing = || Error::internal(format!("table \"{}\" has no column {}", table.name, index.column));
        let position = table.position(index.column).ok_or_else(missing)?;
        Ok(Source {
            codec: replica.codec.clone(),
            space: replica.space.clone(),
            fragment: replica.fragment,
            index,
            position,
        })
    }

    pub(super) fn key(&self) -> GraphKey {
        (self.space.index, self.fragment, self.index.id.0)
    }

    /// Returns the span that contains the keys of all rows.
    pub(super) fn span(&self) -> KeySpan {
        KeySpan { lower: key_prefix(self.fragment, 0).into(), upper: key_prefix(self.fragment, 1).into() }
    }

    pub(super) fn file_name(&self) -> String {
        format!("{}-{}-{}.graph", self.space.name(), self.fragment, self.index.id.0)
    }

    /// See [`Point::decode`].
    pub(super) fn decode(&self, vector: &[u8]) -> Option<Point> {
        Point::decode(self.index.format, self.index.distance, vector)
    }

    /// Returns the point by which a graph finds a row, if there is one.
    pub(super) fn point(&self, view: &View, row: &StoredValue) -> Result<Option<Point>> {
        Ok(self.vector(view, row)?.and_then(|vector| self.decode(&vector)))
    }

    /// Returns the exact distance of a row from a [decoded](Source::decode) vector.
    pub(super) fn distance(&self, view: &View, row: &StoredValue, origin: Option<&Point>) -> Result<Distance> {
        let Some(vector) = self.vector(view, row)? else { return Ok(Distance::NULL) };
        let points = self.decode(&vector).zip(origin);
        Ok(points.map_or(Distance::UNDEFINED, |(point, origin)| origin.distance(&point, self.index.distance)))
    }

    fn vector(&self, view: &View, row: &StoredValue) -> Result<Option<Vec<u8>>> {
        let value = self.codec.read_column(view, row.payload(), self.position)?;
        effort::add_rows_read(1);
        effort::add_bytes(value.size());
        match value {
            Value::Bytea(vector) => Ok(Some(vector)),
            Value::Null => Ok(None),
            _ => {
                Err(Error::internal(format!("a vector index of table \"{}\" has no vectors", self.codec.table().name)))
            }
        }
    }
}
