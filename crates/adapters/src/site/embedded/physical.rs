//! Serves the requests with which a replica group moves encoded keys and values into and out of a branch.
//!
//! Invariant: an export that has failed or was cancelled cannot be continued, so its pieces have no gap.

use super::member_keys::MemberKeys;
use super::{EmbeddedBranch, ExportState};
use atoll_model::{Error, Result, probes};
use atoll_ports::group::{MemberId, PART_BYTES, PIECE_BYTES, PhysicalRequest, PhysicalResponse};
use atoll_ports::task::join_error;
use atoll_storage::kv::Export;

impl EmbeddedBranch {
    pub(super) async fn serve_physical(&self, member: MemberId, request: PhysicalRequest) -> Result<PhysicalResponse> {
        let txn = &self.txn;
        let keys = MemberKeys::new(&self.engine.storage, member)?;
        let done = |outcome: Result<()>| self.record_failure(outcome).map(|()| PhysicalResponse::Done);
        match request {
            PhysicalRequest::Export { marker, definitions, with_locks } => {
                self.rollback_if_failed()?;
                self.record_failure(txn.stage().await)?;
                // The log restores an asynchronous commit, so it needs no periodic sync.
                txn.defer_sync();
                for (fragment, definition) in &definitions {
                    keys.set_definition(txn, *fragment, Some(definition.as_str()))?;
                }
                let export = txn.export(&keys.space, with_locks);
                // This fails if the branch has lost its writes or its locks, which the export would then lack.
                keys.mark(txn, marker).await?;
                // A prepared transaction is more likely to abort.
                if !with_locks && txn.needs_build() {
                    txn.start_ingestion().await?;
                }
                self.next_piece(export, probes::threshold("member: bytes of a first piece", 64, PIECE_BYTES)).await
            }
            PhysicalRequest::ExportNext | PhysicalRequest::Copy => {
                let usual_bytes = if matches!(request, PhysicalRequest::Copy) { PIECE_BYTES } else { PART_BYTES };
                let state = std::mem::replace(&mut *self.export.lock(), ExportState::Ended);
                let export = match (state, request) {
                    (ExportState::Open(export), _) => *export,
                    (ExportState::NotStarted, PhysicalRequest::Copy) => keys.copy(txn)?,
                    _ => return Err(Error::internal("the branch has no export in progress")),
                };
                self.next_piece(export, probes::threshold("member: bytes of a piece", 1024, usual_bytes)).await
            }
            PhysicalRequest::Import(piece) => {
                // A new leader may have built this transaction as a follower, and may lack the memory for both copies.
                self.engine.members.discard_builds(member).await;
                done(txn.import(&keys.space, &piece.0).and_then(|()| txn.import_locks(&piece.0)))
            }
            PhysicalRequest::Overlay(piece) => {
                // Salvage cannot wait for memory.
                txn.use_reserve();
                done(txn.import(&keys.space, &piece.0))
            }
            PhysicalRequest::Mark(marker) => keys.mark(txn, marker).await.map(|()| PhysicalResponse::Done),
            PhysicalRequest::Applied => keys.applied(txn).map(PhysicalResponse::Applied),
            PhysicalRequest::Definitions => keys.definitions(txn).map(PhysicalResponse::Definitions),
            PhysicalRequest::Markers => keys.markers(txn).map(PhysicalResponse::Markers),
            PhysicalRequest::Build => txn.build().await.map(|()| PhysicalResponse::Done),
        }
    }

    async fn next_piece(&self, export: Export, piece_bytes: usize) -> Result<PhysicalResponse> {
        let (piece, rest) = if export.has_load() {
            let task = tokio::task::spawn_blocking(move || export.split_piece(piece_bytes));
            task.await.map_err(join_error)??
        } else {
            export.split_piece(piece_bytes)?
        };
        let is_last = rest.is_none();
        *self.export.lock() = rest.map_or(ExportState::Ended, |rest| ExportState::Open(Box::new(rest)));
        Ok(PhysicalResponse::Piece { piece: piece.into(), is_last })
    }
}

#[cfg(test)]
mod tests;
