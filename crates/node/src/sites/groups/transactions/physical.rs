//! Moves a transaction's encoded keys and values between the leader's branch and the node log.
//!
//! A fragment's definition is logged with its first write, and then with each change of its indexes or stored types, or
//! with the first write after a [change of its columns](ColumnsVersion). Members do not need it to apply entries. It
//! shows which fragments belong to the group, and whether the catalog matches them.
//!
//! Invariants:
//! - Every fragment that has rows has a definition.
//!   Test: `interrupted_replacement_copies_all_rows_and_spares_other_tables`.
//! - The log is pinned from before a transaction's first part until the transaction has ended.
//!   Test: `large_transaction_is_atomic_after_crash_at_any_step`.

use super::branch::GROUPS_PER_NODE;
use super::leader::Leader;
use super::record::EarlyExport;
use crate::sites::groups::embedded::decisions;
use crate::sites::groups::embedded::node_log::NodeLog;
use crate::sites::groups::log::columns_version::ColumnsVersion;
use crate::sites::groups::log::entry::{CommitMarker, Entry, Extent, Op, TransactionWork, pieces};
use crate::sites::groups::log::footprint::{Footprint, Rivals};
use crate::sites::groups::replication::log_reader;
use crate::sites::groups::replication::member::{Member, encode_table};
use crate::sites::groups::replication::member_handle::MemberHandle;
use atoll_model::{Error, ErrorKind, FragmentId, Result, probes};
use atoll_ports::cluster::Release;
use atoll_ports::group::{Blob, LogCommand, LogHeader, PhysicalRequest, Pieces};
use atoll_ports::join::try_join_all;
use atoll_ports::site::{Branch, BranchOptions, LockMode};
use atoll_ports::task::{self, Task, run_to_completion};
use atoll_protocol::group::{Epoch, Index};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// The number of a transaction's parts that may wait for the log.
const MAX_PARTS_IN_FLIGHT: usize = 8;
/// The size of the parts after which the followers' free space is checked again, and the timeout of that check.
const CHECK_BYTES: u64 = 64 << 20;
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);

impl Leader {
    /// Validates a branch, writes its marker, and completes `work` with its pieces. All but the last are logged now.
    pub(crate) async fn export(
        &self,
        log: &NodeLog,
        branch: &dyn Branch,
        work: &mut TransactionWork,
        marker: CommitMarker,
        with_locks: bool,
    ) -> Result<()> {
        let handle = &self.handle;
        let definitions = self.new_definitions(work)?;
        work.defines = definitions.iter().map(|(fragment, _)| *fragment).collect();
        let request = PhysicalRequest::Export { marker, definitions, with_locks };
        let (piece, is_last) = handle.call(log.piece(branch, request)).await?;
        work.last_piece = if is_last { piece } else { Box::pin(self.log_parts(log, branch, work, piece)).await? };
        Ok(())
    }

    /// Logs all pieces of an export as parts, given the first one and whether it is the last.
    pub(super) async fn log_whole_export(
        &self,
        log: &NodeLog,
        branch: &dyn Branch,
        work: &mut TransactionWork,
        (piece, is_last): (Blob, bool),
    ) -> Result<()> {
        work.pin = Some(self.handle.driver.pin_log());
        let last_piece = if is_last { piece } else { self.log_parts(log, branch, work, piece).await? };
        self.log_one_part(work, last_piece).await
    }

