//! The tables of a statement, and what it may do with each kind of table.
//!
//! Invariant: only tables and topics are changed, and only stored rows with a single latest version are locked.

use super::stored_table::StoredTable;
use crate::access::Identity;
use crate::node_address::address;
use crate::object_names::ObjectNames;
use crate::schema::{Definitions, Source};
use atoll_model::{Error, ErrorKind, RelationId, Result, SiteId, Table};
use atoll_sql::algebra::{self, Modify};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The tables that a statement scans or changes.
#[derive(Default)]
pub(crate) struct Sources {
    /// The key is the address of the table in the plan, because a fragment has the object ID of its table.
    tables: BTreeMap<usize, (Source, Option<Arc<StoredTable>>)>,
    /// The sites of the tables that the statement scans.
    pub(crate) sites: BTreeSet<SiteId>,
    /// The number of scans.
    pub(crate) scans: usize,
    /// The tables whose `xmin` the statement reads.
    pub(crate) versioned: BTreeSet<RelationId>,
    /// The tables of the locking clauses. They may repeat.
    pub(crate) locked: Vec<Arc<Table>>,
}

impl Sources {
    pub(crate) fn add_scan(&mut self, table: &algebra::Table, definitions: &Definitions) -> Result<()> {
        self.scans += 1;
        if let Source::Table(table) | Source::Fragment(table, _) = self.add(table, definitions)? {
            self.sites.extend(table.fragments.iter().flat_map(|fragment| &fragment.replicas));
        }
        Ok(())
    }

    pub(crate) fn add_lock(&mut self, table: &algebra::Table, definitions: &Definitions) -> Result<()> {
        match self.add(table, definitions)? {
            Source::Table(table) | Source::Fragment(table, _) if table.leaderless().is_some() => {
                let name = &table.name;
                let message = format!("FOR UPDATE and FOR SHARE are not supported with leaderless table \"{name}\"");
                Err(Error::unsupported(message)
                    .detail("A lock on one replica does not prevent writes to another.")
                    .hint("Use a counter, or replication = 'quorum'."))
            }
            Source::Broker(table) => Err(Error::unsupported(format!(
                "cannot lock events of topic \"{}\" because they are stored on a broker",
                table.name
            ))),
            Source::Table(table) | Source::Fragment(table, _) => {
                self.locked.push(table);
                Ok(())
            }
            Source::System(_) | Source::Input => Ok(()),
        }
    }

    /// Adds the target of a change, and returns it.
    pub(crate) fn add_target(
        &mut self,
        modify: &Modify,
        definitions: &Definitions,
        is_internal: bool,
    ) -> Result<Arc<Table>> {
        let name = &modify.table.name;
        let wrong_type = |message: String| Error::new(ErrorKind::WrongObjectType, message);
        Err(match self.add(&modify.table, definitions)? {
            Source::Table(table) if !is_internal && definitions.catalog().materialized_view(&table.name).is_some() => {
                wrong_type(format!("cannot change materialized view \"{name}\""))
                    .hint("Use REFRESH MATERIALIZED VIEW to update its contents.")
            }
            Source::Table(table) if table.leaderless().is_some() && modify.rejects_second_change => {
                Error::unsupported(format!("MERGE is not supported on leaderless table \"{name}\""))
                    .hint("Use INSERT with ON CONFLICT.")
            }
            Source::Broker(_) if modify.old_row.is_some() => wrong_type(format!(
                "cannot update or delete events of topic \"{name}\" because it is stored at a broker"
            )),
            Source::Table(table) | Source::Broker(table) => return Ok(table),
            Source::Fragment(table, _)
                if table.leaderless().is_none()
                    && !table.fragments.are_salted()
                    && definitions.catalog().materialized_view(&table.name).is_none() =>
            {
                return Ok(table);
            }
            Source::Fragment(table, _) => {
                let table = &table.name;
                Error::unsupported(format!("cannot write directly to fragment \"{name}\" of table \"{table}\""))
                    .hint(format!("Write to \"{table}\" instead. Rows are routed to their fragments automatically."))
            }
            Source::System(_) => wrong_type(format!("cannot change system view \"{name}\"")),
            Source::Input => wrong_type(format!("cannot change \"{name}\" because it is the input of the statement")),
        })
    }

    fn add(&mut self, table: &algebra::Table, definitions: &Definitions) -> Result<Source> {
        let source = definitions.source(table)?;
        self.versioned.extend(table.has_row_version().then_some(RelationId(table.oid)));
        self.tables.entry(address(table)).or_insert_with(|| {
            let stored = match &source {
                Source::Table(own) | Source::Fragment(own, _)
                    if table.has_row_version() && own.row_version_position().is_none() =>
                {
                    None
                }
                Source::Table(own) | Source::Broker(own) => Some(StoredTable::new(table, own, None)),
                Source::Fragment(own, position) => Some(StoredTable::new(table, own, Some(*position))),
                Source::System(_) | Source::Input => None,
            };
            (source.clone(), stored.map(Arc::new))
        });
        Ok(source)
    }

    /// Lets the tables name the objects whose IDs they hold. Call it before the tables are shared.
    pub(crate) fn name_objects(&mut self, definitions: &Arc<Definitions>, identity: &Identity) {
        for stored in self.tables.values_mut().filter_map(|(_, stored)| stored.as_mut()) {
            let stored = Arc::get_mut(stored).expect("the plan has not shared its tables yet");
            stored.names = ObjectNames::for_columns(&stored.table.columns, definitions, identity);
        }
    }

    pub(crate) fn stored_tables(&self) -> impl Iterator<Item = &Arc<StoredTable>> {
        self.tables.values().filter_map(|(_, stored)| stored.as_ref())
    }

    /// Returns true if the rows of all tables are stored on sites.
    pub(crate) fn are_all_stored(&self) -> bool {
        self.tables.values().all(|(source, _)| matches!(source, Source::Table(_) | Source::Fragment(..)))
    }

    /// Returns true if the [effort](atoll_model::effort) of a run includes that of producing the rows of all tables.
    pub(crate) fn count_their_effort(&self) -> bool {
        !self.tables.values().any(|(source, _)| matches!(source, Source::Broker(_) | Source::Input))
    }

    pub(crate) fn has_system_table(&self) -> bool {
        self.tables.values().any(|(source, _)| matches!(source, Source::System(_)))
    }

    pub(crate) fn source(&self, table: &algebra::Table) -> Result<&Source> {
        self.tables.get(&address(table)).map(|(source, _)| source).ok_or_else(|| missing(table))
    }

    pub(crate) fn stored(&self, table: &algebra::Table) -> Result<&Arc<StoredTable>> {
        self.find_stored(table).ok_or_else(|| missing(table))
    }

    /// Like [`Self::stored`], for a table whose rows may be generated.
    pub(crate) fn find_stored(&self, table: &algebra::Table) -> Option<&Arc<StoredTable>> {
        self.tables.get(&address(table)).and_then(|(_, stored)| stored.as_ref())
    }
}

fn missing(table: &algebra::Table) -> Error {
    if table.has_row_version() {
        return Error::unsupported(format!("this statement cannot be the first to read xmin of \"{}\"", table.name))
            .hint("Select xmin from the table once in an ordinary query.");
    }
    Error::internal(format!("\"{}\" is not a table of the statement", table.name))
}
