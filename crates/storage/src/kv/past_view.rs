//! Opens a view at a past time, once the commits that it must contain have finished.

use std::sync::Arc;

use atoll_model::{CommitTime, Result};

use super::prepared::PreparedSummary;
use super::shared::Shared;
use super::undo::Past;
use super::view::View;

/// A transaction's writes so far, and the fragment that it is about to read at a past time.
pub struct PastView {
    pub(crate) shared: Arc<Shared>,
    pub(crate) view: View,
    pub(crate) fragment: u32,
    pub(crate) at: CommitTime,
}

impl PastView {
    /// Waits for the store's commits in progress that the time may include, and returns a view of the fragment.
    ///
    /// # Errors
    /// `SnapshotTooOld` below the horizon, `SerializationFailure` if the replica was replaced after the time, or
    /// `SiteUnavailable` if a commit stays in doubt.
    pub async fn open(self) -> Result<View> {
        let PastView { shared, view, fragment, at } = self;
        let may_precede = |prepared: &PreparedSummary| prepared.clock < at && prepared.fragments.contains(&fragment);
        let has_prepared = || shared.prepared.lock().values().any(may_precede);
        shared.undo.clock.await_commits(at, has_prepared, &shared.write_error).await?;
        let snapshot = shared.published.load_full();
        let past = Past::find(&shared.undo, &snapshot, &view.space, fragment, at)?.map(Arc::new);
        Ok(View { snapshot, past, ..view })
    }
}
