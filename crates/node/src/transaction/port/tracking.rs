//! Implements [`ReadTracking`]: the fragments that a statement has read, by which a cache validates its result.

use crate::transaction::Txn;
use atoll_macros::dyn_async;
use atoll_model::Result;
use atoll_ports::cluster::{FragmentRef, FragmentVersion, ReadTracking};

#[dyn_async]
impl ReadTracking for Txn {
    fn start_recording_reads(&self) {
        self.usage().start_recording();
    }

    fn recorded_reads(&self) -> Vec<FragmentRef> {
        self.usage().recorded_fragments()
    }

    async fn versions(&self, fragments: &[FragmentRef]) -> Result<Option<Vec<FragmentVersion>>> {
        self.reader().versions_of(fragments).await
    }
}
