//! The sources from which scans get their rows, and the observer that counts them for EXPLAIN ANALYZE.

pub(super) mod lookup;
pub(super) mod mixed_order;
pub(super) mod observer;
pub(super) mod row_source;
