//! The state that a branch keeps between the steps of an index build.

use atoll_model::{FragmentId, IndexId, SiteId};
use atoll_storage::rows::{EntrySort, IndexBuild};

pub(super) struct RunningBuild {
    pub(super) target: (SiteId, FragmentId, IndexId),
    pub(super) work: Work,
}

pub(super) enum Work {
    Write(Box<IndexBuild>),
    Sort(Box<EntrySort>),
}
