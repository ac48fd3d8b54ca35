//! Captures a transaction's changes for the change log.
//!
//! Invariants:
//! - A change is recorded at every site with a serving replica of a fragment that it writes to, so the log adds no
//!   participant to the commit. Test: `skips_a_dead_node_only_if_other_replicas_have_its_changes`.
//! - A transaction captures nothing unless the log is on at its first write, and records what else it omits. Turning
//!   the log on, or widening it, therefore needs no table locks.
//!   Test: `has_no_position_while_an_earlier_writer_is_open`.

mod audience;
mod definitions;
mod entries;
mod feed_definitions;
mod order;
mod partitions;
mod schema;
mod staging;

pub(super) use audience::Audience;
pub(super) use partitions::StoredRows;

use super::branches::{BranchList, Branches};
use super::placement::PlacedChange;
use super::publication_gates;
use crate::metadata::outbox::{self, CommitRecord, Outbox, Pieces};
use crate::metadata::stream_entry::{Omissions, StreamEntry};
use crate::shared::change_log::records::SchemaEffects;
use crate::shared::change_log::{CommitTicket, await_archived};
use crate::shared::context::NodeContext;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, FragmentId, ObjectCommand, RekeyStep, RelationId, Result, ShadowStep,
    SiteId, Stamp, Table, TableChange, costly_invariant, probes,
};
use atoll_ports::change_log::{Author, LoggedAction, LoggedChange};
use atoll_ports::cluster::Release;
use atoll_ports::group::Blob;
use atoll_ports::slots::LogicalMessage;
use atoll_ports::task::delay_point;
use definitions::UncommittedCatalog;
use entries::Entry;
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The captured changes that have not been written. A clone serves as a savepoint.
#[derive(Clone, Default)]
pub(super) struct CaptureState {
    /// The change log's ID at the transaction's first write.
    log: Option<Option<RelationId>>,
    last_number: u64,
    streams: Vec<SiteStream>,
    pub(super) effects: SchemaEffects,
    /// The staging tables of rewrites, each with the table that it replaces.
    staging: Vec<(RelationId, RelationId)>,
    /// See [`Publishing::set_copy_targets`](atoll_ports::cluster::Publishing::set_copy_targets).
    pub(super) copy_targets: Vec<RelationId>,
    /// See [`SchemaChanges::use_staged_rows`](atoll_ports::cluster::SchemaChanges::use_staged_rows).
    pub(super) staged: BTreeMap<FragmentId, Stamp>,
    pub(super) omissions: Omissions,
    /// The tables of changefeeds that have been rewritten, and not written since.
    rewritten: Vec<RelationId>,
    /// The last catalog that an entry has announced to the stream.
    announced_catalog: Option<UncommittedCatalog>,
    /// The tables that entries have announced instead, while a node ran release 0.5.0.
    announced: BTreeMap<RelationId, Arc<Table>>,
    has_stream_entries: bool,
    /// Absent for the server's own transactions, and unless the log is archived.
    author: Option<Author>,
    /// True if the transaction has made a change that only a primary may commit.
    pub(super) needs_primary: bool,
}

/// The IDs that are logged with a commit.
#[derive(Clone, Copy)]
pub(super) struct LoggedIds {
    /// The ID that replication slots report. Every transaction has one.
    pub(super) xid: u32,
    /// The value of `pg_current_xact_id()`, if one has been assigned.
    pub(super) public: Option<u64>,
}

impl CaptureState {
    /// Returns true if the transaction lacks changes that `log` needs under the latest catalog.
    pub(super) fn bypasses_log(&self, log: RelationId, latest: &Catalog) -> bool {
        self.log.is_some_and(|own| own != Some(log)) || self.omissions.matter_in(latest)
    }

    /// Returns true if the transaction began to write before `log` was turned on.
    pub(super) fn has_other_log(&self, log: RelationId) -> bool {
        self.log.is_some_and(|own| own != Some(log))
    }

