//! The driver's client for a member that keeps the group's batches in its node log, and applies them itself.
//!
//! The log and the rows are in different files, so either can be lost or restored alone.
//!
//! Invariants:
//! - A member whose log does not continue its rows is stale. It is reported with the position of its rows.
//!   Test: `log_that_does_not_continue_the_rows_is_stale`.
//! - A voter whose log may have lost its end is reported as unsure until it is made a voter again.
//!   Test: `voter_with_a_marked_log_is_unsure`.

mod conversion;
mod copy;

use super::decisions;
use crate::sites::groups::external::store::MemberStore;
use crate::sites::groups::log::entry::{self, Batch, CommitMarker, corruption_error};
use crate::sites::groups::log::log_store::{AppliedPosition, Inspection, LogStore};
use atoll_macros::dyn_async;
use atoll_model::{Error, FragmentId, Result};
use atoll_ports::group::{
    Applied, Blob, Fence, LogCommand, LogRequest, LogResponse, LogState, MemberId, PhysicalRequest, PhysicalResponse,
    UNSURE_BIT,
};
use atoll_ports::site::{Branch, Site};
use atoll_protocol::election::nomination::Position;
use atoll_protocol::group::{Epoch, History, Index, MemberLog, MemberRole};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// What the driver stores beside a member's batches.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Metadata {
    role: MemberRole,
    history: History,
    /// The store's restore count when the member was built, or `None` if the member is stale.
    restore_count: Option<u64>,
    /// See [`MemberLog::discarded_through`]. It is stored after the other fields, where release 0.4.0 ignores it.
    #[serde(skip)]
    discarded_through: Option<Position>,
}

impl Metadata {
    fn encode(&self) -> Result<Blob> {
        Ok(entry::encode(&(self, self.discarded_through))?.into())
    }

    fn decode(stored: &[u8]) -> Result<Metadata> {
        let extended = entry::decode::<(Metadata, Option<Position>)>(stored);
        let combine = |(metadata, discarded_through)| Metadata { discarded_through, ..metadata };
        extended.map(combine).or_else(|_| entry::decode(stored))
    }
}

/// One member's part of its node log.
pub(crate) struct NodeLog {
    site: Arc<dyn Site>,
    pub(crate) id: MemberId,
    /// The log that the member has until it is converted.
    table: Arc<MemberStore>,
    /// The session of the last seal.
    session: AtomicU64,
    /// The member's metadata in that session.
    metadata: Mutex<Metadata>,
    /// True if the member was unsure at the last seal.
    is_unsure: AtomicBool,
}

impl NodeLog {
    pub(crate) fn new(site: Arc<dyn Site>, id: MemberId, table: Arc<MemberStore>) -> NodeLog {
        NodeLog {
            site,
            id,
            table,
            session: AtomicU64::new(0),
            metadata: Mutex::default(),
            is_unsure: AtomicBool::new(false),
        }
    }

    /// Runs a command in the session of the last seal, and returns the member's position.
    pub(crate) async fn execute(&self, epoch: Epoch, command: LogCommand) -> Result<AppliedPosition> {
        match self.site.member_log(self.id.group, LogRequest::Fenced(self.fence(epoch), command)).await? {
            LogResponse::Done(Applied { index, checkpoint, .. }) => Ok(AppliedPosition { index, checkpoint }),
            _ => Err(unexpected_response()),
        }
    }

    /// Returns a branch's next piece, and true if it is the last.
    pub(crate) async fn piece(&self, branch: &dyn Branch, request: PhysicalRequest) -> Result<(Blob, bool)> {
        match branch.physical(self.id, request).await? {
            PhysicalResponse::Piece { piece, is_last } => Ok((piece, is_last)),
            _ => Err(unexpected_response()),
        }
    }

