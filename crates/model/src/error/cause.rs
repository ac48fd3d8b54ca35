//! The causes of errors, for code that must distinguish errors of the same kind.

/// Why an operation failed, in more detail than the kind of its error.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Cause {
    /// No code needs more than the kind.
    #[default]
    Other,
    /// A row has changed since the transaction's snapshot.
    ConcurrentUpdate,
    /// The member of a replica group that ran the transaction is no longer the leader.
    LeaderChange,
    /// The work in progress has exhausted a server's memory. Unlike a fixed limit, a shortage can end.
    MemoryShortage,
    /// A node does not know the number of a table definition. The request had no effect.
    UnknownDefinition,
    /// A site is unavailable, and the message names it.
    SiteOutage,
    /// A replica group or one of its members is unavailable, although the group's host works.
    GroupOutage,
    /// A replica of a leaderless table has not caught up yet, but its transfer advances.
    CatchingUp,
    /// An unqualified name matches no column. This cause is not sent to other nodes.
    UnknownColumn,
    /// A datetime template has a separator that the SQL standard forbids. This cause is not sent to other nodes.
    InvalidSeparator,
    /// A run has far exceeded its estimate, and starts again with another plan. This cause is not sent to other nodes.
    Overrun,
    /// An expression has written to a table while it filled a shadow column. This cause is not sent to other nodes.
    SideEffect,
}
