//! The output plugin `pgoutput`, which sends the changes of publications in PostgreSQL's logical replication protocol.
//!
//! The stream has only committed transactions. So the options for streaming and two-phase commit, which allow a server
//! to send a transaction earlier, change nothing.
//!
//! Invariant: the last Relation message for an OID describes each change that is sent with that OID.

mod messages;
mod options;
mod routes;

use super::plugin::{Behavior, LeafChange, Piece, Plugin, Truncation};
use super::relations::LeafCache;
use crate::access::Identity;
use crate::interrupt::Interrupt;
use atoll_model::{Catalog, Error, ErrorKind, PublishedAction, Result};
use atoll_ports::replication::PluginOption;
use atoll_ports::slots::{ChangedTable, LogicalMessage, Lsn, SlotTransaction};
use atoll_sql::types::Settings;
use messages::{Definition, RowEncoder};
use options::Options;
use routes::Route;
use std::collections::HashMap;
use std::sync::Arc;

/// The number of definitions that are remembered. Those of dropped tables are among them.
const MAX_SENT_DEFINITIONS: usize = 1 << 16;

pub(super) struct PgOutput {
    options: Options,
    identity: Identity,
    settings: Settings,
    /// Stops a slow row filter.
    interrupt: Interrupt,
    /// `None` for a leaf that none of the publications has.
    routes: LeafCache<Option<Arc<Route>>>,
    /// The definitions that the client has, by OID.
    sent: HashMap<u32, Arc<Definition>>,
}

impl PgOutput {
    pub(super) fn new(
        options: &[PluginOption],
        catalog: &Catalog,
        identity: &Identity,
        interrupt: Interrupt,
    ) -> Result<Self> {
        let options = Options::parse(options)?;
        for name in &options.publications {
            if catalog.publications().named(identity.database, name).is_none() {
                return Err(Error::new(ErrorKind::UndefinedObject, format!("publication \"{name}\" does not exist")));
            }
        }
        Ok(PgOutput {
            options,
            identity: identity.clone(),
            settings: Settings::with_zone(&identity.zone),
            interrupt,
            routes: LeafCache::new(),
            sent: HashMap::new(),
        })
    }

    fn route(&mut self, table: &ChangedTable, leaf: Option<usize>) -> Result<Option<Arc<Route>>> {
        self.routes.get(table, leaf, |definitions| {
            Route::find(definitions, &self.identity, &self.options.publications, table, leaf)
        })
    }

    /// Returns true if a publication with `publish_via_partition_root` includes a relation.
    fn is_sent_via_root(&self, changed: &ChangedTable, relation: Option<usize>) -> bool {
        let ChangedTable { catalog, table } = changed;
        let names = self.options.publications.iter();
        let mut publications = names.filter_map(|name| catalog.publications().named(self.identity.database, name));
        publications.any(|own| own.options.via_root && catalog.publishing().coverage(own, table, relation).is_some())
    }

    /// Sends definitions, unless the client has all of them.
    fn define(&mut self, definitions: &[Arc<Definition>], out: &mut Vec<Piece>) {
        if definitions.iter().all(|definition| self.sent.get(&definition.oid) == Some(definition)) {
            return;
        }
        if self.sent.len() >= MAX_SENT_DEFINITIONS {
            self.sent.clear();
        }
        for definition in definitions {
            out.extend(definition.messages.iter().cloned().map(Piece::Preamble));
            self.sent.insert(definition.oid, definition.clone());
        }
    }
}

impl Plugin for PgOutput {
    fn behavior(&self) -> Behavior {
        Behavior { is_binary: true, skips_empty_transactions: true, is_local_only: self.options.is_local_only }
    }

    fn begin(&mut self, transaction: &SlotTransaction) -> Option<Vec<u8>> {
        Some(messages::begin(transaction))
    }

    fn commit(&mut self, transaction: &SlotTransaction) -> Option<Vec<u8>> {
        Some(messages::commit(transaction))
    }

    fn row(
        &mut self,
        _: Lsn,
        table: &ChangedTable,
        leaf: Option<usize>,
        change: LeafChange<'_>,
        out: &mut Vec<Piece>,
    ) -> Result<()> {
        let Some(route) = self.route(table, leaf)? else { return Ok(()) };
        let Some(change) = route.filter(&table.table, change, &self.interrupt)? else { return Ok(()) };
        self.define(&route.definitions, out);
        let encoder = RowEncoder {
            relation: route.relation(),
            layout: &route.layout,
            settings: &self.settings,
            is_binary: self.options.is_binary,
        };
        out.push(Piece::Change(encoder.encode(change)?));
        Ok(())
    }

    fn truncate(&mut self, truncation: &Truncation, out: &mut Vec<Piece>) -> Result<()> {
        let mut oids = Vec::new();
        for (table, partition) in &truncation.relations {
            let publishing = table.catalog.publishing();
            let mut leaves = publishing.without_partitions(&table.table);
            leaves.retain(|relation| self.is_sent_via_root(table, *relation));
            leaves.extend(publishing.leaves(&table.table));
            for leaf in leaves {
                let Some(route) = self.route(table, leaf)? else { continue };
                let relation = route.relation();
                // Nothing is sent for a partition whose changes have the name of a relation above it.
                let is_emptied = partition.is_none_or(|top| {
                    route.position.is_some_and(|own| table.table.fragments.subtree(top).contains(&own))
                });
                if is_emptied && route.actions.contains(&PublishedAction::Truncate) && !oids.contains(&relation.oid) {
                    // PostgreSQL repeats a definition before and after TRUNCATE.
                    out.extend(relation.messages.iter().cloned().map(Piece::Preamble));
                    self.sent.remove(&relation.oid);
                    oids.push(relation.oid);
                }
            }
        }
        if !oids.is_empty() {
            out.push(Piece::Change(messages::truncate(&oids, truncation.cascades, truncation.restarts_identity)));
        }
        Ok(())
    }

    fn message(&mut self, lsn: Lsn, message: &LogicalMessage) -> Result<Option<Vec<u8>>> {
        Ok(self.options.sends_messages.then(|| messages::message(lsn, message)))
    }
}