    /// Returns the position of the rows that `branch` sees.
    pub(crate) async fn applied_in(&self, branch: &dyn Branch) -> Result<Applied> {
        match branch.physical(self.id, PhysicalRequest::Applied).await? {
            PhysicalResponse::Applied(applied) => applied.ok_or_else(|| corruption_error("its rows are incomplete")),
            _ => Err(unexpected_response()),
        }
    }

    /// Like [`LogStore::definitions`], as `branch` sees them.
    pub(crate) async fn definitions_in(&self, branch: &dyn Branch) -> Result<Vec<(FragmentId, String)>> {
        let response = branch.physical(self.id, PhysicalRequest::Definitions).await?;
        let PhysicalResponse::Definitions(mut definitions) = response else { return Err(unexpected_response()) };
        let implicit = decisions::replica(self.id.group).fragment;
        definitions.retain(|(fragment, _)| *fragment != implicit);
        Ok(definitions)
    }

    /// Makes a member blank, and stores the bound on the batches that it has helped to commit.
    pub(crate) async fn discard(&self, epoch: Epoch, discarded_through: Option<Position>) -> Result<()> {
        let metadata = Metadata { role: MemberRole::Blank, discarded_through, ..self.metadata() };
        self.update(epoch, metadata, None).await.map(drop)
    }

    /// Makes a member whose rows were copied a learner.
    pub(crate) async fn finish_rebuild(&self, epoch: Epoch, applied: Applied, history: History) -> Result<()> {
        let metadata = Metadata { role: MemberRole::Learner, history, ..self.metadata() };
        self.restart(epoch, applied, vec![], metadata).await
    }

    fn fence(&self, epoch: Epoch) -> Fence {
        Fence { epoch, session: self.session.load(Ordering::Relaxed) }
    }

    fn metadata(&self) -> Metadata {
        self.metadata.lock().clone()
    }

    async fn state(&self, request: LogRequest) -> Result<LogState> {
        match self.site.member_log(self.id.group, request).await? {
            LogResponse::State(state) => Ok(state),
            _ => Err(unexpected_response()),
        }
    }

    async fn begin_session(&self, epoch: Epoch) -> Result<LogState> {
        let session = rand::random::<u64>();
        self.session.store(session, Ordering::Relaxed);
        let state = self.state(LogRequest::Seal(Fence { epoch, session })).await?;
        self.is_unsure.store(is_unsure(&state), Ordering::Relaxed);
        Ok(state)
    }

    /// Combines the states of the member's log and store with what it is known to have lost.
    async fn interpret(&self, state: &LogState) -> Result<Inspection> {
        if !is_unsure(state) {
            return interpret(state, 0);
        }
        match self.site.member_log(self.id.group, LogRequest::LastLost).await? {
            LogResponse::LastLost(last_lost) => interpret(state, last_lost),
            _ => Err(unexpected_response()),
        }
    }

    /// Clears the mark of a member that was unsure.
    async fn confirm(&self, epoch: Epoch) -> Result<()> {
        if self.is_unsure.load(Ordering::Relaxed) {
            self.execute(epoch, LogCommand::Confirm).await?;
        }
        Ok(())
    }

    async fn update(&self, epoch: Epoch, metadata: Metadata, keep: Option<Index>) -> Result<AppliedPosition> {
        let command = LogCommand::Update { metadata: metadata.encode()?, keep };
        let applied = self.execute(epoch, command).await?;
        *self.metadata.lock() = metadata;
        Ok(applied)
    }

    async fn restart(
        &self,
        epoch: Epoch,
        applied: Applied,
        definitions: Vec<(FragmentId, String)>,
        metadata: Metadata,
    ) -> Result<()> {
        self.replace_log(epoch, applied, definitions, metadata.encode()?).await?;
        *self.metadata.lock() = metadata;
        Ok(())
    }

