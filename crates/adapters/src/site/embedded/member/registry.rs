//! Opens the members of a node on first use, and passes requests to them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use atoll_model::{FragmentId, Result, SiteId};
use atoll_ports::group::{Blob, LogCommand, LogRequest, LogResponse, MemberId, MemberWatch};
use atoll_ports::task::TaskScope;
use atoll_storage::TxnOptions;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, watch};

use super::observer::Observer;
use super::progress::Progress;
use super::{Member, applier, blocking, log_id};
use crate::site::embedded::member_keys::MemberKeys;
use crate::site::embedded::storage::SiteStorage;

/// Fragment IDs from this one on are derived from other IDs, so no group has them.
const FIRST_DERIVED_ID: u32 = 1 << 30;

/// The members that have been used since the engine was created, until they are purged.
pub(in crate::site::embedded) struct Members {
    storage: Arc<SiteStorage>,
    pub(super) open: Mutex<BTreeMap<MemberId, Arc<Member>>>,
    /// The runtime for long work, which would stall the event loop that receives the requests.
    workers: Option<TaskScope>,
}

impl Members {
    pub(in crate::site::embedded) fn new(storage: Arc<SiteStorage>) -> Members {
        Members { storage, open: Mutex::default(), workers: TaskScope::try_current() }
    }

    /// See [`EmbeddedStore::member_log`](atoll_ports::site::EmbeddedStore::member_log). `epoch` is that of the
    /// cluster's coordinator.
    pub(in crate::site::embedded) async fn serve_log(
        &self,
        id: MemberId,
        epoch: u64,
        request: LogRequest,
    ) -> Result<LogResponse> {
        if matches!(
            request,
            LogRequest::Seal(_) | LogRequest::Fenced(..) | LogRequest::Outline(_) | LogRequest::Copy(..)
        ) {
            self.storage.store.check_epoch(epoch)?;
        }
        let member = self.member(id)?;
        match request {
            LogRequest::Inspect => self.inspect_member(member).await,
            LogRequest::Read { first, last } => {
                let batches = blocking(move || member.read(first, last)).await?;
                Ok(LogResponse::Batches(batches.into_iter().map(Blob).collect()))
            }
            LogRequest::Seal(fence) => {
                member.seal(fence).await?;
                self.inspect_member(member).await
            }
            LogRequest::Fenced(fence, LogCommand::Remove) => {
                let position = member.execute(fence, LogCommand::Remove).await?;
                drop(member);
                self.close_if_unused(id);
                Ok(LogResponse::Done(position))
            }
            LogRequest::Fenced(fence, command) => member.execute(fence, command).await.map(LogResponse::Done),
            LogRequest::LastLost => {
                Ok(LogResponse::LastLost(member.store.log().unsure(member.id).unwrap_or_default().last_lost))
            }
            LogRequest::Outline(fence) => {
                let (applied, fragments) = member.outline(fence, super::copy::OUTLINE_TIMEOUT).await?;
                Ok(LogResponse::Outline(applied, fragments))
            }
            LogRequest::Copy(fence, range) => {
                blocking(move || member.copy(fence, range)).await.map(LogResponse::Copied)
            }
            LogRequest::CopyCheckpoint => {
                blocking(move || member.copy_checkpoint()).await.map(LogResponse::CopyCheckpoint)
            }
        }
    }

    /// See [`LocalStore::watch_member`](atoll_ports::site::LocalStore::watch_member).
    pub(in crate::site::embedded) fn watch(&self, id: MemberId) -> Result<Arc<dyn MemberWatch>> {
        Ok(Arc::new(Observer(Arc::downgrade(&self.member(id)?))))
    }

    /// Removes a member's log and its state in the store, if `fragment` has the ID of a group.
    pub(in crate::site::embedded) async fn purge_member(
        &self,
        site: SiteId,
        fragment: FragmentId,
        epoch: u64,
    ) -> Result<()> {
        if fragment.0 >= FIRST_DERIVED_ID {
            return Ok(());
        }
        let id = MemberId { group: SiteId(fragment.0), site };
        let is_open = self.open.lock().contains_key(&id);
        if !is_open && self.storage.store.log().state(log_id(id)).is_none() {
            // The log may have been lost.
            return MemberKeys::new(&self.storage, id)?.purge(&self.storage.store, epoch).await;
        }
        self.member(id)?.remove(epoch).await?;
        self.close_if_unused(id);
        Ok(())
    }

    /// Discards the builds of a member, if it is open.
    pub(in crate::site::embedded) async fn discard_builds(&self, id: MemberId) {
        let member = self.open.lock().get(&id).cloned();
        if let Some(member) = member {
            member.discard_builds(..).await;
        }
    }

    fn close_if_unused(&self, id: MemberId) {
        self.open.lock().retain(|other, member| *other != id || !member.is_unused());
    }

    pub(super) fn member(&self, id: MemberId) -> Result<Arc<Member>> {
        let mut open = self.open.lock();
        if let Some(member) = open.get(&id) {
            return Ok(member.clone());
        }
        let keys = MemberKeys::new(&self.storage, id)?;
        let applied = keys.applied(&self.storage.store.begin(TxnOptions::default()))?;
        let member = Arc::new(Member {
            store: self.storage.store.clone(),
            id: log_id(id),
            keys,
            progress: watch::Sender::new(Progress { applied, ..Progress::default() }),
            revision: AtomicU64::new(0),
            seal_lock: AsyncMutex::default(),
            applier: AsyncMutex::default(),
            staged: Mutex::default(),
            builds: Mutex::default(),
            workers: self.workers.clone().unwrap_or_else(TaskScope::current),
        });
        applier::spawn(&member);
        open.insert(id, member.clone());
        Ok(member)
    }

    async fn inspect_member(&self, member: Arc<Member>) -> Result<LogResponse> {
        let storage = self.storage.clone();
        blocking(move || member.inspect(&storage)).await.map(LogResponse::State)
    }
}
