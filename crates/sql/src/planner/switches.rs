//! PostgreSQL's `enable_` settings. The planner uses what is switched off only if it has no alternative.

/// The access paths and methods that the planner may choose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Switches {
    /// Scans of all rows.
    pub seqscan: bool,
    /// Scans of a range of the primary key or of an index, including index-only scans.
    pub indexscan: bool,
    /// Scans that read only an index.
    pub indexonlyscan: bool,
    /// Unions and intersections of indexes, and scans of inverted indexes.
    pub bitmapscan: bool,
    /// Nested loops, with or without lookups.
    pub nestloop: bool,
    /// Hash joins.
    pub hashjoin: bool,
    /// Merge joins.
    pub mergejoin: bool,
    /// Sorts.
    pub sort: bool,
}

impl Default for Switches {
    fn default() -> Self {
        Switches {
            seqscan: true,
            indexscan: true,
            indexonlyscan: true,
            bitmapscan: true,
            nestloop: true,
            hashjoin: true,
            mergejoin: true,
            sort: true,
        }
    }
}
