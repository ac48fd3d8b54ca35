//! A conditional insert that is a transaction of its own, so that a site can execute it in one round trip.

use atoll_model::{Row, Value};
use serde::{Deserialize, Serialize};

/// Rows that are inserted only if another row of the replica is unchanged. Replica groups append to their logs with it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GuardedInsert {
    /// A row that must exist with exactly these values. It stays locked until the commit.
    pub guard: Row,
    /// The key of a further row that must exist.
    pub predecessor: Option<Vec<Value>>,
    /// The rows to insert.
    pub rows: Vec<Row>,
}