    /// Completes `work` with the parts of an early export and with the writes that have followed it, which it also adds
    /// to `branch`.
    pub(super) async fn export_later_writes(
        &self,
        log: &NodeLog,
        branch: &dyn Branch,
        work: &mut TransactionWork,
        export: &EarlyExport,
        with_locks: bool,
    ) -> Result<()> {
        if with_locks && !export.has_locks {
            return Err(Error::internal("a branch whose commit was built without its locks cannot prepare"));
        }
        let handle = &self.handle;
        work.ops = export.parts.clone();
        work.pin = export.pin.clone();
        let definitions = self.new_definitions(work)?;
        work.defines = definitions.iter().map(|(fragment, _)| *fragment).collect();
        // This branch never commits, so its marker has no effect.
        let mut request = PhysicalRequest::Export { marker: handle.driver.next_marker(), definitions, with_locks };
        loop {
            let (piece, is_last) = handle.call(log.piece(&*export.later_writes, request)).await?;
            handle.call(branch.physical(log.id, PhysicalRequest::Overlay(piece.clone()))).await?;
            if is_last {
                work.last_piece = piece;
                return Ok(());
            }
            self.log_one_part(work, piece).await?;
            request = PhysicalRequest::ExportNext;
        }
    }

    async fn log_one_part(&self, work: &mut TransactionWork, piece: Blob) -> Result<()> {
        let index = self.handle.clone().log_part(piece.0.into()).await?;
        Arc::make_mut(&mut work.ops).push(Op::Part(index, Extent::default()));
        Ok(())
    }

    /// Logs `piece` and the following pieces of an export as parts, except for the last, which it returns.
    async fn log_parts(
        &self,
        log: &NodeLog,
        branch: &dyn Branch,
        work: &mut TransactionWork,
        mut piece: Blob,
    ) -> Result<Blob> {
        let handle = &self.handle;
        work.pin.get_or_insert_with(|| handle.driver.pin_log());
        let check_bytes = probes::threshold("groups: bytes between checks of the followers", 16 << 10, CHECK_BYTES);
        let mut next_check = check_bytes;
        let mut in_flight = VecDeque::<Task<Result<Index>>>::new();
        let mut logged_bytes = 0;
        let mut is_last = false;
        while !is_last || !in_flight.is_empty() {
            if !is_last && in_flight.len() < MAX_PARTS_IN_FLIGHT {
                // The logged keys will need as much space again in the store, as will those of the other groups.
                logged_bytes += piece.0.len() as u64;
                handle.member.site.check_free_space(GROUPS_PER_NODE * logged_bytes)?;
                if logged_bytes >= next_check {
                    next_check = logged_bytes + check_bytes;
                    self.check_space_of_followers(GROUPS_PER_NODE * logged_bytes).await?;
                    self.repeat_outcomes().await;
                }
                in_flight.push_back(task::spawn(handle.clone().log_part(piece.0.into())));
                (piece, is_last) = handle.call(log.piece(branch, PhysicalRequest::ExportNext)).await?;
            } else if let Some(oldest) = in_flight.pop_front() {
                let index = oldest.result().await?;
                Arc::make_mut(&mut work.ops).push(Op::Part(index, Extent::default()));
                probes::rare("groups: a transaction has logged a part");
            }
        }
        Ok(piece)
    }

    /// Fails if a follower that responds lacks the disk space. Its log would otherwise fill its disk, and it could then
    /// not even receive the batch that lets it delete the parts.
    async fn check_space_of_followers(&self, bytes: u64) -> Result<()> {
        if !self.can_build() {
            return Ok(());
        }
        let followers = self.handle.voting_followers();
        let mut checks = vec![];
        for follower in &followers {
            checks.push(check_space(follower, self.handle.driver.epoch, bytes));
        }
        self.handle.call(try_join_all(checks)).await.map(drop)
    }

    /// Logs the kept outcomes again. A new driver reads the log from the oldest one on, and no part repeats them.
    async fn repeat_outcomes(&self) {
        if self.handle.driver.with_state(|state| state.outcomes.checkpoint().is_some()) {
            // The next part reports a failure of the log.
            let _ = self.handle.barrier().await;
        }
    }

    /// Returns true if all members know the commands for large commits.
    pub(super) fn can_build(&self) -> bool {
        self.handle.driver.setup.node.term.as_ref().is_none_or(|term| term.all_nodes_run(Release::V0_6))
    }

