//! The queries on this node that count their rows, including those that sessions of other nodes have shipped.

use atoll_query::access::RunningQuery;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// The queries with the process IDs of their sessions, oldest first. Each registration removes those that have ended.
#[derive(Default)]
pub(crate) struct RunningQueries(Mutex<Vec<(i32, Weak<dyn RunningQuery>)>>);

impl RunningQueries {
    pub(crate) fn register(&self, process_id: i32, query: Weak<dyn RunningQuery>) {
        let mut queries = self.0.lock();
        queries.retain(|(_, earlier)| earlier.strong_count() > 0);
        queries.push((process_id, query));
    }

    /// Returns the queries that have not ended, oldest first.
    pub(super) fn list(&self) -> Vec<(i32, Arc<dyn RunningQuery>)> {
        self.0.lock().iter().filter_map(|(process_id, query)| Some((*process_id, query.upgrade()?))).collect()
    }
}
