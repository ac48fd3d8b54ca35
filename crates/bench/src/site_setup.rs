//! The layouts and the connections that the benchmarks of external sites share.

use atoll_cli::client::{Client, Target};

use crate::BenchError;
use crate::servers::Server;

pub const FRAGMENTS: &str = "WITH (fragments = 2, sites = 'a, b')";

/// Table placements to compare with a single server: on that server, and fragmented over both.
pub const ONE_SITE: &str = "WITH (sites = 'a')";

/// Runs VACUUM ANALYZE on the servers after a load.
pub async fn vacuum(sites: [&Server; 2]) -> Result<(), BenchError> {
    for server in sites {
        run_all(&mut connect(server, "site").await?, "VACUUM ANALYZE").await?;
    }
    Ok(())
}

pub(crate) async fn connect(server: &Server, database: &str) -> Result<Client, BenchError> {
    Ok(Target::parse(&server.url(database))?.connect().await?)
}

pub(crate) async fn run_all(client: &mut Client, sql: &str) -> Result<(), BenchError> {
    let lines: Vec<&str> = sql.lines().filter(|line| !line.starts_with("--")).collect();
    for statement in lines.join("\n").split(';').filter(|s| !s.trim().is_empty()) {
        client.query(statement).await?;
    }
    Ok(())
}
