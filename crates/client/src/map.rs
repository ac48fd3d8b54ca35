//! Where the rows of a table lie, as a node has told it.
//!
//! Invariant: a row is placed by the code that nodes place it with, [`Table::reduce`].

use crate::Error;
use crate::connection::Connection;
use atoll_model::{Domain, NodeId, SiteId, Table, text};
use std::collections::BTreeMap;
use std::fmt::Display;

/// The rows that a statement is about: their table, and the values of the columns by which that is fragmented.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    pub(crate) table: String,
    values: Vec<(String, String)>,
}

impl Key {
    /// Any rows of a table. The name is as the catalog has it, without quotes.
    pub fn of(table: impl Into<String>) -> Key {
        Key { table: table.into(), values: vec![] }
    }

    /// Those of them with this value in a column, written as in SQL's text form: `17`, `ann`, `2024-02-29`.
    #[must_use]
    pub fn with(mut self, column: impl Into<String>, value: impl Display) -> Key {
        self.values.push((column.into(), value.to_string()));
        self
    }
}

/// That of one table.
pub(crate) struct Map {
    /// `None`: it is a view, or a table that this version of the driver cannot read, or none that the user may use.
    table: Option<Table>,
    nodes: BTreeMap<SiteId, NodeId>,
}

const TABLE: &str = "SELECT map FROM atoll.maps WHERE table_name = $1";
const SITES: &str = "SELECT site_id::bigint + 0, node FROM atoll.sites WHERE node IS NOT NULL";

impl Map {
    /// Asks a node.
    pub(crate) async fn ask(connection: &Connection, table: &str) -> Result<Map, Error> {
        let client = connection.client();
        let (map, sites) =
            futures::try_join!(async { client.query_opt(TABLE, &[&table]).await }, client.query(SITES, &[]))?;
        let mut nodes = BTreeMap::new();
        for row in sites {
            if let (Ok(site), Ok(node)) = (row.try_get::<_, i64>(0)?.try_into(), row.try_get::<_, i64>(1)?.try_into()) {
                nodes.insert(SiteId(site), NodeId(node));
            }
        }
        let map: Option<String> = map.map(|row| row.try_get(0)).transpose()?;
        Ok(Map { table: map.and_then(|map| serde_json::from_str(&map).ok()), nodes })
    }

    /// Whether it tells anything.
    pub(crate) fn has_table(&self) -> bool {
        self.table.is_some()
    }

    /// Whether the table is known to take request ids.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.table.as_ref().is_some_and(|table| table.leaderless().is_some())
    }

    /// The nodes that have a serving copy of all fragments in which the key's rows may lie. None: no node is better than another.
    ///
    /// # Errors
    /// [`Error::Misuse`]: the table has no such column, or that has no such value.
    pub(crate) fn owners(&self, key: &Key) -> Result<Vec<NodeId>, Error> {
        let Some(table) = &self.table else { return Ok(vec![]) };
        let domain = |(name, value): &(String, String)| {
            let column = table.position_of(name).map(|at| &table.columns[at]);
            let column =
                column.ok_or_else(|| Error::Misuse(format!("table \"{}\" has no column \"{name}\"", key.table)))?;
            let value =
                text::parse(&column.ty.of_parameter(), value).map_err(|error| Error::Misuse(error.to_string()))?;
            Ok((column.id, Domain::Values(vec![value])))
        };
        let domains = key.values.iter().map(domain).collect::<Result<Vec<_>, Error>>()?;
        let nodes_of = |at: usize| -> Vec<NodeId> {
            table.fragments[at].replicas.iter().filter_map(|site| self.nodes.get(site).copied()).collect()
        };
        let common = table.reduce(&domains).into_iter().map(nodes_of).reduce(|mut common, next| {
            common.retain(|node| next.contains(node));
            common
        });
        Ok(common.unwrap_or_default())
    }
}
