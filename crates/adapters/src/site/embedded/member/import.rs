//! Repeats the pieces of logged transactions in a transaction of the member's store.

use super::{Member, blocking};
use atoll_model::{CommitTime, Error, ErrorKind, Result};
use atoll_ports::group::{Blob, LogHeader, Pieces};
use atoll_ports::scheduler::BulkThread;
use atoll_ports::task::delay_point;
use atoll_storage::Txn;
use std::sync::Arc;

impl Member {
    /// Adds pieces of a commit to a transaction that gets no other. The last piece may be empty.
    pub(super) async fn import_commit(self: &Arc<Self>, txn: &Arc<Txn>, pieces: Pieces) -> Result<()> {
        if !pieces.parts.is_empty() {
            delay_point("member: before parts are imported").await;
        }
        for part in pieces.parts {
            self.import(txn, vec![], Some(part)).await?;
        }
        if pieces.last.0.is_empty() {
            return Ok(());
        }
        self.import(txn, vec![(pieces.last, None)], None).await
    }

    /// Adds `pieces`, each with its own timestamp if it has one, and then the piece in the batch `part`.
    pub(super) async fn import(
        self: &Arc<Self>,
        txn: &Arc<Txn>,
        mut pieces: Vec<(Blob, Option<CommitTime>)>,
        part: Option<u64>,
    ) -> Result<()> {
        if self.progress.borrow().is_stopped {
            return Err(Error::new(ErrorKind::SiteUnavailable, "the member has stopped applying its log"));
        }
        let member = self.clone();
        let txn = txn.clone();
        blocking(move || {
            let _thread = part.map(|_| BulkThread::enter());
            if let Some(index) = part {
                pieces.push((LogHeader::piece(&member.read(index, index)?[0])?, None));
            }
            pieces.iter().try_for_each(|(piece, time)| txn.import_at(&member.keys.space, &piece.0, *time))?;
            txn.preload_imports();
            Ok(())
        })
        .await
    }
}