    pub(super) fn has_begun(&self) -> bool {
        self.log.is_some()
    }

    pub(super) fn set_author(&mut self, role: &Arc<str>, session_role: &Arc<str>) {
        if self.last_number == 0 {
            self.author = Some(Author { role: role.clone(), session_role: session_role.clone(), transaction_id: None });
        }
    }

    pub(super) fn set_log(&mut self, log: Option<RelationId>) {
        self.log = Some(log);
    }

    /// Returns the entries of a guest transaction, or `None` if it has already written some of them.
    pub(super) fn unwritten_entries(&self) -> Option<Vec<Blob>> {
        let mut entries = vec![];
        for stream in &self.streams {
            let tail = stream.tail.lock();
            let mut rest = tail.get(..stream.length).filter(|_| stream.pieces.count == 0)?;
            while !rest.is_empty() {
                let ((_, entry), after) = postcard::take_from_bytes::<(u64, &[u8])>(rest).ok()?;
                entries.push(Blob(entry.to_vec().into()));
                rest = after;
            }
        }
        Some(entries)
    }

    pub(super) fn has_rows(&self) -> bool {
        !self.streams.is_empty()
    }

    /// Returns true if the change stream will report the transaction's ID.
    pub(super) fn needs_xid(&self) -> bool {
        self.has_stream_entries || !self.effects.stream_entries.is_empty()
    }

    fn add_schema_change(&mut self, table: RelationId, action: LoggedAction) {
        self.last_number += 1;
        self.effects.changes.push((self.last_number, LoggedChange { table, action }));
    }

    fn add_schema_entry(&mut self, entry: &StreamEntry<'_>) -> Result<()> {
        self.add_encoded_schema_entry(entry.encode()?);
        Ok(())
    }

    fn add_encoded_schema_entry(&mut self, bytes: Vec<u8>) {
        self.last_number += 1;
        self.effects.stream_entries.push((self.last_number, bytes));
    }

    /// Records the new definition of a table that a command has changed, and whether its rows have got new values, if a
    /// changefeed publishes it.
    fn describe_to_changefeeds(
        &mut self,
        previous: &Catalog,
        next: &Catalog,
        table: &Table,
        command: &CatalogCommand,
    ) -> Result<()> {
        let Some(old) = previous.tables().get(&table.id) else { return Ok(()) };
        if !next.logging().has_changefeed(table.id) {
            return Ok(());
        }
        if matches!(command, CatalogCommand::Object(ObjectCommand::FinishRebuild { .. })) {
            self.rewritten.push(table.id);
        }
        if let CatalogCommand::AlterTable { table: name, change: TableChange::Shadows(step) } = command
            && matches!(step, ShadowStep::Publish { is_rewrite: true, .. })
            && *name == table.name
        {
            self.add_schema_change(table.id, LoggedAction::FilledColumns);
        }
        // The statement of a rewrite can continue, for example by dropping the former key.
        let is_rewrite = self.rewritten.contains(&table.id);
        self.last_number += 1;
        feed_definitions::record(&mut self.effects, old, table, self.last_number, is_rewrite)
    }

    /// Returns the entry that announces a catalog to the stream, unless that has been done.
    fn announce(&mut self, catalog: UncommittedCatalog) -> Result<Option<Vec<u8>>> {
        let last = self.announced_catalog.as_ref();
        if last.is_some_and(|last| last.is_same_as(&catalog)) {
            return Ok(None);
        }
        let bytes = catalog.entry_after(last)?;
        self.announced_catalog = Some(catalog);
        Ok(Some(bytes))
    }

