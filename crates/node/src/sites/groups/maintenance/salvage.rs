//! Reads a replica group's rows from one member while the group is not running.
//!
//! The entries that the member has stored but not applied are replayed in memory. They count as committed: the member
//! may be the only survivor of the quorum that acknowledged them.
//!
//! Invariant: nothing is written to the member. Test: `survivor_on_postgresql`.

use crate::rows::{self, Chunks};
use crate::sites::groups::embedded::node_log::NodeLog;
use crate::sites::groups::log::entry::{
    CommitMarker, Entry, Image, Op, corruption_error, decode_context, parallel_commit,
};
use crate::sites::groups::log::log_store::{Inspection, LogStore as _};
use crate::sites::groups::replication::member::Member;
use crate::sites::groups::replication::replay::{Key, MemberReplicas};
use atoll_model::{
    ClusterId, Column, ColumnMask, CommitId, Error, ErrorKind, FragmentId, Result, Row, Site as Definition, SiteId,
    Table, Value, text,
};
use atoll_ports::group::{LogEntry, LogHeader, PhysicalRequest, Pieces};
use atoll_ports::site::{Branch, BranchOptions, KeyRange, PreparedName, Replica, RowChunk, ScanRequest, Site};
use atoll_protocol::group::{Epoch, Index, MemberRole};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// The number of replayed rows in one chunk of a scan.
const CHUNK_ROWS: usize = 1024;

/// The state of a member after its whole log.
pub(crate) struct MemberImage {
    /// The epoch and the index of the member's last batch.
    pub(crate) end: (Epoch, Index),
    /// The prepared transactions that are not known to have committed. Their changes are left out.
    pub(crate) uncommitted: Vec<PreparedName>,
    pub(crate) votes: LoggedVotes,
    pub(crate) fragments: BTreeMap<FragmentId, FragmentImage>,
    /// For a node log, the fragments with an unapplied purge. Any other that `fragments` lacks counts as never written.
    purged: Option<HashSet<FragmentId>>,
}

/// What a member knows about the commits that replica groups decide.
#[derive(Default)]
pub(crate) struct LoggedVotes {
    pub(crate) committed: HashSet<CommitId>,
    /// The parallel commits that it has prepared and not aborted, with all their participants.
    pub(crate) prepared: HashMap<CommitId, Vec<SiteId>>,
}

/// The stored rows of a replica, and the changes that are not applied to them.
#[derive(Clone)]
pub(crate) struct FragmentImage {
    /// `None` if the changes create or empty the fragment.
    stored: Option<Replica>,
    /// The latest definition.
    table: Arc<Table>,
    changes: Arc<HashMap<Key, Option<LoggedRow>>>,
    /// For a node log, the branch that has the unapplied changes in place of `changes`.
    overlay: Option<Arc<dyn Branch>>,
}

/// A row, with the definition under which it was written.
type LoggedRow = (Arc<Table>, Row);

