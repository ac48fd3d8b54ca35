//! The interface of output plugins.

use atoll_model::{Result, Value};
use atoll_ports::slots::{ChangedTable, LogicalMessage, Lsn, SlotEvent, SlotTransaction};

/// What a plugin asks of its decoder.
#[derive(Clone, Copy)]
pub(super) struct Behavior {
    pub(super) is_binary: bool,
    /// True if a transaction without other messages gets none for its start and its commit.
    pub(super) skips_empty_transactions: bool,
    /// True if the changes that subscriptions have applied must be left out or marked.
    pub(super) is_local_only: bool,
}

/// A change to a row that stays within one leaf of its table.
#[derive(Clone, Copy)]
pub(super) enum LeafChange<'a> {
    Insert(&'a [Value]),
    Update { old: &'a [Value], new: &'a [Value] },
    Delete(&'a [Value]),
}

/// A TRUNCATE of tables and partitions.
pub(super) struct Truncation {
    pub(super) lsn: Lsn,
    /// The tables. One with a position stands for its partition at that position.
    pub(super) relations: Vec<(ChangedTable, Option<usize>)>,
    pub(super) cascades: bool,
    pub(super) restarts_identity: bool,
}

impl Truncation {
    /// Returns true if an event can belong to the same statement.
    pub(super) fn is_continued_by(&self, event: &SlotEvent) -> bool {
        matches!(event, SlotEvent::Truncate { cascades, restarts_identity, .. }
            if *cascades == self.cascades && *restarts_identity == self.restarts_identity)
    }
}

/// A message about a change.
pub(super) enum Piece {
    /// A definition that the next change needs.
    Preamble(Vec<u8>),
    Change(Vec<u8>),
    /// The reason why a change is left out. The client gets it as a notice.
    Warning(String),
}

/// Encodes the events of a slot. Any event may be without a message.
pub(super) trait Plugin: Send {
    fn behavior(&self) -> Behavior;

    fn begin(&mut self, transaction: &SlotTransaction) -> Option<Vec<u8>>;

    fn commit(&mut self, transaction: &SlotTransaction) -> Option<Vec<u8>>;

    fn row(
        &mut self,
        lsn: Lsn,
        table: &ChangedTable,
        leaf: Option<usize>,
        change: LeafChange<'_>,
        out: &mut Vec<Piece>,
    ) -> Result<()>;

    fn truncate(&mut self, truncation: &Truncation, out: &mut Vec<Piece>) -> Result<()>;

    fn message(&mut self, lsn: Lsn, message: &LogicalMessage) -> Result<Option<Vec<u8>>>;
}
