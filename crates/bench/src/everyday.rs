//! Benchmarks typical web page queries: one client reads a few rows from a small shop database.
//!
//! Atoll is measured with one fragment per table, and with three on three embedded sites. The tables, rows and queries
//! are the same in both layouts.

use super::pgbench::{self, Options, Run};
use super::report::Table;
use super::servers::Server;
use crate::error::BenchError;

const TABLES: &str = "
DROP TABLE IF EXISTS items, orders, customers;
CREATE TABLE customers (id int PRIMARY KEY, name text NOT NULL, email text NOT NULL, city text);
CREATE TABLE orders (id int PRIMARY KEY, customer_id int NOT NULL REFERENCES customers, placed timestamptz NOT NULL, status text NOT NULL);
CREATE TABLE items (id int PRIMARY KEY, order_id int NOT NULL REFERENCES orders, product text NOT NULL, quantity int NOT NULL, price numeric(10,2) NOT NULL);
INSERT INTO customers SELECT i, 'customer ' || i, 'c' || i || '@example.com', 'city ' || i % 50 FROM generate_series(1, 1000) g(i);
INSERT INTO orders SELECT i, i * 7919 % 1000 + 1, timestamptz '2026-01-01' + i * interval '1 minute', 'sent' FROM generate_series(1, 10000) g(i);
INSERT INTO items SELECT i, i * 6997 % 10000 + 1, 'product ' || i % 200, i % 5 + 1, i % 1000 + 0.99 FROM generate_series(1, 30000) g(i);
CREATE INDEX ON orders (customer_id);
CREATE INDEX ON items (order_id);";

/// Adds two sites to `main`. By default, a table has one hash fragment on each embedded site.
const MORE_SITES: [&str; 2] = ["CREATE SITE s2 ENGINE embedded", "CREATE SITE s3 ENGINE embedded"];

/// The queries. `:n` is a random number from 1 to 1000.
const QUERIES: [(&str, &str); 4] = [
    ("a customer by primary key", "SELECT id, name, email, city FROM customers WHERE id = :n"),
    (
        "the last 10 orders of a customer",
        "SELECT id, placed, status FROM orders WHERE customer_id = :n ORDER BY id DESC LIMIT 10",
    ),
    (
        "a customer's orders with the sums of their items",
        "SELECT o.id, o.placed, sum(i.quantity * i.price) FROM customers c JOIN orders o ON o.customer_id = c.id \
         JOIN items i ON i.order_id = o.id WHERE c.id = :n GROUP BY o.id, o.placed ORDER BY o.id",
    ),
    (
        "20 orders with their customers",
        "SELECT o.id, o.placed, c.name FROM orders o JOIN customers c ON c.id = o.customer_id WHERE o.id > :n \
         ORDER BY o.id LIMIT 20",
    ),
];

/// The pgbench query modes, which determine whether a statement is parsed and planned each time.
const QUERY_MODES: [(&str, &str); 2] = [("sent as text", "simple"), ("prepared", "prepared")];

/// Runs the benchmark, and returns one table for each layout.
pub async fn run(servers: [&Server; 2], options: &Options<'_>) -> Result<Vec<Table>, BenchError> {
    for server in servers {
        load(server, &[]).await?;
    }
    let one_site = measure(servers, options, "Everyday queries: 1,000 customers, 10,000 orders, 30,000 items")?;

    // On the shared server, more sites would also change the layout of the tables in later benchmarks.
    let fragmented = Server::atoll().await?;
    load(&fragmented, &MORE_SITES).await?;
    let [_, postgres] = servers;
    let title = "Everyday queries on three embedded sites: three hash fragments per table";
    let three_sites = measure([&fragmented, postgres], options, title)?;
    Ok(vec![one_site, three_sites])
}

/// Runs the statements in `setup`, and then creates and fills the tables.
async fn load(server: &Server, setup: &[&str]) -> Result<(), BenchError> {
    let mut client = server.target.connect().await?;
    for statement in setup {
        client.query(statement).await?;
    }
    client.query(TABLES).await?;
    client.close().await;
    pgbench::vacuum_and_checkpoint(server).await
}

/// Measures each query in each mode.
fn measure(servers: [&Server; 2], options: &Options<'_>, title: &str) -> Result<Table, BenchError> {
    let scripts = tempfile::tempdir()?;
    let mut named_runs: Vec<(String, [String; 8])> = vec![];
    for (query_index, (name, query)) in QUERIES.iter().enumerate() {
        let script = scripts.path().join(format!("{query_index}.sql"));
        std::fs::write(&script, format!("\\set n random(1, 1000)\n{query};\n"))?;
        let script = script.to_string_lossy();
        for (label, mode) in QUERY_MODES {
            let arguments = ["-M", mode, "-c", "1", "-j", "1", "-f", &*script].map(str::to_owned);
            named_runs.push((format!("{name}, {label}"), arguments));
        }
    }
    let arguments: Vec<Vec<&str>> =
        named_runs.iter().map(|(_, run_arguments)| run_arguments.iter().map(String::as_str).collect()).collect();
    let runs: Vec<Run<'_>> =
        named_runs.iter().zip(&arguments).map(|((name, _), run_arguments)| (name.as_str(), &**run_arguments)).collect();
    pgbench::measure(servers, &runs, options, title.to_owned())
}