impl MemberImage {
    /// Reads a member's log. `is_committed` decides the transactions that are still prepared at its end.
    pub(crate) async fn read(
        cluster: ClusterId,
        group: &Definition,
        (definition, site): (&Definition, &Arc<dyn Site>),
        is_committed: &(dyn Fn(&PreparedName) -> bool + Sync),
    ) -> Result<MemberImage> {
        let member = Member::open(cluster, group, definition, |_| Ok(site.clone()))?;
        let inspection = member.log().inspect().await?;
        if inspection.log.role == MemberRole::Blank {
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, "the member is empty or only partly rebuilt"));
        }
        if let Some(log) = &member.node_log
            && log.is_in_use().await?
        {
            return MemberImage::read_node_log(&member, log, &inspection, is_committed).await;
        }
        let store = &member.store;
        let branch = store.begin_read_only().await?;
        let markers: HashSet<CommitMarker> = store.markers(&*branch).await?.into_iter().collect();
        let replicas = MemberReplicas::read(&member, &*branch).await?.0;
        drop(branch);
        let fragments = replicas.into_iter().map(|(id, replica)| (id, FragmentImage::of(replica))).collect();
        let (_, epoch, index) = inspection.advancement();
        let mut image = MemberImage {
            end: (epoch.unwrap_or(0), index),
            uncommitted: vec![],
            votes: LoggedVotes::default(),
            fragments,
            purged: None,
        };

        let mut prepared = BTreeMap::new();
        let mut next = inspection.applied.checkpoint + 1;
        while next <= inspection.log.last {
            for batch in store.batches(next, inspection.log.last).await? {
                for entry in batch.entries()? {
                    match entry {
                        Entry::Prepare(name, work) => drop(prepared.insert(name, work)),
                        Entry::Abort(name) => drop(prepared.remove(&name)),
                        Entry::Outcomes(_) => {}
                        Entry::Commit { marker, ops, resolves, .. } => {
                            if let Some(name) = resolves {
                                prepared.remove(&name);
                            }
                            if batch.index > inspection.applied.index && !markers.contains(&marker) {
                                image.replay_transaction(&member, &ops).await?;
                            }
                        }
                    }
                }
                next = batch.index + 1;
            }
        }
        for (name, work) in prepared {
            if is_committed(&name) {
                image.replay_transaction(&member, &work.ops).await?;
            } else {
                image.uncommitted.push(name);
            }
        }
        Ok(image)
    }

    async fn read_node_log(
        member: &Member,
        log: &NodeLog,
        inspection: &Inspection,
        is_committed: &(dyn Fn(&PreparedName) -> bool + Sync),
    ) -> Result<MemberImage> {
        let branch = member.site.begin(BranchOptions::default()).await?;
        let markers: HashSet<CommitMarker> = log.markers().await?.into_iter().collect();
        let mut prepared = BTreeMap::<PreparedName, Pieces>::new();
        let mut purged = HashSet::<FragmentId>::new();
        let mut votes = LoggedVotes::default();
        let mut next = inspection.applied.checkpoint + 1;
        while next <= inspection.log.last {
            for batch in log.batches(next, inspection.log.last).await? {
                let is_applied = batch.index <= inspection.applied.index;
                for entry in LogEntry::decode_batch(&batch.body)?.1 {
                    let mut committed = None;
                    match entry {
                        LogEntry::Commit(commit, pieces) => committed = Some((commit, Some(pieces))),
                        LogEntry::CommitPrepared { name, commit, .. } => {
                            committed = Some((commit, prepared.remove(&name)))
                        }
                        LogEntry::Prepare { name, pieces, context, vote } => {
                            let ballot = decode_context(&context, vote)?.ballot;
                            if let Some((id, ballot)) = parallel_commit(&name).zip(ballot) {
                                // A leader applies a parallel commit before it logs the outcome.
                                if markers.contains(&ballot.marker) {
                                    votes.committed.insert(id);
                                    continue;
                                }
                                votes.prepared.insert(id, ballot.vote.participants);
                            }
                            prepared.insert(name, pieces);
                        }
                        LogEntry::Abort(name) => {
                            if let Some(id) = parallel_commit(&name) {
                                votes.prepared.remove(&id);
                            }
                            prepared.remove(&name);
                        }
                        LogEntry::Outcomes(outcomes) => {
                            votes.committed.extend(outcomes.iter().map(|outcome| outcome.id))
                        }
                        LogEntry::Purge(fragment) => purged.extend((!is_applied).then_some(fragment)),
                    }
                    if let Some((commit, pieces)) = committed
                        && !is_applied
                        && !markers.contains(&commit.marker)
                    {
                        let pieces = pieces.ok_or_else(|| corruption_error("a prepare entry is missing"))?;
                        overlay(log, &*branch, pieces).await?;
                    }
                }
                next = batch.index + 1;
            }
        }
        let mut uncommitted = vec![];
        for (name, pieces) in prepared {
            if is_committed(&name) {
                overlay(log, &*branch, pieces).await?;
            } else {
                uncommitted.push(name);
            }
        }
        let mut replicas = MemberReplicas::from_definitions(member, &log.definitions_in(&*branch).await?)?.0;
        replicas.retain(|fragment, _| !purged.contains(fragment));
        let image = |replica| FragmentImage { overlay: Some(branch.clone()), ..FragmentImage::of(replica) };
        let fragments = replicas.into_iter().map(|(id, replica)| (id, image(replica))).collect();
        let (_, epoch, index) = inspection.advancement();
        Ok(MemberImage { end: (epoch.unwrap_or(0), index), uncommitted, votes, fragments, purged: Some(purged) })
    }

    /// Returns the image of a fragment that the catalog allocates to the group, if the member has it.
    pub(crate) fn image_of(&self, fragment: FragmentId, table: &Arc<Table>) -> Option<FragmentImage> {
        let is_unwritten = self.purged.as_ref().is_some_and(|purged| !purged.contains(&fragment));
        let empty = || FragmentImage { stored: None, table: table.clone(), changes: Arc::default(), overlay: None };
        self.fragments.get(&fragment).cloned().or_else(|| is_unwritten.then(empty))
    }

    async fn replay_transaction(&mut self, member: &Member, ops: &[Op]) -> Result<()> {
        for op in ops {
            if let Op::Part(index, extent) = op {
                let batches = member.store.batches(*index, *index).await?;
                self.replay(member, &batches[0].part(*extent)?.ops)?;
            }
        }
        self.replay(member, ops)
    }

    fn replay(&mut self, member: &Member, ops: &[Op]) -> Result<()> {
        for op in ops {
            match op {
                Op::Write(fragment, images) => self.fragment(*fragment)?.write(images)?,
                Op::Define { fragment, table, is_new: false } => {
                    self.fragment(*fragment)?.table = member.replica_from_log(*fragment, table)?.table;
                }
                Op::Define { fragment, table, is_new: true } => {
                    let mut image = FragmentImage::of(member.replica_from_log(*fragment, table)?);
                    // An adopted table already has rows.
                    if !image.table.fragments.iter().any(|f| f.id == *fragment && !f.adopted.is_empty()) {
                        image.clear();
                    }
                    self.fragments.insert(*fragment, image);
                }
                Op::Clear(fragment) => self.fragment(*fragment)?.clear(),
                Op::Purge(fragment) => drop(self.fragments.remove(fragment)),
                Op::BuildIndex(..) | Op::Part(..) => {}
            }
        }
        Ok(())
    }

    fn fragment(&mut self, id: FragmentId) -> Result<&mut FragmentImage> {
        self.fragments.get_mut(&id).ok_or_else(|| corruption_error(format!("fragment {id} is missing")))
    }
}