    /// Returns the transaction's streams, with the last entries that the archive and the change stream need.
    fn finish(&mut self, LoggedIds { xid, public }: LoggedIds) -> Result<Vec<SiteStream>> {
        let mut streams = std::mem::take(&mut self.streams);
        if let Some(author) = self.author.take() {
            let change = Author { transaction_id: public, ..author }.to_change();
            self.last_number += 1;
            if streams.is_empty() {
                self.effects.changes.push((self.last_number, change));
            } else {
                let entry = outbox::encode(&change, vec![])?;
                streams.iter_mut().try_for_each(|stream| stream.extend_tail(self.last_number, &entry))?;
            }
        }
        if self.has_stream_entries {
            let entry = StreamEntry::Xid(xid).encode()?;
            // No further piece can be written, so the tail may exceed the size of one.
            streams.iter_mut().try_for_each(|stream| stream.extend_tail(self.last_number + 1, &entry))?;
        } else if !self.effects.stream_entries.is_empty() {
            self.add_schema_entry(&StreamEntry::Xid(xid))?;
        }
        Ok(streams)
    }

    fn replaced_by(&self, staging: RelationId) -> Option<RelationId> {
        self.staging.iter().find(|(own, _)| *own == staging).map(|(_, replaced)| *replaced)
    }
}

/// A transaction's entries for one outbox.
#[derive(Clone)]
struct SiteStream {
    outbox: Outbox,
    pieces: Pieces,
    /// The bytes after the pieces. Savepoints share the buffer, so only the first `length` bytes are valid.
    tail: Arc<Mutex<Vec<u8>>>,
    length: usize,
}

/// A complete piece, with its outbox and the pieces before it.
type Piece = (Outbox, Pieces, Vec<u8>);

impl SiteStream {
    fn extend_tail(&mut self, number: u64, entry: &[u8]) -> Result<()> {
        let mut tail = self.tail.lock();
        costly_invariant!(self.length <= tail.len(), "a shared buffer keeps the entries before each savepoint");
        tail.truncate(self.length);
        tail.reserve(entry.len() + 20);
        *tail = outbox::encode(&(number, entry.len()), std::mem::take(&mut *tail))?;
        tail.extend_from_slice(entry);
        self.length = tail.len();
        Ok(())
    }

    fn append(&mut self, number: u64, entry: &[u8], complete: &mut Vec<Piece>) -> Result<()> {
        self.extend_tail(number, entry)?;
        let piece_bytes = outbox::piece_bytes();
        if self.length >= piece_bytes {
            let tail = self.tail.lock();
            self.length %= piece_bytes;
            for piece in tail.chunks_exact(piece_bytes) {
                complete.push((self.outbox.clone(), self.pieces, piece.to_vec()));
                self.pieces.count += 1;
            }
            // A rollback undoes the pieces, so savepoints keep the old buffer.
            let rest = tail[tail.len() - self.length..].to_vec();
            drop(tail);
            self.tail = Arc::new(Mutex::new(rest));
        }
        Ok(())
    }

    /// Turns the tail into a short piece.
    fn take_piece(&mut self) -> Piece {
        let bytes = self.tail.lock()[..self.length].to_vec();
        let piece = (self.outbox.clone(), self.pieces, bytes);
        self.pieces.count += 1;
        self.tail = Arc::default();
        self.length = 0;
        piece
    }
}

fn encode_table(table: &Table) -> Result<String> {
    table.to_json().map_err(|error| Error::internal(format!("could not encode a table: {error}")))
}

/// Records row changes and the effects of DDL.
pub(super) struct Capture<'a> {
    pub(super) node: &'a Arc<NodeContext>,
    pub(super) id: u64,
    pub(super) state: &'a Mutex<CaptureState>,
    pub(super) branches: Branches<'a>,
    /// True if the writes change only hidden columns, of which the stream reports nothing.
    pub(super) is_hidden: bool,
}

