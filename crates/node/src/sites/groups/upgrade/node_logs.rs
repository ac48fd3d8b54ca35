//! Writes the same first batches to the node logs of the members that are being converted.

use crate::sites::groups::embedded::node_log::NodeLog;
use crate::sites::groups::log::entry::Batch;
use crate::sites::groups::replication::driver::Driver;
use crate::sites::groups::replication::member::{Member, REQUEST_TIMEOUT};
use crate::sites::groups::replication::tasks::probe::no_response_error;
use atoll_model::{Error, Result, SiteId};
use atoll_ports::group::LogHeader;
use atoll_protocol::election::nomination::Position;
use atoll_protocol::group::{Epoch, Index};
use futures::future::try_join_all;
use std::sync::Arc;
use tokio::time::timeout;

/// The new node logs of a quorum. A member's table stays in force until [`NodeLogs::finish`].
pub(super) struct NodeLogs {
    members: Vec<Arc<Member>>,
    epoch: Epoch,
    /// The last batch of the log table.
    applied: Index,
    last: Index,
}

impl NodeLogs {
    /// Starts an empty log after the batch `applied` on each member, in place of that of an earlier attempt.
    pub(super) async fn begin(driver: &Driver, members: &[SiteId], applied: Index) -> Result<NodeLogs> {
        let setup = driver.latest_setup();
        let members = members.iter().map(|id| setup.open_member(*id)).collect::<Result<Vec<_>>>()?;
        let requests: Vec<_> = members.iter().map(|member| call(member, begin_log(driver, member, applied))).collect();
        try_join_all(requests).await?;
        Ok(NodeLogs { members, epoch: driver.epoch, applied, last: applied })
    }

    /// Returns one of the members. It varies with the epoch, so that a damaged member does not fail every attempt.
    pub(super) fn any_member(&self) -> Arc<Member> {
        self.members[(self.epoch % self.members.len() as u64) as usize].clone()
    }

    /// Appends a batch that holds a piece if `is_part`, and entries otherwise. Returns its index.
    pub(super) async fn append(&mut self, contents: &[u8], is_part: bool) -> Result<Index> {
        let NodeLogs { epoch, applied, .. } = *self;
        let header = LogHeader { epoch, leader: None, checkpoint: applied, resolved_through: applied, is_part };
        let mut body = header.encode()?;
        body.extend_from_slice(contents);
        self.last += 1;
        let batches = [Batch { index: self.last, body: body.into() }];
        let requests: Vec<_> =
            self.members.iter().map(|member| call(member, member.log().append(epoch, &batches, applied))).collect();
        try_join_all(requests).await?;
        Ok(self.last)
    }

    /// Marks the logs as complete, and returns their end.
    pub(super) async fn finish(self) -> Result<Position> {
        let requests: Vec<_> = self.members.iter().map(|member| call(member, finish_log(member, self.epoch))).collect();
        try_join_all(requests).await?;
        Ok(Position { epoch: self.epoch, index: self.last })
    }
}

pub(super) fn node_log(member: &Member) -> Result<&NodeLog> {
    member.node_log.as_ref().ok_or_else(|| Error::internal("only embedded members have a node log"))
}

async fn begin_log(driver: &Driver, member: &Member, applied: Index) -> Result<()> {
    // A store that was restored can have a newer node log beside it. The next driver then exceeds its promise.
    let promised = member.log().inspect().await?.epoch;
    driver.setup.confirm_lease().await?;
    driver.epochs.advance_past(member.id(), promised);
    node_log(member)?.begin_conversion(driver.epoch, applied).await
}

async fn finish_log(member: &Member, epoch: Epoch) -> Result<()> {
    node_log(member)?.finish_conversion(epoch).await
}

/// Awaits a request to a member, for a limited time.
async fn call<T>(member: &Member, request: impl Future<Output = Result<T>>) -> Result<T> {
    let response = timeout(REQUEST_TIMEOUT, request).await.unwrap_or_else(|_| Err(no_response_error(REQUEST_TIMEOUT)));
    response.map_err(|error| member.annotate_error(&error))
}
