//! Reads what each member of a group holds of a fragment, for the scrub.

use crate::sites::groups::replication::check::MemberSnapshots;
use crate::sites::groups::site::GroupSite;
use atoll_model::{Result, SiteId};
use atoll_ports::digest::Digest;
use atoll_ports::site::Replica;

/// Returns each member's digest of a replica, at the same log index.
pub(crate) async fn member_digests(site: &GroupSite, replica: &Replica) -> Result<Vec<(SiteId, Result<Digest>)>> {
    let leader = site.leader_after_drain().await?;
    let snapshots = MemberSnapshots::take(&leader.handle).await?;
    let digests = snapshots.digests(replica).await;
    Ok(digests.into_iter().map(|(member, digest)| (member.id(), digest)).collect())
}
