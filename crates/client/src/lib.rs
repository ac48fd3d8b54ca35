//! A driver for Atoll, built on `tokio-postgres`. It routes each statement to a node that stores its rows, and fails
//! over to another node on error.
//!
//! Invariant: the routing map, the client's cached copy of a table's placement, only saves a network hop. Every node
//! can run every statement, so a stale or missing map adds latency but never changes a result. A write is retried only
//! if it cannot be applied twice.
//!
//! ```no_run
//! use atoll_client::tokio_postgres::{Config, NoTls};
//! use atoll_client::{Client, Key, Options};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let nodes = [5001, 5002, 5003].map(|port| format!("postgres://atoll@127.0.0.1:{port}/atoll").parse::<Config>());
//! let nodes = nodes.into_iter().collect::<Result<Vec<_>, _>>()?;
//! let mut client = Client::connect(nodes, NoTls, Options::default()).await?;
//! let ann = Key::of("carts").with("user_id", "ann");
//! client.write(&ann, "UPDATE carts SET n = n + 1 WHERE user_id = $1 AND item = $2", &[&"ann", &"tea"]).await?;
//! let rows = client.read(&ann, "SELECT item, n FROM carts WHERE user_id = $1", &[&"ann"]).await?;
//! # Ok(()) }
//! ```

mod client;
mod connection;
mod error;
mod map;
mod nodes;
mod statement;

pub use client::{Achieved, Client, Options, Statistics, Written};
pub use error::Error;
pub use map::Key;
pub use tokio_postgres;