    async fn replace_log(
        &self,
        epoch: Epoch,
        applied: Applied,
        mut definitions: Vec<(FragmentId, String)>,
        metadata: Blob,
    ) -> Result<()> {
        // A rebuild copies only the fragments that have a definition.
        definitions.push((decisions::replica(self.id.group).fragment, String::new()));
        self.execute(epoch, LogCommand::Restart { applied, definitions, metadata }).await.map(drop)
    }
}

#[dyn_async]
impl LogStore for NodeLog {
    async fn exists(&self) -> Result<bool> {
        let state = self.state(LogRequest::Inspect).await?;
        Ok(has_state(&state) || self.is_table_in_force(&state).await?)
    }

    async fn inspect(&self) -> Result<Inspection> {
        let state = self.state(LogRequest::Inspect).await?;
        if !self.is_table_in_force(&state).await? {
            return self.interpret(&state).await;
        }
        let found = self.table.inspect().await?;
        Ok(Inspection { epoch: found.epoch.max(state.epoch), ..found })
    }

    async fn create(&self, epoch: Epoch, role: MemberRole) -> Result<()> {
        let restore_count = Some(restore_count_of(&self.begin_session(epoch).await?));
        let metadata = Metadata { role, restore_count, ..Metadata::default() };
        match role {
            MemberRole::Blank => self.update(epoch, metadata, None).await.map(drop),
            _ => self.restart(epoch, Applied::default(), vec![], metadata).await,
        }
    }

    async fn seal(&self, epoch: Epoch) -> Result<(MemberLog, bool)> {
        let mut state = self.begin_session(epoch).await?;
        if self.is_table_in_force(&state).await? {
            self.convert_late(epoch, restore_count_of(&state)).await?;
            state = self.begin_session(epoch).await?;
        }
        if state.has_table {
            self.execute(epoch, LogCommand::DropTable).await?;
        }
        let Inspection { log, is_marked_stale, .. } = self.interpret(&state).await?;
        let restore_count = (!is_marked_stale).then_some(restore_count_of(&state));
        let role = if log.role.is_unsure() { MemberRole::Voter } else { log.role };
        let discarded_through = log.discarded_through;
        *self.metadata.lock() = Metadata { role, history: log.history.clone(), restore_count, discarded_through };
        Ok((log, is_marked_stale))
    }

    async fn align(&self, epoch: Epoch, keep: Index, history: History) -> Result<AppliedPosition> {
        self.update(epoch, Metadata { history, ..self.metadata() }, Some(keep)).await
    }

    async fn append(&self, epoch: Epoch, batches: &[Batch], limit: Index) -> Result<Option<AppliedPosition>> {
        let Some(first) = batches.first().map(|batch| batch.index) else { return Ok(None) };
        let batches = batches.iter().map(|batch| Blob(batch.body.clone())).collect();
        self.execute(epoch, LogCommand::Append { first, batches, committed: limit }).await.map(Some)
    }

    async fn trim(&self, epoch: Epoch, through: Index) -> Result<()> {
        self.execute(epoch, LogCommand::Trim(through)).await.map(drop)
    }

    async fn set_role(&self, epoch: Epoch, role: MemberRole) -> Result<()> {
        let mut metadata = Metadata { role, ..self.metadata() };
        // A voter acknowledges batches beyond the bound.
        metadata.discarded_through = metadata.discarded_through.filter(|_| role != MemberRole::Voter);
        self.update(epoch, metadata, None).await?;
        match role {
            MemberRole::Blank => self.execute(epoch, LogCommand::Invalidate).await.map(drop),
            MemberRole::Voter => self.confirm(epoch).await,
            MemberRole::Learner | MemberRole::Unsure { .. } => Ok(()),
        }
    }

    async fn promote(&self, epoch: Epoch) -> Result<()> {
        let state = self.state(LogRequest::Inspect).await?;
        let found = self.interpret(&state).await?;
        let restore_count = Some(restore_count_of(&state));
        let history = found.log.history.clone();
        let metadata = Metadata { role: MemberRole::Voter, history, restore_count, discarded_through: None };
        if found.log.trimmed == found.log.last || found.applied.index > found.log.last {
            self.restart(epoch, without_log(&found), vec![], metadata).await?;
        } else {
            self.update(epoch, metadata, None).await?;
        }
        self.confirm(epoch).await
    }

