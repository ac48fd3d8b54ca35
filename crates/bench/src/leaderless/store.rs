//! A key-value interface over an Atoll table or Garage, so that one loop can drive both. Clients connect to the first
//! node.

use std::time::{Duration, Instant};

use tokio_postgres::Statement;

use super::garage::Garage;
use super::k2v;
use super::setup::{ROWS, random_text, wait_for_catch_up};
use crate::driver::{client_error, connect};
use crate::error::{BenchError, unexpected};
use crate::local_cluster::{query_values, retry_until_ok};
use crate::servers::Server;

/// The size of a value in bytes.
pub const VALUE_BYTES: usize = 200;

/// The store under test.
#[derive(Clone, Copy)]
pub enum Store<'a> {
    /// Atoll's nodes and a table name.
    Table(&'a [Server], &'a str),
    Garage(&'a Garage<'a>),
}

/// Whether a write creates a new key or updates an existing one.
#[derive(Clone, Copy, PartialEq)]
pub enum Write {
    Insert,
    Update,
}

/// A connection to a store.
pub enum Writer {
    Sql { client: tokio_postgres::Client, insert: Statement, update: Statement },
    K2v(k2v::Client),
}

impl<'a> Store<'a> {
    /// Creates and fills a table with the given options.
    pub async fn table(nodes: &'a [Server], name: &'a str, options: &str) -> Result<Self, BenchError> {
        query_values(&nodes[0], &format!("CREATE TABLE {name} (id int PRIMARY KEY, value text) WITH ({options})"))
            .await?;
        let rows: Vec<String> = (0..ROWS).map(|id| format!("({id}, '{}')", random_text(VALUE_BYTES))).collect();
        for chunk in rows.chunks(1000) {
            query_values(&nodes[0], &format!("INSERT INTO {name} VALUES {}", chunk.join(", "))).await?;
        }
        wait_for_catch_up(&nodes[0]).await?;
        Ok(Store::Table(nodes, name))
    }

    /// Fills Garage with the same amount of data.
    pub async fn garage(garage: &'a Garage<'a>) -> Result<Self, BenchError> {
        let mut client = garage.connect().await?;
        for chunk in (0..ROWS).collect::<Vec<_>>().chunks(1000) {
            client.load(chunk.iter().map(|id| (*id, random_text(VALUE_BYTES)))).await?;
        }
        let store = Store::Garage(garage);
        store.wait_for_catch_up().await?;
        Ok(store)
    }

    /// Waits until all replicas have caught up with the first. For Garage, only the item counts can be compared.
    pub async fn wait_for_catch_up(self) -> Result<(), BenchError> {
        match self {
            Store::Table(nodes, _) => wait_for_catch_up(&nodes[0]).await.map(drop),
            Store::Garage(garage) => {
                retry_until_ok(async || {
                    let items = [garage.items(0).await?, garage.items(1).await?, garage.items(2).await?];
                    if items == [items[0]; 3] {
                        Ok(())
                    } else {
                        Err(unexpected(format!("Garage's nodes have {items:?} items")))
                    }
                })
                .await
            }
        }
    }

    /// Returns the process IDs of the store's nodes.
    pub fn processes(self) -> Vec<Option<u32>> {
        match self {
            Store::Table(nodes, _) => nodes.iter().map(Server::process).collect(),
            Store::Garage(garage) => garage.nodes.iter().map(|node| Some(node.process.id())).collect(),
        }
    }

    pub async fn connect(self) -> Result<Writer, BenchError> {
        match self {
            Store::Garage(garage) => garage.connect().await.map(Writer::K2v),
            Store::Table(nodes, table) => {
                let client = connect(&nodes[0].url("atoll")).await?;
                let insert =
                    client.prepare(&format!("INSERT INTO {table} VALUES ($1, $2)")).await.map_err(client_error)?;
                let update = format!("UPDATE {table} SET value = $2 WHERE id = $1");
                Ok(Writer::Sql { update: client.prepare(&update).await.map_err(client_error)?, client, insert })
            }
        }
    }
}

impl Writer {
    /// Writes a new value and returns the latency, excluding the read that Garage needs before an update.
    pub async fn write(&mut self, write: Write, key: i32) -> Result<Duration, BenchError> {
        let value = random_text(VALUE_BYTES);
        match self {
            Writer::K2v(client) => {
                let token = if write == Write::Update { client.token(key).await? } else { None };
                let sent_at = Instant::now();
                client.put(key, value, token).await.map(|()| sent_at.elapsed())
            }
            Writer::Sql { client, insert, update } => {
                let statement = if write == Write::Update { update } else { insert };
                let sent_at = Instant::now();
                match client.execute(&*statement, &[&key, &value]).await.map_err(client_error)? {
                    1 => Ok(sent_at.elapsed()),
                    count => Err(unexpected(format!("write of key {key} changed {count} rows"))),
                }
            }
        }
    }
}
