//! The time from which a cluster's commits have timestamps. The commits of earlier releases are visible at all times.
//!
//! Invariant: the time is stored before any node joins the term, so every commit of the term has a timestamp.

use crate::cluster::term::Links;
use crate::metadata::persist;
use atoll_model::{CommitTime, Error, ErrorKind, Result};
use atoll_ports::site::{BranchOptions, Site};

const FORMAT: u32 = 1;

/// Returns the time. If a new or upgraded cluster has none, the node that begins the term stores the present.
///
/// # Errors
/// `NotInPrerequisiteState` if an earlier release has begun the term without timestamps.
pub(crate) async fn start_of_timestamps(links: &dyn Links, home: &dyn Site) -> Result<CommitTime> {
    let branch = home.begin(BranchOptions::default()).await?;
    if let Some(since) =
        persist::read::<CommitTime>(&*branch, "start of commit timestamps", persist::TIMESTAMPS_SINCE, FORMAT)?
    {
        return Ok(since);
    }
    if !links.begins_term() {
        let message = "cannot join a running cluster that has not finished its upgrade to release 0.4.0";
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .hint("Stop all nodes, and start them on this release."));
    }
    let since = CommitTime::at(links.cluster_time());
    persist::write(&*branch, persist::TIMESTAMPS_SINCE, FORMAT, &since)?;
    branch.commit().await.map(|_| since)
}
