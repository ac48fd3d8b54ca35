//! Logical decoding: turns the events of a replication slot into the messages of an output plugin, without I/O.
//!
//! Invariant: a change is described with the definitions and publications of its own time.

mod pgoutput;
mod plugin;
mod relations;
mod test_decoding;
mod wal2json;

use crate::access::Identity;
use crate::interrupt::Interrupt;
use crate::subscriptions;
use atoll_model::{Catalog, Error, ErrorKind, Result};
use atoll_ports::replication::{OutputMessage, PluginOption};
use atoll_ports::slots::{ChangedTable, Lsn, SlotEvent, SlotTransaction};
use pgoutput::PgOutput;
use plugin::{Behavior, Piece, Plugin, Truncation};
use std::collections::BTreeSet;
use std::sync::Arc;
use test_decoding::TestDecoding;

/// An output plugin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PluginKind {
    /// `pgoutput`, the protocol of PostgreSQL's subscribers.
    PgOutput,
    /// `test_decoding`, a line of text for each change.
    TestDecoding,
    /// `wal2json`, a JSON object for each transaction or change.
    Wal2Json,
}

impl PluginKind {
    /// Looks up a plugin by name.
    ///
    /// # Errors
    /// 58P01, as PostgreSQL reports for a missing library.
    pub fn named(name: &str) -> Result<Self> {
        match name {
            "pgoutput" => Ok(PluginKind::PgOutput),
            "test_decoding" => Ok(PluginKind::TestDecoding),
            "wal2json" => Ok(PluginKind::Wal2Json),
            _ => Err(Error::new(ErrorKind::UndefinedFile, format!("output plugin \"{name}\" does not exist"))
                .hint("The output plugins are pgoutput, test_decoding and wal2json.")),
        }
    }

    /// Returns true if the plugin also describes the changes of unpublished tables.
    pub fn needs_all_tables(self) -> bool {
        self != PluginKind::PgOutput
    }
}

/// Decodes the events of one read of a slot.
pub struct Decoder {
    plugin: Box<dyn Plugin>,
    behavior: Behavior,
    /// The open transaction.
    transaction: Option<SlotTransaction>,
    /// True if the plugin has been told of its start.
    has_begun: bool,
    /// The truncated partitions whose statement may have further events.
    truncation: Option<Truncation>,
    /// The last catalog that [`Decoder::check_origin`] has accepted.
    checked: Option<Arc<Catalog>>,
    /// The distinct warnings that have not been taken.
    warnings: BTreeSet<String>,
}

impl Decoder {
    /// Starts a plugin for a session. `catalog` is the latest one.
    ///
    /// # Errors
    /// 22023, 42601, 42602 or 0A000 for the options, and 42704 for a publication that does not exist.
    pub fn new(
        kind: PluginKind,
        options: &[PluginOption],
        catalog: &Catalog,
        identity: &Identity,
        interrupt: Interrupt,
    ) -> Result<Self> {
        let plugin: Box<dyn Plugin> = match kind {
            PluginKind::PgOutput => Box::new(PgOutput::new(options, catalog, identity, interrupt)?),
            PluginKind::TestDecoding => Box::new(TestDecoding::new(options, identity)?),
            PluginKind::Wal2Json => wal2json::start(options, identity)?,
        };
        Ok(Decoder {
            behavior: plugin.behavior(),
            plugin,
            transaction: None,
            has_begun: false,
            truncation: None,
            checked: None,
            warnings: BTreeSet::new(),
        })
    }

    /// Returns true if the messages are not text.
    pub fn is_binary(&self) -> bool {
        self.behavior.is_binary
    }