/// Adds a transaction's writes to a branch that never commits.
async fn overlay(log: &NodeLog, branch: &dyn Branch, pieces: Pieces) -> Result<()> {
    for index in pieces.parts {
        let batches = log.batches(index, index).await?;
        branch.physical(log.id, PhysicalRequest::Overlay(LogHeader::piece(&batches[0].body)?)).await?;
    }
    branch.physical(log.id, PhysicalRequest::Overlay(pieces.last)).await.map(drop)
}

impl FragmentImage {
    /// Returns the image of a replica without unapplied changes.
    pub(crate) fn of(replica: Replica) -> Self {
        FragmentImage { table: replica.table.clone(), stored: Some(replica), changes: Arc::default(), overlay: None }
    }

    fn clear(&mut self) {
        (self.stored, self.changes) = (None, Arc::default());
    }

    fn write(&mut self, images: &[Image]) -> Result<()> {
        let table = &self.table;
        let changes = Arc::make_mut(&mut self.changes);
        for image in images {
            match image {
                Image::Insert(row) | Image::Replace(row) if row.len() == table.columns.len() => {
                    changes.insert(Key(table.key_of(row)), Some((table.clone(), row.clone())))
                }
                Image::Delete(key) => changes.insert(Key(key.clone()), None),
                _ => return Err(corruption_error(format!("table \"{}\" has different columns", table.name))),
            };
        }
        Ok(())
    }

