//! Compares Cabinet quorums, which give faster members more weight, with majority quorums when members have unequal
//! latencies.
//!
//! Invariant: there is one client, and the members are databases of one server, so the benchmark measures waiting time
//! rather than CPU time.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::query_values;
use super::setup::create_group;
use super::writes::{Store, measure_round};
use crate::comparison::Comparison;
use crate::error::BenchError;
use crate::pgbench::Options;
use crate::ratio::INTERVAL;
use crate::report::Table;
use crate::servers::Server;

/// Additional round-trip time for each successive member. The first member is the leader and has no delay.
const LATENCY_STEP: Duration = Duration::from_millis(4);

/// Runs the Cabinet benchmark.
pub async fn run(options: &Options<'_>) -> Result<Table, BenchError> {
    let settings = ["max_prepared_transactions=100", "max_connections=300"];
    let server = Server::postgres(Some(options.bin), &settings).await?;
    let duration = Duration::from_secs(options.base_seconds.into()) * 3 / 20;
    let header = ["members", "majority, ms", "cabinet, ms", "speedup", INTERVAL];
    let mut table = Table::new("Cabinet (tolerating one failure) vs. majority", &header);
    for size in [3, 5, 7] {
        let mut proxies = JoinSet::new();
        let mut members = vec![];
        let atoll = Server::atoll().await?;
        for member_index in 0..size {
            let name = format!("m{member_index}_of_{size}");
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let url = format!("postgres://atoll@{}/{name}", listener.local_addr()?);
            proxies.spawn(run_delay_proxy(listener, server.port, LATENCY_STEP * member_index));
            query_values(&server, &format!("CREATE DATABASE {name}")).await?;
            query_values(&atoll, &format!("CREATE SITE {name} ENGINE postgres OPTIONS (url '{url}')")).await?;
            members.push(name);
        }
        let rules = ["majority", "cabinet"];
        for rule in rules {
            create_group(&atoll, rule, &members.join(", "), &format!(", quorum '{rule}'")).await?;
        }
        let mut millis = Comparison::new(format!("quorum, {size} members"), options.rule, rules.len(), &[1]);
        while let Some(order) = millis.next_round() {
            for system in order {
                millis
                    .record(system, measure_round(Store::Table(&atoll, rules[system]), 1, duration).await?.latency_ms);
            }
        }
        let [majority, cabinet] = [0, 1].map(|system| format!("{:.1}", millis.mean(system)));
        table.row([size.to_string(), majority, cabinet, millis.ratio(0, 1).cell(), millis.interval_cell(0, 1)]);
    }
    table.note(format!(
        "Geometric means of alternating rounds of {duration:.1?}: one client updates single rows. The members are \
databases of one PostgreSQL server. Proxies add no delay for the leader, {LATENCY_STEP:?} per round trip for \
the first follower, twice that for the second, and so on."
    ));
    Ok(table)
}

/// Proxies connections to `port`, delaying client-to-server traffic by `latency`.
async fn run_delay_proxy(listener: TcpListener, port: u16, latency: Duration) {
    while let Ok((client, _)) = listener.accept().await {
        // Errors are ignored. The client sees the connection close.
        tokio::spawn(proxy_connection(client, port, latency));
    }
}

async fn proxy_connection(mut client: TcpStream, port: u16, latency: Duration) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    // Several chunks can be in flight at once, as on a high-latency link.
    let (sender, mut in_flight) = mpsc::channel(1024);
    let send = async move {
        let mut chunk = vec![0; 64 << 10];
        loop {
            let length = from_client.read(&mut chunk).await?;
            if length == 0 || sender.send((Instant::now() + latency, chunk[..length].to_vec())).await.is_err() {
                return Ok(());
            }
        }
    };
    let deliver = async {
        while let Some((due, chunk)) = in_flight.recv().await {
            // Skip the timer, which would round a zero delay up to a millisecond.
            if !latency.is_zero() {
                tokio::time::sleep_until(due).await;
            }
            to_server.write_all(&chunk).await?;
        }
        to_server.shutdown().await
    };
    tokio::try_join!(send, deliver, tokio::io::copy(&mut from_server, &mut to_client)).map(drop)
}