    /// Returns the warnings about the changes that have been left out since the last call.
    pub fn take_warnings(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.warnings)
    }

    /// Appends the messages for an event.
    ///
    /// # Errors
    /// Those of a row filter, 0A000 if the publications or the options cannot be followed, and 53200 or 54000 if a
    /// transaction is too large for one message.
    pub fn decode(&mut self, event: &SlotEvent, out: &mut Vec<OutputMessage>) -> Result<()> {
        if self.truncation.as_ref().is_some_and(|truncation| !truncation.is_continued_by(event)) {
            self.finish_truncation(out)?;
        }
        let mut pieces = Vec::new();
        let lsn = match event {
            SlotEvent::Begin(transaction) => {
                self.transaction = Some(*transaction);
                if !self.behavior.skips_empty_transactions {
                    self.begin(transaction.begin_lsn, out);
                }
                return Ok(());
            }
            SlotEvent::Commit(transaction) => {
                self.transaction = None;
                if std::mem::take(&mut self.has_begun)
                    && let Some(data) = self.plugin.commit(transaction)
                {
                    out.push(OutputMessage {
                        lsn: transaction.end_lsn,
                        xid: transaction.xid,
                        is_preamble: false,
                        data,
                    });
                }
                return Ok(());
            }
            SlotEvent::Progress(_) => return Ok(()),
            SlotEvent::Row { lsn, table, change } => {
                self.check_origin(table)?;
                relations::by_leaf(table, change, |leaf, change| {
                    self.plugin.row(*lsn, table, leaf, change, &mut pieces)
                })?;
                *lsn
            }
            &SlotEvent::Truncate { lsn, ref tables, partition, cascades, restarts_identity } => {
                tables.iter().try_for_each(|table| self.check_origin(table))?;
                // A statement has an event for each partition, and then one for all tables. They must become one
                // message, because a subscriber cannot truncate a referenced relation by itself.
                let empty = Truncation { lsn, relations: vec![], cascades, restarts_identity };
                let truncation = self.truncation.get_or_insert(empty);
                truncation.relations.extend(tables.iter().map(|table| (table.clone(), partition)));
                return if partition.is_some() { Ok(()) } else { self.finish_truncation(out) };
            }
            SlotEvent::Message { lsn, message } => {
                pieces.extend(self.plugin.message(*lsn, message)?.map(Piece::Change));
                *lsn
            }
        };
        self.append(lsn, pieces, out);
        Ok(())
    }

    /// Appends the messages for the truncation that has been collected.
    fn finish_truncation(&mut self, out: &mut Vec<OutputMessage>) -> Result<()> {
        let Some(truncation) = self.truncation.take() else { return Ok(()) };
        let mut pieces = Vec::new();
        self.plugin.truncate(&truncation, &mut pieces)?;
        self.append(truncation.lsn, pieces, out);
        Ok(())
    }

    /// Appends the pieces of a change, after the start of its transaction.
    fn append(&mut self, lsn: Lsn, pieces: Vec<Piece>, out: &mut Vec<OutputMessage>) {
        let xid = self.transaction.map_or(0, |transaction| transaction.xid);
        for piece in pieces {
            self.begin(lsn, out);
            match piece {
                Piece::Preamble(data) => out.push(OutputMessage { lsn, xid, is_preamble: true, data }),
                Piece::Change(data) => out.push(OutputMessage { lsn, xid, is_preamble: false, data }),
                Piece::Warning(message) => _ = self.warnings.insert(message),
            }
        }
    }

    /// Produces the first message of the open transaction, unless that has happened.
    fn begin(&mut self, lsn: Lsn, out: &mut Vec<OutputMessage>) {
        if let Some(transaction) = self.transaction.filter(|_| !self.has_begun) {
            self.has_begun = true;
            let message = self.plugin.begin(&transaction);
            out.extend(message.map(|data| OutputMessage { lsn, xid: transaction.xid, is_preamble: false, data }));
        }
    }

    /// The stream does not tell which changes a subscription has applied, so none may exist.
    fn check_origin(&mut self, table: &ChangedTable) -> Result<()> {
        let is_checked = self.checked.as_ref().is_some_and(|checked| Arc::ptr_eq(checked, &table.catalog));
        if !self.behavior.is_local_only || is_checked {
            return Ok(());
        }
        if !subscriptions::list(&table.catalog).is_empty() {
            return Err(Error::unsupported("cannot determine the origin of changes while a subscription exists"));
        }
        self.checked = Some(table.catalog.clone());
        Ok(())
    }
}
