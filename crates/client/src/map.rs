//! Routing maps: the placement of a table's rows, as reported by a node.
//!
//! Invariant: rows are located with the same code that the nodes use, [`Table::reduce`].

use crate::Error;
use crate::connection::Connection;
use atoll_model::{Domain, NodeId, SiteId, SqlType, Table, Value, text};
use std::collections::BTreeMap;
use std::fmt::Display;

/// The routing key of a statement: a table, and values for its fragmentation key columns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    pub(crate) table: String,
    values: Vec<(String, String)>,
}

impl Key {
    /// Creates a key that matches all rows of a table. Use the name as stored in the catalog, without quotes.
    pub fn of(table: impl Into<String>) -> Key {
        Key { table: table.into(), values: vec![] }
    }

    /// Restricts the key to rows with this column value, written in SQL text format: `17`, `ann`, `2024-02-29`.
    #[must_use]
    pub fn with(mut self, column: impl Into<String>, value: impl Display) -> Key {
        self.values.push((column.into(), value.to_string()));
        self
    }
}

/// The routing map of one table.
pub(crate) struct RoutingMap {
    /// `None` for a view, a table that this driver version cannot parse, or a table that is missing or inaccessible to
    /// the user.
    table: Option<Table>,
    nodes: BTreeMap<SiteId, NodeId>,
}

const MAP_QUERY: &str = "SELECT map FROM atoll.maps WHERE table_name OPERATOR(pg_catalog.=) $1";
const SITES_QUERY: &str =
    "SELECT site_id::bigint OPERATOR(pg_catalog.+) 0, node FROM atoll.sites WHERE node IS NOT NULL";

impl RoutingMap {
    /// Fetches the map of `table` from a node.
    pub(crate) async fn fetch(connection: &Connection, table: &str) -> Result<RoutingMap, Error> {
        let client = connection.client();
        let (map, sites) =
            futures::try_join!(async { client.query_opt(MAP_QUERY, &[&table]).await }, client.query(SITES_QUERY, &[]))?;
        let mut nodes = BTreeMap::new();
        for row in sites {
            if let (Ok(site), Ok(node)) = (row.try_get::<_, i64>(0)?.try_into(), row.try_get::<_, i64>(1)?.try_into()) {
                nodes.insert(SiteId(site), NodeId(node));
            }
        }
        let map: Option<String> = map.map(|row| row.try_get(0)).transpose()?;
        Ok(RoutingMap { table: map.and_then(|map| serde_json::from_str(&map).ok()), nodes })
    }

    /// Returns true if the map has placement information.
    pub(crate) fn has_table(&self) -> bool {
        self.table.is_some()
    }

    /// Returns true if the table is known to be leaderless, and so accepts request IDs.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.table.as_ref().is_some_and(|table| table.leaderless().is_some())
    }

    /// Returns the nodes that have a serving replica of every fragment that may contain the key's rows. An empty list
    /// means that no node is preferred.
    ///
    /// # Errors
    /// [`Error::Misuse`] for an unknown column or an invalid value.
    pub(crate) fn owners(&self, key: &Key) -> Result<Vec<NodeId>, Error> {
        let Some(table) = &self.table else { return Ok(vec![]) };
        let domain = |(name, value): &(String, String)| {
            let column = table.position_of(name).map(|position| &table.columns[position]);
            let column =
                column.ok_or_else(|| Error::Misuse(format!("table \"{}\" has no column \"{name}\"", key.table)))?;
            let value = key_value(&column.ty, value).map_err(|error| Error::Misuse(error.to_string()))?;
            Ok((column.id, Domain::Values(vec![value])))
        };
        let domains = key.values.iter().map(domain).collect::<Result<Vec<_>, Error>>()?;
        let nodes_of = |position: usize| -> Vec<NodeId> {
            table.fragments[position].replicas.iter().filter_map(|site| self.nodes.get(site).copied()).collect()
        };
        let common = table.reduce(&domains).into_iter().map(nodes_of).reduce(|mut common, next| {
            common.retain(|node| next.contains(node));
            common
        });
        Ok(common.unwrap_or_default())
    }
}

/// Parses the value of a key column without rounding it. A map may show an exact column with its base type, so a value
/// that the base type cannot hold stays exact.
fn key_value(column: &SqlType, input: &str) -> atoll_model::Result<Value> {
    // The column may have been widened since the map was read. Integers of all widths have the same place.
    let base = if column.integer_limits().is_some() { SqlType::Int8 } else { column.parameter_type() };
    let exact = base.exact();
    let value = text::parse(&exact, input)?;
    Ok(value.convert_exact(&exact, &base).filter(|_| !column.is_exact()).unwrap_or(value))
}
