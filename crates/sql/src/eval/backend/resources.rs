//! The capabilities through which a backend measures a run of the evaluator, and bounds its time and memory.

use super::reads::TableRows;
use crate::algebra::{ColumnId, Relation};
use atoll_macros::dyn_async;
use atoll_model::Result;
use std::sync::Arc;

/// The executor that the evaluator is a part of.
#[dyn_async]
pub trait Executor: Send {
    /// Returns a meter for a relation that is about to be opened, if the statement is being measured.
    fn meter(&mut self, relation: &Relation) -> Option<Box<dyn Meter>>;

    /// Returns the columns and the rows of a relation if the executor computes it instead of the evaluator.
    fn compute(&mut self, relation: &Relation) -> Option<(Vec<ColumnId>, Box<dyn TableRows>)>;

    /// Lets other tasks run. The evaluator calls this after each thousand steps or so.
    ///
    /// # Errors
    /// They end the statement.
    async fn yield_now(&mut self) -> Result<()>;

    /// Returns the pool that bounds the rows in the evaluator's operators. Without one, a fixed limit applies.
    fn memory_pool(&self) -> Option<Box<dyn MemoryPool>>;

    /// Records that a scan has built a temporary index because it has run far more often than planned.
    fn record_switch_to_hash(&mut self);
}

/// Keeping rows in temporary files.
#[dyn_async]
pub trait Spilling: Send + Sync {
    /// Returns the memory beyond which an operator should spill now.
    fn spill_threshold(&self) -> usize;

    /// Creates an empty spill file.
    ///
    /// # Errors
    /// Those of the file system.
    async fn create_spill_file(&self) -> Result<Arc<dyn SpillFile>>;
}

/// One statement's share of the memory for all statements.
pub trait MemoryPool: Send + Sync {
    /// Sets the size of the share.
    ///
    /// # Errors
    /// 53200 if the share cannot grow to that size.
    fn resize(&self, bytes: usize) -> Result<()>;
}

/// A temporary file for rows that do not fit in memory. Dropping it frees its space.
#[dyn_async]
pub trait SpillFile: Send + Sync {
    /// Appends bytes, and returns their offset.
    ///
    /// # Errors
    /// 53100 if the space for spill files is exhausted, and those of the file system.
    async fn append(&self, bytes: Vec<u8>) -> Result<u64>;

    /// Reads bytes that have been appended.
    ///
    /// # Errors
    /// Those of the file system.
    async fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>>;
}

/// Measures one run of an operator, including its inputs. It is dropped when the run ends.
pub trait Meter: Send {
    /// Called before the operator is opened, and before each row is requested.
    fn resume(&mut self);

    /// Called after each [`Meter::resume`], unless the operator has failed.
    fn pause(&mut self, has_row: bool);
}
