//! Creates the replica groups and the tables of the quorum benchmarks.

use crate::error::BenchError;
use crate::local_cluster::query_values;
use crate::servers::Server;

/// Rows per table.
pub(super) const ROWS: i32 = 10_000;

/// Creates and fills a key-value table. The last argument is the suffix of its CREATE TABLE statement.
pub(super) async fn create_table(atoll: &Server, name: &str, placement: &str) -> Result<(), BenchError> {
    query_values(atoll, &format!("CREATE TABLE {name} (id int PRIMARY KEY, value text) {placement}")).await?;
    query_values(atoll, &format!("INSERT INTO {name} SELECT g, '' FROM generate_series(0, {}) g", ROWS - 1))
        .await
        .map(drop)
}

/// Creates a replica group, and a table of the same name in it.
pub(super) async fn create_group(
    atoll: &Server,
    name: &str,
    members: &str,
    extra_options: &str,
) -> Result<(), BenchError> {
    query_values(atoll, &format!("CREATE SITE {name} ENGINE quorum OPTIONS (members '{members}'{extra_options})"))
        .await?;
    create_table(atoll, name, &format!("TABLESPACE {name}")).await
}