    async fn batches(&self, first: Index, last: Index) -> Result<Vec<Batch>> {
        match self.site.member_log(self.id.group, LogRequest::Read { first, last }).await? {
            LogResponse::Batches(bodies) if !bodies.is_empty() => {
                Ok(bodies.into_iter().zip(first..=last).map(|(Blob(body), index)| Batch { index, body }).collect())
            }
            _ => Err(unexpected_response()),
        }
    }

    async fn markers(&self) -> Result<Vec<CommitMarker>> {
        let branch = self.table.begin_read_only().await?;
        match branch.physical(self.id, PhysicalRequest::Markers).await? {
            PhysicalResponse::Markers(markers) => Ok(markers),
            _ => Err(unexpected_response()),
        }
    }

    async fn definitions(&self) -> Result<Vec<(FragmentId, String)>> {
        let state = self.state(LogRequest::Inspect).await?;
        if self.is_table_in_force(&state).await? {
            return LogStore::definitions(&*self.table).await;
        }
        let branch = self.table.begin_read_only().await?;
        self.definitions_in(&*branch).await
    }
}

/// An interrupted creation leaves at most an empty position, and can be repeated.
fn has_state(state: &LogState) -> bool {
    !state.metadata.0.is_empty() || state.applied.is_some_and(|applied| applied.index > 0)
}

fn is_unsure(state: &LogState) -> bool {
    state.restore_count & UNSURE_BIT != 0
}

fn restore_count_of(state: &LogState) -> u64 {
    state.restore_count & !UNSURE_BIT
}

/// Returns the position of a member's rows, for a log that starts after it.
fn without_log(found: &Inspection) -> Applied {
    let index = found.applied.index;
    Applied { index, epoch: found.log.history.epoch_of(index).unwrap_or(0), checkpoint: index }
}

/// Combines the states of a member's log and store. The rows may include the lost batches up to `last_lost`.
fn interpret(state: &LogState, last_lost: Index) -> Result<Inspection> {
    let LogState { epoch, trimmed, last, .. } = *state;
    let stored = &state.metadata.0;
    let metadata = (!stored.is_empty()).then(|| Metadata::decode(stored)).transpose()?;
    // A restored member may have been a voter since it stored the bound.
    let current = metadata.as_ref().filter(|metadata| metadata.restore_count == Some(restore_count_of(state)));
    let discarded_through = current.and_then(|metadata| metadata.discarded_through);
    let is_blank = !has_state(state) || metadata.as_ref().is_some_and(|metadata| metadata.role == MemberRole::Blank);
    let Some(Applied { index, epoch: applied_epoch, checkpoint }) = state.applied.filter(|_| !is_blank) else {
        let log = MemberLog { discarded_through, ..MemberLog::default() };
        return Ok(Inspection { epoch, log, ..Inspection::default() });
    };
    let continues_rows = |metadata: &Metadata| {
        trimmed <= checkpoint
            && (index <= last.max(last_lost) || metadata.role == MemberRole::Learner)
            && metadata.history.epoch_of(index).is_none_or(|logged| logged == applied_epoch)
    };
    if let Some(Metadata { role, history, restore_count, .. }) = metadata.filter(continues_rows) {
        let role = if role == MemberRole::Voter && is_unsure(state) { MemberRole::Unsure { last_lost } } else { role };
        return Ok(Inspection {
            epoch,
            log: MemberLog { role, history, trimmed, last, discarded_through },
            applied: AppliedPosition { index, checkpoint },
            is_marked_stale: restore_count != Some(restore_count_of(state)),
        });
    }
    let history =
        if applied_epoch == 0 { History::default() } else { History::default().continued(0, 0, applied_epoch) };
    Ok(Inspection {
        epoch: epoch.max(applied_epoch),
        log: MemberLog { role: MemberRole::Learner, history, trimmed: index, last: index, discarded_through: None },
        applied: AppliedPosition { index, checkpoint: index },
        is_marked_stale: true,
    })
}

