//! Repeats a statement outside a transaction block whose commit has failed because a node went away.
//!
//! Invariant: a statement is repeated only if it was its whole transaction, returned no rows, and certainly did not
//! commit. The client may already have its row count, so the repetition commits only if it has the same count.

use super::block::Replay;
use super::bound::Portal;
use super::run::{Runner, is_failover};
use crate::statement::interrupted;
use atoll_model::{ErrorKind, Result};
use atoll_ports::interrupt::interruptible;
use atoll_ports::session::Execution;
use std::pin::pin;

/// Maximum number of repetitions.
const MAX_REPLAYS: u32 = 3;

impl Replay {
    /// Commits the statement's transaction, or that of a repetition. The caller must end the block afterwards.
    pub(super) async fn commit(self, mut runner: Runner<'_>) -> Result<()> {
        let mut replays = 0;
        loop {
            let Err(error) = runner.block.commit().await else { return Ok(()) };
            // A site that stays unavailable would make every attempt wait.
            let limit = if error.kind() == ErrorKind::SiteUnavailable { 1 } else { MAX_REPLAYS };
            if replays >= limit || !is_failover(runner.block, &error) || !Box::pin(self.repeat(&mut runner)).await? {
                return Err(error);
            }
            replays += 1;
        }
    }

    /// Runs the statement in a new transaction. Returns true if it has the same result.
    async fn repeat(&self, runner: &mut Runner<'_>) -> Result<bool> {
        let state = runner.block.state.clone();
        let timeout = runner.block.settings().statement_timeout();
        let portal = Portal::new(&self.prepared, &self.params)?;
        let notices = state.notices.lock().len();
        let result = interruptible(pin!(runner.run(portal)), interrupted(&state.canceller, timeout)).await;
        // The client has the notices of the first attempt.
        state.notices.lock().truncate(notices);
        Ok(matches!(result?, Execution::Done { rows, .. } if rows == self.rows))
    }
}
