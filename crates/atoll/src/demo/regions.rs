//! `atoll demo --regions`: the news platform in three regions, whose distance the nodes simulate. Commands on standard
//! input cut a region off and bring it back.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use atoll_cli::client::{Client, Target};
use atoll_cli::news::{REGIONS, Scale, Table};
use atoll_cli::term;
use tokio::sync::mpsc;

use super::network::Network;
use super::steps::{DemoError, JOBS, load_table, run_queries, statements};

const SCHEMA: &str = include_str!("news/regions/schema.sql");
const QUERIES: &str = include_str!("news/regions/queries.sql");

/// The comment on `reads` that marks a complete load.
const LOADED: &str = "The reads of the demo with regions";
/// The timeout for the regions to get their replica groups.
const GROUPS_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Loads the data through the `primary` region if necessary, and runs the queries in the `other` one.
pub(super) async fn load_and_query(
    scale: f64,
    data: Option<&Path>,
    primary: SocketAddr,
    other: SocketAddr,
) -> Result<(), DemoError> {
    let target = Target::parse(&format!("postgres://atoll@{primary}/atoll"))?;
    let mut client = target.connect().await?;
    let tables = "SELECT obj_description(oid) FROM pg_class WHERE relname IN ('users', 'reads')";
    let comments = client.query_catalog(tables).await?.rows;
    if comments.is_empty() {
        load(Scale::of(scale), &target, &mut client).await?;
    } else if comments.iter().any(|row| row.get(0).as_deref() == Some(LOADED)) {
        term::eprint_line("Using the data of an earlier demo.");
    } else {
        return Err(DemoError::HalfLoaded(data.map_or_else(String::new, |own| own.display().to_string())));
    }
    client.close().await;

    writeln!(io::stdout(), "\nThese queries run in {}. The primary region is {}.", REGIONS[1], REGIONS[0])?;
    let mut client = Target::parse(&format!("postgres://atoll@{other}/atoll"))?.connect().await?;
    run_queries(&mut client, QUERIES).await?;
    client.close().await;
    Ok(())
}

async fn load(scale: Scale, target: &Target, client: &mut Client) -> Result<(), DemoError> {
    term::eprint_line("Creating the tables of a news platform.");
    wait_for_groups(client).await?;
    for (_, sql) in statements(SCHEMA) {
        let action = sql.lines().next().unwrap_or_default().to_owned();
        client.query(&sql).await.map_err(|source| DemoError::Statement { action, source })?;
    }
    for table in [Table::UsersInRegions, Table::Articles, Table::ReadsInRegions] {
        load_table(table, scale, target, JOBS).await?;
    }
    client.query(&format!("COMMENT ON TABLE reads IS '{LOADED}'")).await?;
    Ok(())
}

/// Waits until each region can store rows. After the timeout, the schema's statements report what is missing.
async fn wait_for_groups(client: &mut Client) -> Result<(), DemoError> {
    let sql = "SELECT DISTINCT split_part(name, '_', 1) FROM atoll.groups WHERE leader IS NOT NULL";
    let started_at = Instant::now();
    while started_at.elapsed() < GROUPS_TIMEOUT {
        let rows = client.query(sql).await?.rows;
        if REGIONS.iter().all(|region| rows.iter().any(|row| row.get(0).as_deref() == Some(*region))) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the description of the commands.
pub(super) fn usage() -> String {
    format!("Type `cut REGION` to cut one of {} off from the others, and `heal` to bring it back.", REGIONS.join(", "))
}

/// Runs the commands on standard input. It never returns, because the demo outlasts its input.
pub(super) async fn follow_commands(network: &mut Network) {
    let (sender, mut lines) = mpsc::channel(1);
    // A read of the runtime's own standard input would keep the process from exiting.
    std::thread::spawn(move || {
        io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line)).is_ok()
    });
    while let Some(line) = lines.recv().await {
        let result = match Vec::from_iter(line.split_whitespace())[..] {
            [] => continue,
            ["cut", region] if REGIONS.contains(&region) => network.cut(region).map(|()| {
                format!(
                    "{region} is cut off. Its nodes refuse statements, and the other regions cannot reach its rows."
                )
            }),
            ["heal"] => network.heal().map(|()| "All regions are connected.".to_owned()),
            _ => Ok(usage()),
        };
        match result {
            Ok(message) => term::eprint_line(message),
            Err(error) => term::eprint_error(format_args!("could not change the network: {error}")),
        }
    }
    std::future::pending().await
}
