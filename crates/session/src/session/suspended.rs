//! The results that a client fetches in parts, with a row limit in the extended query protocol.
//!
//! Invariant: such a result shows the database as of its statement. Its query continues only as rows are fetched, so
//! the remaining rows are spooled before another statement can write or take a newer snapshot.
//! Test: `suspended_portal_misses_later_changes`.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::BatchStream;
use atoll_ports::spool::{SpillSpace, Spool};
use atoll_query::read::ArrowBatches;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// The results whose queries may still be running.
#[derive(Default)]
pub(super) struct SuspendedResults {
    results: Vec<(Weak<Mutex<BatchStream>>, Origin)>,
}

/// What is known about the statement of a result.
pub(super) struct Origin {
    pub(super) space: Arc<dyn SpillSpace>,
    /// The number of savepoints that precede it.
    pub(super) savepoint_depth: usize,
    /// True if an error can leave a part of its effects, and must therefore fail the transaction at once.
    pub(super) has_effects: bool,
}

impl SuspendedResults {
    /// Takes the remaining rows of a result, and returns the stream from which the client gets them.
    pub(super) fn add(&mut self, rows: BatchStream, origin: Origin) -> BatchStream {
        let rows = Arc::new(Mutex::new(rows));
        self.results.retain(|(rows, _)| rows.strong_count() > 0);
        self.results.push((Arc::downgrade(&rows), origin));
        stream::poll_fn(move |context| rows.lock().poll_next_unpin(context)).boxed()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.results.iter().all(|(rows, _)| rows.strong_count() == 0)
    }

    /// Ends the queries that follow at least `savepoint_depth` savepoints.
    pub(super) fn close_from(&mut self, savepoint_depth: usize) {
        let closed = self.results.extract_if(.., |(_, origin)| origin.savepoint_depth >= savepoint_depth);
        for rows in closed.filter_map(|(rows, _)| rows.upgrade()) {
            drop(take_query(&rows));
        }
    }

    /// Passes the results of released savepoints to the innermost of the `remaining` ones.
    pub(super) fn release_savepoints(&mut self, remaining: usize) {
        for (_, origin) in &mut self.results {
            origin.savepoint_depth = origin.savepoint_depth.min(remaining);
        }
    }

    /// Runs all queries to their end. The error of a query without effects is kept for the fetch that reaches it,
    /// because the client may never ask for those rows.
    pub(super) async fn materialize(&mut self) -> Result<()> {
        while let Some((rows, origin)) = self.results.pop() {
            let Some(rows) = rows.upgrade() else { continue };
            let mut query = take_query(&rows);
            let mut spool = Spool::<ArrowBatches>::default();
            let error = loop {
                match query.try_next().await {
                    Ok(Some(batch)) => spool.push(batch, &*origin.space)?,
                    Ok(None) => break None,
                    Err(error) if origin.has_effects => return Err(error),
                    Err(error) => break Some(error),
                }
            };
            *rows.lock() = stream::iter(spool).chain(stream::iter(error.map(Err))).boxed();
        }
        Ok(())
    }
}

/// Removes the query of a result, whose next fetch then fails.
fn take_query(rows: &Mutex<BatchStream>) -> BatchStream {
    let closed = Error::new(ErrorKind::InvalidCursorName, "portal has been closed");
    std::mem::replace(&mut *rows.lock(), stream::iter([Err(closed)]).boxed())
}
