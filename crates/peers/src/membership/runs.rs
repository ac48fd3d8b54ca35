//! The runs of this node: each has a number, and those that ended without leaving are counted.
//!
//! Invariant: a number is durable before it is used, so no two runs have the same.

use crate::records::Records;
use atoll_model::{Error, ErrorKind, Result};
use atoll_storage::Store;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

/// The name of its record.
const RUN: &str = "run";

/// One run of a node, as it knows itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Run {
    /// Counts the node's starts. A fresh directory begins with the seconds since 1970, as the node may have had another one before, whose runs are known to have left.
    pub number: u32,
    /// How many of the earlier ones ended without leaving the cluster.
    pub crashes: u32,
    left: bool,
}

impl Run {
    /// Begins the next run of the node whose store this is.
    ///
    /// # Errors
    /// Those of the store; `ProgramLimit` after four billion runs.
    pub async fn begin(store: &Arc<Store>) -> Result<Run> {
        Run::begin_after(store, None).await
    }

    /// As [`Run::begin`], with a number above `known`: the last run that the cluster remembers, which a restored store
    /// has forgotten.
    pub(crate) async fn begin_after(store: &Arc<Store>, known: Option<u32>) -> Result<Run> {
        let records = Records::open(store)?;
        let mut run = match records.read::<Run>(RUN)? {
            None => Run { number: first(), crashes: 0, left: false },
            Some(last) => Run {
                number: last.number.checked_add(1).ok_or_else(exhausted)?,
                crashes: last.crashes.saturating_add(u32::from(!last.left)),
                left: false,
            },
        };
        run.number = run.number.max(known.unwrap_or(0).checked_add(1).ok_or_else(exhausted)?);
        records.write(RUN, &run).await?;
        Ok(run)
    }

    /// Remembers that this run has left the cluster in order, and so does not count as a crash.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn end(self, store: &Arc<Store>) -> Result<()> {
        Records::open(store)?.write(RUN, &Run { left: true, ..self }).await
    }
}

/// Later than the runs of any directory that the node had before. Enough until 2106.
fn first() -> u32 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u32::try_from(since.as_secs()).unwrap_or(u32::MAX / 2).max(1)
}

fn exhausted() -> Error {
    Error::new(ErrorKind::ProgramLimit, "this node was started too often to start again")
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_storage::StoreOptions;

    #[tokio::test]
    async fn runs_are_counted_and_so_are_those_that_did_not_leave() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let mut seen = vec![];
        for leaves in [false, false, true, false] {
            let store = Arc::new(Store::open(dir.path(), StoreOptions::default())?);
            let run = Run::begin(&store).await?;
            seen.push((run.number, run.crashes));
            if leaves {
                run.end(&store).await?;
            }
        }
        let first = seen[0].0;
        assert!(first > 1_000_000_000, "another directory may have had {first} runs");
        assert_eq!(seen, [(first, 0), (first + 1, 1), (first + 2, 2), (first + 3, 2)]);
        Ok(())
    }
}
