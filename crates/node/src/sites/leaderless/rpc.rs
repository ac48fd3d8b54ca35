//! Handles other nodes' requests about local replicas of leaderless tables.

use super::Replicator;
use super::wire::{LeaderlessRequest, decode, encode};
use atoll_macros::dyn_async;
use atoll_model::{NodeId, Result, clock};
use atoll_ports::transport::{RpcHandler, RpcStream};
use bytes::Bytes;

#[dyn_async]
impl RpcHandler for Replicator {
    async fn handle_call(&self, _: NodeId, request: Bytes) -> Result<Bytes> {
        let layout = self.layout.load_full();
        match decode(&request)? {
            LeaderlessRequest::ReportProgress(reports) => {
                self.record_remote_progress(reports);
                encode(&clock::now())
            }
            LeaderlessRequest::GetProgress(replica) => {
                layout.local(replica)?;
                // Another node sends this request after every commit that it makes on this replica, so treat the
                // request as notice of a write.
                self.notify_local_write();
                encode(&self.fetch_progress(replica).await?)
            }
            LeaderlessRequest::CatchUp(catch_up) => {
                layout.local(catch_up.replica)?;
                encode(&self.advance_replica(catch_up).await?)
            }
            LeaderlessRequest::ListReplicas => encode(&self.local_replicas(&layout)),
            LeaderlessRequest::ListLostUpdates(table, site, skip) => {
                encode(&self.local_lost_updates(&layout, table, site, skip)?)
            }
            LeaderlessRequest::Salvage(replica, stale) => encode(&self.salvage(replica, stale).await?),
            LeaderlessRequest::Invalidate(replica) => {
                layout.local(replica)?;
                encode(&self.invalidate(replica).await?)
            }
            LeaderlessRequest::Requests(replica, after) => {
                layout.local(replica)?;
                encode(&self.request_records(replica, after).await?)
            }
            LeaderlessRequest::InheritRequests(replica, target, records) => {
                layout.local(replica)?;
                encode(&self.inherit_requests(replica, target, records).await?)
            }
        }
    }

    async fn handle_stream(&self, _: NodeId, request: Bytes, stream: RpcStream) -> Result<()> {
        self.serve_transfer(decode(&request)?, &stream.outgoing).await
    }
}