fn unexpected_response() -> Error {
    Error::internal("a member of a replica group sent an unexpected response")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(role: MemberRole, trimmed: Index, last: Index) -> Result<LogState> {
        let history = History::default().continued(0, 0, 5);
        // This is the encoding of release 0.4.0.
        let metadata = entry::encode(&(role, history, Some(0_u64)))?.into();
        let applied = Applied { index: 20, epoch: 5, checkpoint: 15 };
        Ok(LogState { epoch: 5, metadata, trimmed, last, applied: Some(applied), ..LogState::default() })
    }

    #[test]
    fn log_that_does_not_continue_the_rows_is_stale() -> Result<()> {
        let intact = state(MemberRole::Voter, 15, 30)?;
        assert!(!interpret(&intact, 0)?.is_marked_stale);
        assert!(!interpret(&state(MemberRole::Learner, 15, 15)?, 0)?.is_marked_stale, "the member was just rebuilt");
        assert!(interpret(&LogState { restore_count: 1, ..intact.clone() }, 0)?.is_marked_stale);
        assert_eq!(interpret(&LogState { applied: None, ..intact.clone() }, 0)?.log.role, MemberRole::Blank);

        let missing = LogState { applied: intact.applied, ..LogState::default() };
        let forked = LogState { applied: Some(Applied { index: 20, epoch: 6, checkpoint: 15 }), ..intact };
        let older = state(MemberRole::Voter, 5, 19)?;
        let newer = state(MemberRole::Voter, 16, 30)?;
        for (state, epoch) in [(missing, 5), (forked, 6), (older, 5), (newer, 5)] {
            let found = interpret(&state, 0)?;
            assert!(found.is_marked_stale && found.advancement() == (true, Some(epoch), 20), "{state:?}: {found:?}");
        }
        Ok(())
    }

    #[test]
    fn rebuilt_member_reports_its_bound_unless_it_was_restored() -> Result<()> {
        let discarded_through = Some(Position { epoch: 5, index: 25 });
        for role in [MemberRole::Blank, MemberRole::Learner] {
            let without_bound = state(role, 15, 30)?;
            let metadata = Metadata { discarded_through, ..Metadata::decode(&without_bound.metadata.0)? }.encode()?;
            assert!(metadata.0.starts_with(&without_bound.metadata.0));
            assert_eq!(interpret(&without_bound, 0)?.log.discarded_through, None);
            for (restore_count, expected) in [(0, discarded_through), (UNSURE_BIT, discarded_through), (1, None)] {
                let state = LogState { metadata: metadata.clone(), restore_count, ..without_bound.clone() };
                assert_eq!(interpret(&state, 0)?.log.discarded_through, expected);
            }
        }
        Ok(())
    }

    #[test]
    fn voter_with_a_marked_log_is_unsure() -> Result<()> {
        let marked = |role, last| Ok::<_, Error>(LogState { restore_count: UNSURE_BIT, ..state(role, 15, last)? });
        for (last, last_lost) in [(30, 0), (19, 20)] {
            let found = interpret(&marked(MemberRole::Voter, last)?, last_lost)?;
            assert_eq!(found.log.role, MemberRole::Unsure { last_lost });
            assert!(!found.is_marked_stale);
        }
        assert!(interpret(&marked(MemberRole::Voter, 18)?, 19)?.is_marked_stale, "the rows are beyond the known loss");
        assert_eq!(interpret(&marked(MemberRole::Learner, 30)?, 0)?.log.role, MemberRole::Learner);
        Ok(())
    }
}
