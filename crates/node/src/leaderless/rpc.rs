//! Handles other nodes' requests about local replicas.

use super::Replicator;
use super::wire::{LeaderlessRequest, decode, encode};
use crate::time::wall_clock;
use atoll_macros::dyn_async;
use atoll_model::{NodeId, Result};
use atoll_ports::transport::{RpcHandler, RpcStream};
use bytes::Bytes;

#[dyn_async]
impl RpcHandler for Replicator {
    async fn handle_call(&self, _: NodeId, request: Bytes) -> Result<Bytes> {
        let layout = self.layout.load_full();
        match decode(&request)? {
            LeaderlessRequest::ReportProgress(standings) => {
                self.record_remote_progress(standings);
                encode(&wall_clock())
            }
            LeaderlessRequest::GetProgress(replica) => {
                layout.local(replica)?;
                // Another node sends this request after every commit that it makes on this replica.
                self.notify_local_write();
                encode(&self.fetch_progress(replica).await?)
            }
            LeaderlessRequest::CatchUp(reach) => {
                layout.local(reach.replica)?;
                encode(&self.advance_replica(reach).await?)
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
                encode(&self.requests(replica, after).await?)
            }
            LeaderlessRequest::InheritRequests(replica, target, records) => {
                layout.local(replica)?;
                encode(&self.inherit_requests(replica, target, records).await?)
            }
        }
    }

    async fn handle_stream(&self, _: NodeId, opening: Bytes, stream: RpcStream) -> Result<()> {
        self.serve(decode(&opening)?, &stream.outgoing).await
    }
}
