//! Estimates how long a node's store needs to prepare a large branch, from the time that its build took.

use atoll_model::Result;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// How much slower than the build a prepare may be. It stores the writes again, and also the locks.
const PREPARE_FACTOR: u32 = 10;

/// The duration of a branch's [build](atoll_ports::site::LargeCommits::build_commit).
#[derive(Default)]
pub(super) struct BuildTime(Mutex<Duration>);

impl BuildTime {
    pub(super) async fn measure(&self, build: impl Future<Output = Result<()>>) -> Result<()> {
        let started_at = Instant::now();
        build.await?;
        *self.0.lock() = started_at.elapsed();
        Ok(())
    }

    /// See [`LargeCommits::commit_allowance`](atoll_ports::site::LargeCommits::commit_allowance).
    pub(super) fn commit_allowance(&self) -> Duration {
        *self.0.lock() * PREPARE_FACTOR
    }
}
