//! The results that a client fetches in parts, with a row limit in the extended query protocol.
//!
//! Invariant: such a result shows the database as of its statement. Its query continues only as rows are fetched, so the
//! remaining rows are spooled before another statement can write or take a newer snapshot.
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
    results: Vec<Suspended>,
}

struct Suspended {
    /// The remaining rows, until their portal is closed.
    rows: Weak<Mutex<BatchStream>>,
    space: Arc<dyn SpillSpace>,
}

impl Suspended {
    fn is_open(&self) -> bool {
        self.rows.strong_count() > 0
    }
}

impl SuspendedResults {
    /// Takes the remaining rows of a result, and returns the stream from which the client gets them.
    pub(super) fn add(&mut self, rows: BatchStream, space: Arc<dyn SpillSpace>) -> BatchStream {
        let rows = Arc::new(Mutex::new(rows));
        self.results.retain(Suspended::is_open);
        self.results.push(Suspended { rows: Arc::downgrade(&rows), space });
        stream::poll_fn(move |context| rows.lock().poll_next_unpin(context)).boxed()
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.results.iter().any(Suspended::is_open)
    }

    /// Forgets all results, because their portals end with the transaction.
    pub(super) fn clear(&mut self) {
        self.results.clear();
    }

    /// Runs all queries to their end. A portal whose query fails or is interrupted cannot be fetched again.
    pub(super) async fn materialize(&mut self) -> Result<()> {
        while let Some(Suspended { rows, space }) = self.results.pop() {
            let Some(rows) = rows.upgrade() else { continue };
            let failure = Error::new(ErrorKind::NotInPrerequisiteState, "portal cannot be run");
            let mut query = std::mem::replace(&mut *rows.lock(), stream::iter([Err(failure)]).boxed());
            let mut spool = Spool::<ArrowBatches>::default();
            while let Some(batch) = query.try_next().await? {
                spool.push(batch, &*space)?;
            }
            *rows.lock() = stream::iter(spool).boxed();
        }
        Ok(())
    }
}
