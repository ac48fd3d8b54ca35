//! Carries the transactions in doubt over from the log table to the node log.
//!
//! The table has a transaction's row images, and the node log needs its encoded keys and values. One member therefore
//! replays it in a branch, exports that branch and rolls it back. The new prepare entry has the same name, and no vote.

use super::node_logs::{NodeLogs, node_log};
use crate::sites::groups::log::entry::{Entry, Extent, Op, TransactionWork, encode_physical};
use crate::sites::groups::replication::driver::Driver;
use crate::sites::groups::replication::replay::{MemberReplicas, Replay};
use atoll_model::{Error, FragmentId, Result};
use atoll_ports::group::PhysicalRequest;
use atoll_ports::site::{BranchOptions, PreparedName};
use std::sync::Arc;

/// Appends the parts and the prepare entry of a transaction that the log table has as `work`.
pub(super) async fn log_again(
    driver: &Driver,
    logs: &mut NodeLogs,
    name: PreparedName,
    work: &TransactionWork,
) -> Result<()> {
    let member = logs.any_member();
    let log = node_log(&member)?;
    let branch = member.site.begin(BranchOptions::default()).await?;
    let mut replicas = MemberReplicas::read(&member, &*branch).await?;
    let mut replay = Replay::new(driver, &member, &*branch, &mut replicas);
    replay.recreate(work).await.map_err(|error| member.annotate_error(&error))?;
    let definitions = replay.into_unstored_definitions();
    let defines: Vec<FragmentId> = definitions.iter().map(|(fragment, _)| *fragment).collect();

    let mut parts = vec![];
    let mut request = PhysicalRequest::Export { marker: driver.next_marker(), definitions, with_locks: true };
    let last_piece = loop {
        let (piece, is_last) = log.piece(&*branch, request).await?;
        if is_last {
            break piece;
        }
        parts.push(Op::Part(logs.append(&piece.0, true).await?, Extent::default()));
        request = PhysicalRequest::ExportNext;
    };
    branch.rollback();

    let ops = Arc::new(parts);
    let footprint = work.footprint.clone();
    let exported = TransactionWork { ops, footprint, last_piece, defines, ..TransactionWork::default() };
    let prepare = Entry::Prepare(name, Arc::new(exported));
    let encoded = encode_physical(&prepare, |_| Err(Error::internal("a prepare entry refers to no other")))?;
    logs.append(&encoded, false).await.map(drop)
}
