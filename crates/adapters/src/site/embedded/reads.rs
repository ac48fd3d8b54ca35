//! Chooses the view in which a branch reads a replica: its snapshot, or the state at its
//! [time](super::EmbeddedReads::read_at).
//!
//! Invariant: a scan has the time and the branch's own writes of its call, however long it waits before its first row.

use super::EmbeddedBranch;
use atoll_model::Result;
use atoll_ports::site::Replica;
use atoll_storage::kv::PastView;
use atoll_storage::rows::TableCodec;
use atoll_storage::{Space, View};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryFutureExt as _};
use std::pin::pin;
use std::sync::Arc;

impl EmbeddedBranch {
    /// Returns `None` if the branch reads the replica in its snapshot.
    pub(super) fn past_view(&self, space: &Arc<Space>, replica: &Replica) -> Option<PastView> {
        if replica.table.leaderless().is_some() { None } else { self.txn.past_view(space, replica.fragment.0) }
    }

    /// See [`PastView::open`].
    pub(super) fn open_past(&self, past: PastView) -> impl Future<Output = Result<View>> + Send + use<> {
        let waits = self.commit_waits.get_or_init(Arc::default).clone();
        async move { waits.count(pin!(past.open())).await }
    }

    pub(super) async fn view(&self, space: &Arc<Space>, replica: &Replica) -> Result<View> {
        match self.past_view(space, replica) {
            Some(past) => self.open_past(past).await,
            None => Ok(self.txn.view(space)),
        }
    }

    /// Starts a scan. One at a past time opens its view when it is first polled.
    pub(super) fn start_scan<T: 'static>(
        &self,
        replica: &Replica,
        scan: impl FnOnce(Arc<TableCodec>, View) -> Result<BoxStream<'static, Result<T>>> + Send + 'static,
    ) -> Result<BoxStream<'static, Result<T>>> {
        let (space, codec) = self.space_and_codec_for_read(replica)?;
        let Some(past) = self.past_view(&space, replica) else { return scan(codec, self.txn.view(&space)) };
        let opening = self.open_past(past);
        let started = async move { opening.await.and_then(|view| scan(codec, view)) };
        Ok(started.try_flatten_stream().boxed())
    }
}
