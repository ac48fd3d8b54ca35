//! The fragments that a statement has read, by which a cache validates its result.

use super::reads::FragmentRef;
use crate::replica::FragmentVersion;
use atoll_macros::dyn_async;
use atoll_model::Result;

/// Records the fragments that a statement reads, and returns their versions.
#[dyn_async]
pub trait ReadTracking: Send + Sync {
    /// Starts recording the fragments that the statement reads.
    fn start_recording_reads(&self);

    /// Returns the recorded fragments, without duplicates.
    fn recorded_reads(&self) -> Vec<FragmentRef>;

    /// Returns the versions of `fragments` in the statement's snapshot. Equal versions imply equal rows.
    ///
    /// Requires a `ReadCommitted` transaction that has written nothing and has called
    /// [`Self::start_recording_reads`]. Returns `None` if a version is unknown, for example because a fragment
    /// may be changing concurrently.
    ///
    /// # Errors
    /// Any error from the sites.
    async fn versions(&self, fragments: &[FragmentRef]) -> Result<Option<Vec<FragmentVersion>>>;
}