    /// The caller must have registered the footprint, which orders it after any change of these definitions.
    fn new_definitions(&self, work: &TransactionWork) -> Result<Vec<(FragmentId, String)>> {
        let implicit = decisions::replica(self.handle.member.group()).fragment;
        let defined = self.defined.lock();
        let mut tables = BTreeMap::new();
        for written in work.written.iter().filter(|written| written.fragment != implicit) {
            let is_newer = |logged: &ColumnsVersion| *logged < ColumnsVersion::of(&written.table);
            if written.is_redefined || defined.get(&written.fragment).is_none_or(is_newer) {
                tables.insert(written.fragment, &written.table);
            }
        }
        drop(defined);
        tables.into_iter().map(|(fragment, table)| Ok((fragment, encode_table(table)?))).collect()
    }

    /// Returns true if the node log has no definition of a fragment. Only a branch's own writes can be in it then.
    pub(super) fn awaits_first_write(&self, fragment: FragmentId) -> bool {
        self.handle.driver.uses_node_log && !self.defined.lock().contains_key(&fragment)
    }

    /// Records the definitions of a commit. An inherited one lacks its tables, so the next write logs them again.
    pub(crate) fn record_definitions(&self, work: &TransactionWork) {
        for fragment in &work.defines {
            let written = work.written.iter().rfind(|written| written.fragment == *fragment);
            let version = written.map(|written| ColumnsVersion::of(&written.table));
            self.defined.lock().insert(*fragment, version.unwrap_or_default());
        }
    }

    /// Repeats the writes and locks of a prepared transaction in a new branch, and writes its marker.
    pub(crate) async fn import(
        &self,
        log: &NodeLog,
        branch: &dyn Branch,
        work: &TransactionWork,
        marker: CommitMarker,
    ) -> Result<()> {
        let Pieces { parts, last } = pieces(&work.ops, &work.last_piece);
        for index in parts {
            probes::rare("groups: an inherited prepare has parts");
            let batches = log_reader::read_batches(&self.handle.driver, index, index).await?;
            branch.physical(log.id, PhysicalRequest::Import(LogHeader::piece(&batches[0].body)?)).await?;
        }
        branch.physical(log.id, PhysicalRequest::Import(last)).await?;
        branch.physical(log.id, PhysicalRequest::Mark(marker)).await?;
        branch.protect_commit();
        Ok(())
    }

    /// Logs the purge of a fragment that has a definition, and waits until the leader has applied it.
    pub(crate) async fn log_purge(
        self: Arc<Self>,
        fragment: FragmentId,
        check_dropped: impl FnOnce() -> Result<()> + Send,
    ) -> Result<()> {
        let mut footprint = Footprint::default();
        footprint.add_fragment(fragment, LockMode::Exclusive);
        let in_flight = self.wait_for_conflicts(footprint, Rivals::All, BranchOptions::default()).await?;
        if !self.defined.lock().contains_key(&fragment) {
            return Ok(());
        }
        check_dropped()?;
        run_to_completion(async move {
            let MemberHandle { driver, member, .. } = &self.handle;
            let _in_flight = in_flight;
            let marker = driver.next_marker();
            let ops = Arc::new(vec![Op::Purge(fragment)]);
            let entry = Entry::Commit {
                marker,
                origin: member.id(),
                ops,
                resolves: None,
                last_piece: Blob::default(),
                at: None,
                outcome: None,
            };
            let index = self.handle.log(entry).await?;
            self.defined.lock().remove(&fragment);
            self.handle.call(driver.wait_for_apply(member.id(), index)).await
        })
        .await
    }
}

async fn check_space(follower: &Member, epoch: Epoch, bytes: u64) -> Result<()> {
    let Some(log) = &follower.node_log else { return Ok(()) };
    match timeout(CHECK_TIMEOUT, log.execute(epoch, LogCommand::CheckSpace(bytes))).await {
        Ok(Err(error)) if error.kind() == ErrorKind::DiskFull => {
            probes::rare("groups: a follower has no room for the parts of a transaction");
            Err(follower.annotate_error(&error))
        }
        _ => Ok(()),
    }
}