    /// Returns the rows with the columns of `target`. The changed rows come first. If the store `is_damaged`, a row
    /// that has lost a large value is left out, like one that was lost itself.
    pub(crate) fn scan(&self, branch: &Arc<dyn Branch>, target: &Arc<Table>, is_damaged: bool) -> Result<Chunks> {
        let changed = self.changes.values().flatten().map(|(table, row)| convert(row.clone(), table, target));
        let changed = stream::iter(changed.collect::<Result<Vec<Row>>>()?).chunks(CHUNK_ROWS).map(Ok);
        let Some(replica) = &self.stored else { return Ok(changed.boxed()) };
        // The large values of a column that the catalog has dropped may have been deleted.
        let mut table = Table::clone(&replica.table);
        table.columns.retain(|column| target.position(column.id).is_some() || replica.table.key.contains(&column.id));
        let target = target.clone();
        let changes = self.changes.clone();
        let positions: Vec<usize> =
            table.columns.iter().filter_map(|column| replica.table.position(column.id)).collect();
        let branch = self.overlay.as_ref().unwrap_or(branch);
        let stored = if is_damaged && branch.embedded_reads().is_some() {
            let scan = IntactRows { branch: branch.clone(), replica: replica.clone(), table: table.clone(), positions };
            scan.start()?
        } else {
            rows::scan_columns(&**branch, replica, None, &positions)?
        };
        let stored = stored.map(move |chunk| -> Result<Vec<Row>> {
            let is_unchanged = |row: &Row| changes.is_empty() || !changes.contains_key(&Key(table.key_of(row)));
            chunk?.into_iter().filter(is_unchanged).map(|row| convert(row, &table, &target)).collect()
        });
        Ok(changed.chain(stored).boxed())
    }
}

/// A scan of an embedded replica that reads each row with large values separately, and skips it if one is damaged.
struct IntactRows {
    branch: Arc<dyn Branch>,
    replica: Replica,
    /// The definition with only the columns at `positions`.
    table: Table,
    positions: Vec<usize>,
}

impl IntactRows {
    fn start(self) -> Result<Chunks> {
        let chunks = self.scan(KeyRange::ALL, ColumnMask::NONE)?;
        let this = Arc::new(self);
        let complete = move |chunk: Vec<Row>| {
            let (partial, whole): (Vec<Row>, Vec<Row>) =
                chunk.into_iter().partition(|row| row.iter().any(Value::is_unread));
            let this = this.clone();
            stream::iter([Ok(whole)]).chain(stream::iter(partial).then(move |row| this.clone().read(row)))
        };
        Ok(chunks.map_ok(complete).try_flatten().boxed())
    }

    async fn read(self: Arc<Self>, row: Row) -> Result<Vec<Row>> {
        let chunks = self.scan(KeyRange::prefix(self.table.key_of(&row)), ColumnMask::ALL)?;
        match chunks.try_concat().await {
            Err(error) if error.kind() == ErrorKind::DataCorrupted => Ok(vec![]),
            outcome => outcome,
        }
    }

    fn scan(&self, range: KeyRange, needed: ColumnMask) -> Result<Chunks> {
        let columns = self.positions.clone();
        let request = ScanRequest { columns, index: None, range, reverse: false, limit: None, batch_size: CHUNK_ROWS };
        let chunks = self.branch.scan_rows(&self.replica.clone().needing(needed), request)?;
        let rows = |chunk: Result<RowChunk>| match chunk? {
            RowChunk::Decoded { rows, .. } => Ok(rows),
            RowChunk::Batch(_) => Err(Error::internal("an embedded site has returned a batch")),
        };
        Ok(chunks.map(rows).boxed())
    }
}

/// Converts a row between two definitions of one table.
fn convert(row: Row, from: &Table, to: &Table) -> Result<Row> {
    if from.columns.iter().map(|c| (c.id, &c.ty)).eq(to.columns.iter().map(|c| (c.id, &c.ty))) {
        return Ok(row);
    }
    let value = |column: &Column| match from.position(column.id).map(|at| (&from.columns[at].ty, &row[at])) {
        None => Ok(column.missing.clone()),
        Some((ty, value)) if *ty == column.ty || value.is_null() => Ok(value.clone()),
        Some((ty, value)) => text::parse(&column.ty, &text::to_text(ty, value)),
    };
    to.columns.iter().map(value).collect()
}
