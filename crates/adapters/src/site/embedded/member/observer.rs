//! Lets the readers of a member follow its position without a request.

use super::Member;
use super::progress::Progress;
use atoll_macros::dyn_async;
use atoll_ports::group::{MemberPosition, MemberWatch};
use std::sync::Weak;
use std::sync::atomic::Ordering;

/// It does not keep a purged member open.
pub(super) struct Observer(pub(super) Weak<Member>);

fn applied(progress: &Progress) -> Option<u64> {
    progress.applied.filter(|_| !progress.is_stopped).map(|applied| applied.index)
}

#[dyn_async]
impl MemberWatch for Observer {
    fn position(&self) -> Option<MemberPosition> {
        let member = self.0.upgrade()?;
        let applied = applied(&member.progress.borrow())?;
        Some(MemberPosition { revision: member.revision.load(Ordering::SeqCst), applied })
    }

    fn has_backlog(&self) -> bool {
        let Some(member) = self.0.upgrade() else { return false };
        let applied = member.progress.borrow().position().index;
        applied < member.log().last
    }

    async fn wait_until_applied(&self, index: u64) {
        let Some(mut receiver) = self.0.upgrade().map(|member| member.progress.subscribe()) else { return };
        // This fails only if the member is gone.
        let _ = receiver.wait_for(|progress| applied(progress).is_none_or(|applied| applied >= index)).await;
    }
}