impl Capture<'_> {
    /// Returns the log for which the transaction captures. The first call decides that.
    pub(super) fn log(&self) -> Option<RelationId> {
        *self.state.lock().log.get_or_insert_with(|| self.node.catalog.current.load().logging().id())
    }

    /// Returns the log for which a shipped call that may write to `relations` must capture, if any.
    pub(super) fn log_for(&self, relations: &[RelationId]) -> Option<RelationId> {
        if relations.is_empty() {
            return None;
        }
        let log = self.log()?;
        let catalog = self.branches.catalog.definitions();
        let mut is_needed = false;
        // The guest's omissions do not come back, so every table is checked here.
        for table in relations.iter().filter_map(|id| catalog.tables().get(id)) {
            is_needed |= self.covers(table);
        }
        is_needed.then_some(log)
    }

    /// Returns true if the transaction must capture the changes that it is about to make to a table.
    pub(super) fn covers(&self, table: &Table) -> bool {
        !self.audience(table).is_empty()
    }

    /// Returns true if the changes that are about to be made to a table must have no unread values.
    pub(super) fn needs_whole_rows(&self, table: &Table, audience: Audience) -> bool {
        if audience.is_empty() {
            return false;
        }
        // A new changefeed waits at the gates, like a new publication. The caller of a guest has passed them.
        let has_passed = self.branches.branch_set.guest().is_some()
            || publication_gates::try_pass(self.node, self.branches.lock_set, &self.newest_catalog(), table);
        audience.stream.is_some() || !has_passed || self.newest_catalog().logging().logs_whole_rows(table)
    }

    /// Returns who needs the changes that are about to be made to a table, and records who will not get them.
    /// The answer holds for one write: a log that is widened during it finds the omission.
    pub(super) fn audience(&self, table: &Table) -> Audience {
        if self.log().is_none() || !self.branches.catalog.definitions().logging().is_logged(table) {
            return Audience::default();
        }
        // The lock makes the omission visible to a transaction that widens the log after this catalog.
        let mut state = self.state.lock();
        let catalog = self.newest_catalog();
        let has_archive = catalog.logging().archive().is_some();
        let is_copy = state.replaced_by(table.id).is_some() || state.copy_targets.contains(&table.id);
        state.omissions.has_unarchived_rows |= !has_archive;
        let mut stream = None;
        if !is_copy && !self.is_hidden {
            if self.can_omit(&catalog, table) {
                state.omissions.unstreamed_tables.insert(table.id);
            } else {
                stream = Some(catalog.schemas().database_of(table.name.schema()));
            }
        }
        Audience { has_archive, stream }
    }

    /// Returns true if the stream does not need a table's changes, and cannot come to need them before the commit.
    fn can_omit(&self, catalog: &Catalog, table: &Table) -> bool {
        if catalog.logging().is_streamed(table) {
            return false;
        }
        if !publication_gates::are_needed(catalog, table) || self.branches.branch_set.guest().is_some() {
            return true;
        }
        publication_gates::try_pass(self.node, self.branches.lock_set, catalog, table)
            && !self.newest_catalog().logging().is_streamed(table)
    }

    /// Passes the gates of `relations` on behalf of a guest that captures. Returns false if one is closed.
    pub(super) fn try_pass_for_guest(&self, relations: &[RelationId]) -> bool {
        let catalog = self.branches.catalog.definitions();
        let mut tables = relations.iter().filter_map(|id| catalog.tables().get(id));
        tables.all(|table| publication_gates::try_pass(self.node, self.branches.lock_set, &catalog, table))
    }

    /// Encodes changes before they are applied. Returns no entries if they need not be captured.
    pub(super) fn encode(&self, table: &Table, audience: Audience, placed: &[PlacedChange]) -> Result<Vec<Entry>> {
        if audience.is_empty() {
            return Ok(vec![]);
        }
        if self.node.role.minority.is_some() {
            let message = format!("cannot write to table \"{}\" while this node reaches no majority", table.name);
            return Err(Error::new(ErrorKind::CannotConnectNow, message)
                .detail("The change log is on, and only the cluster's coordinator can order its commits."));
        }
        let replaced = self.state.lock().replaced_by(table.id);
        let is_logged = |id: RelationId| {
            let catalog = self.newest_catalog();
            catalog.tables().get(&id).is_some_and(|table| catalog.logging().is_logged(table))
        };
        if replaced.is_some_and(|id| !is_logged(id)) {
            return Ok(vec![]);
        }
        // The log can have been widened since the writer has asked whether it needs these values.
        if placed.iter().any(|own| own.change.has_unread_values()) && self.needs_whole_rows(table, audience) {
            let message = format!("the change log has begun to cover table \"{}\" during a write", table.name);
            return Err(Error::new(ErrorKind::SerializationFailure, message).hint("Retry the transaction."));
        }
        audience.encode(table, replaced, placed)
    }

    /// Records the entries of changes that have been applied.
    pub(super) async fn record(&self, table: &Arc<Table>, entries: Vec<Entry>) -> Result<()> {
        if !self.is_hidden {
            self.state.lock().rewritten.retain(|id| *id != table.id);
        }
        let definition = self.definition(table, &entries)?;
        let all = definition.iter().chain(&entries);
        let pieces = self.append(all.map(|own| (&table.fragments[own.fragment].replicas[..], &own.bytes[..])))?;
        drop(entries);
        self.write_pieces(pieces).await
    }

    /// Returns the entry that must precede a write, if the transaction has run DDL since the last one. The caller must
    /// append it, or fail.
    fn definition(&self, table: &Arc<Table>, entries: &[Entry]) -> Result<Option<Entry>> {
        let Some(first) = entries.iter().find(|entry| StreamEntry::matches(&entry.bytes)) else { return Ok(None) };
        let Some(catalog) = self.uncommitted_catalog().filter(UncommittedCatalog::has_changes) else { return Ok(None) };
        if self.node.role.all_nodes_run(Release::V0_6) {
            let bytes = self.state.lock().announce(catalog)?;
            return Ok(bytes.map(|bytes| Entry { fragment: first.fragment, bytes }));
        }
        let known = self.state.lock().announced.insert(table.id, table.clone());
        if known.is_some_and(|known| Arc::ptr_eq(&known, table)) {
            return Ok(None);
        }
        let database = self.newest_catalog().schemas().database_of(table.name.schema());
        let json = encode_table(table)?;
        Ok(Some(Entry { fragment: first.fragment, bytes: StreamEntry::Definition(database, &json).encode()? }))
    }

    fn uncommitted_catalog(&self) -> Option<UncommittedCatalog> {
        self.branches.catalog.catalog_state.lock().ddl.as_ref().map(UncommittedCatalog::of)
    }

    /// Records a message at the sites of the stream's table, which the transaction must have locked if it exists.
    pub(super) async fn record_message(&self, stream: Option<RelationId>, message: LogicalMessage) -> Result<()> {
        let catalog = self.newest_catalog();
        let Some(table) = self.log().and(stream).and_then(|id| catalog.tables().get(&id)) else {
            self.state.lock().omissions.has_messages = true;
            return Ok(());
        };
        let sites = &table.fragments[0].replicas[..];
        let entry = StreamEntry::Message(message).encode()?;
        let pieces = self.append([(sites, &entry[..])].into_iter())?;
        self.write_pieces(pieces).await?;
        self.join_commit(sites).await
    }

    /// Makes sites that have entries take part in the commit, although the transaction may have no rows there.
    async fn join_commit(&self, sites: &[SiteId]) -> Result<()> {
        let mut pieces = vec![];
        for stream in &mut self.state.lock().streams {
            if stream.pieces.count == 0 && sites.contains(&stream.outbox.site()) {
                pieces.push(stream.take_piece());
            }
        }
        self.write_pieces(pieces).await
    }

    /// Records the entries of a shipped call.
    pub(super) async fn record_shipped(&self, site: SiteId, entries: &[Blob]) -> Result<()> {
        let pieces = self.append(entries.iter().map(|entry| (std::slice::from_ref(&site), &entry.0[..])))?;
        self.write_pieces(pieces).await
    }

    async fn write_pieces(&self, pieces: Vec<Piece>) -> Result<()> {
        for (outbox, earlier, bytes) in pieces {
            self.branches.branch_set.check_not_guest()?;
            let write = async {
                let branch = self.branches.branch_at(outbox.site()).await?;
                outbox.write_piece(&*branch, earlier, bytes).await
            };
            self.branches.detect_site_failure(outbox.site(), Box::pin(write).await)?;
        }
        Ok(())
    }

    fn append<'e>(&self, entries: impl Iterator<Item = (&'e [SiteId], &'e [u8])>) -> Result<Vec<Piece>> {
        let catalog = self.newest_catalog();
        let mut complete = vec![];
        let CaptureState { log, last_number, streams, has_stream_entries, .. } = &mut *self.state.lock();
        if *log != Some(catalog.logging().id()) {
            return Ok(complete);
        }
        for (sites, bytes) in entries {
            *last_number += 1;
            *has_stream_entries |= StreamEntry::matches(bytes);
            for site in sites {
                let position = streams.iter().position(|stream| stream.outbox.site() == *site).unwrap_or(streams.len());
                if position == streams.len() {
                    streams.push(self.new_stream(&catalog, *site)?);
                }
                streams[position].append(*last_number, bytes, &mut complete)?;
            }
        }
        Ok(complete)
    }

    fn new_stream(&self, catalog: &Catalog, site: SiteId) -> Result<SiteStream> {
        let outbox = Outbox::at(catalog, site).ok_or_else(|| Error::internal(format!("site {site} has no outbox")))?;
        let pieces = Pieces { incarnation: self.node.coordinator.me().number, transaction: self.id, count: 0 };
        Ok(SiteStream { outbox, pieces, tail: Arc::default(), length: 0 })
    }

    fn newest_catalog(&self) -> Arc<Catalog> {
        self.branches.catalog.with_latest(|latest, _| latest.catalog.clone())
    }

    /// Creates the outboxes that a command adds, and records its effects on rows.
    pub(super) async fn record_command(
        &self,
        previous: &Catalog,
        next: &Catalog,
        command: &CatalogCommand,
    ) -> Result<()> {
        let Some(log) = next.logging().id() else { return Ok(()) };
        for outbox in Outbox::all(next) {
            if !outbox.is_in(previous) {
                self.branches.branch_at(outbox.site()).await?.define(&outbox.replica, None).await?;
            }
        }
        let lost_site = match command {
            CatalogCommand::DropSite { name } | CatalogCommand::MarkSiteDataLost { site: name } => {
                previous.sites().named(name)
            }
            _ => None,
        };
        if let Some(dropped) = lost_site.filter(|site| !next.sites().contains_key(&site.id)) {
            await_archived(self.node, log, dropped.id).await?;
        }
        let uncommitted = self.uncommitted_catalog().filter(|_| self.node.role.all_nodes_run(Release::V0_6));
        let mut state = self.state.lock();
        state.effects.lost_sites.extend(lost_site.map(|site| site.id));
        if let CatalogCommand::Object(ObjectCommand::BeginRebuild { table, staging, .. }) = command
            && let Some((table, staging)) = next.table(table).zip(next.table(staging))
        {
            state.staging.push((staging.id, table.id));
            if next.logging().is_logged(table) && !table.has_sealed_rekey() {
                state.add_schema_change(table.id, LoggedAction::Rewrite);
            }
            return Ok(());
        }
        // One record describes what happens to the rows from the seal of a rekey to its end.
        if let CatalogCommand::AlterTable { table, change: TableChange::Rekey(step) } = command {
            let sealed = previous.table(table).filter(|_| matches!(step, RekeyStep::Seal));
            if let Some(table) = sealed.filter(|table| previous.logging().is_logged(table)) {
                state.add_staged_change(table, None)?;
                state.add_schema_change(table.id, LoggedAction::Rekey(encode_table(table)?));
            }
            return Ok(());
        }
        // These commands can empty a table without changing its definition.
        let tables: Vec<&Arc<Table>> = match command {
            CatalogCommand::Truncate { .. } | CatalogCommand::Refresh { .. } => next.tables().values().collect(),
            _ => next.tables().updated_since(previous.tables()).map(|(_, table)| table).collect(),
        };
        let removed = schema::removed_rows(previous, next, command);
        for table in tables {
            if uncommitted.is_some() {
                state.describe_to_changefeeds(previous, next, table, command)?;
            }
            if removed.iter().any(|rows| rows.table.id == table.id || rows.target.is_some_and(|own| own.id == table.id))
            {
                continue;
            }
            let Some(action) = schema::effect(previous, next, table, command) else { continue };
            if let Some(gap) = schema::stream_gap(previous, next, table, &action) {
                state.add_schema_entry(&gap)?;
            }
            state.add_schema_change(table.id, action);
        }
        let Some(truncation) = schema::truncation(next, command) else { return Ok(()) };
        // Without any announcement, a slot would take the tables from the catalog after the transaction.
        if let Some(catalog) = uncommitted
            && let Some(bytes) = state.announce(catalog)?
        {
            state.add_encoded_schema_entry(bytes);
        }
        state.add_schema_entry(&truncation)
    }

    /// Writes the remaining entries as short pieces, so that another transaction can write the commit records.
    pub(super) async fn write_all(&self, ids: LoggedIds) -> Result<Vec<(SiteId, Pieces)>> {
        if self.log() != self.node.catalog.latest().logging().id() {
            let message = "the change log was turned on or off during the transaction";
            return Err(Error::new(ErrorKind::SerializationFailure, message).hint("Retry the transaction."));
        }
        let mut streams = self.state.lock().finish(ids)?;
        let last_pieces = streams.iter_mut().map(SiteStream::take_piece).collect();
        let written = streams.iter().map(|stream| (stream.outbox.site(), stream.pieces)).collect();
        self.write_pieces(last_pieces).await.map(|()| written)
    }

    /// Obtains the commit's stamp and writes its commit records. `catalog` is in force after the commit.
    pub(super) async fn begin_commit(
        &self,
        branches: &BranchList,
        catalog: &Catalog,
        needs_floor: bool,
        ids: LoggedIds,
    ) -> Result<CommitTicket> {
        let mut streams = self.state.lock().finish(ids)?;
        streams.retain(|stream| stream.outbox.is_in(catalog));
        let mut ticket = CommitTicket::acquire(self.node, needs_floor).await?;
        let writes = streams.iter().map(|stream| self.write_record(branches, stream, &ticket));
        join_all(writes).await.into_iter().collect::<Result<()>>()?;
        delay_point("capture: after the commit records").await;
        ticket.outboxes = streams.into_iter().map(|stream| stream.outbox).collect();
        Ok(ticket)
    }

    async fn write_record(&self, branches: &BranchList, stream: &SiteStream, ticket: &CommitTicket) -> Result<()> {
        let site = stream.outbox.site();
        let participant = self.node.sites.participant(site)?;
        let branch = branches.iter().find(|(other, _)| *other == participant);
        let (_, branch) = branch.ok_or_else(|| Error::internal(format!("site {site} has changes but no branch")))?;
        let mut tail = std::mem::take(&mut *stream.tail.lock());
        costly_invariant!(stream.length <= tail.len(), "a commit record has all entries after the pieces");
        tail.truncate(stream.length);
        if stream.pieces.count > 0 {
            probes::rare("capture: a commit record follows pieces");
        }
        let record = CommitRecord { stamp: ticket.stamp, pieces: stream.pieces, tail };
        let outcome = if self.node.role.term.is_some() && self.node.sites.is_timestamped_group(participant) {
            stream.outbox.buffer_record(&**branch, record).await
        } else {
            stream.outbox.write_record(&**branch, record).await
        };
        self.branches.detect_site_failure(site, outcome)
    }
}
