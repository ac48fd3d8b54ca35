//! A consumer of events, beside one that is written by hand at PostgreSQL: a program that takes a thousand rows at a time from a table of events.

use std::time::{Duration, Instant};

use atoll_cli::client::Client;
use atoll_cli::term;

use super::BenchError;
use super::report::{Table, median, ratio};
use super::servers::Server;

/// Events that are there before the consumer begins.
const EVENTS: u64 = 200_000;

/// Events that are sent one by one.
const SINGLE: u32 = 500;

const DONE: &str = "DROP TABLE IF EXISTS done; CREATE TABLE done (n bigint PRIMARY KEY)";

/// The usual way to take events from a table, also for several consumers at once.
const BY_HAND: &str = "WITH taken AS (DELETE FROM events WHERE id IN \
     (SELECT id FROM events ORDER BY id LIMIT 1000 FOR UPDATE SKIP LOCKED) RETURNING n) \
     INSERT INTO done SELECT n FROM taken";

/// How often it is looked whether all are done.
const LOOK: Duration = Duration::from_millis(10);

/// Runs it.
pub async fn run([atoll, postgres]: [&Server; 2], rounds: u32) -> Result<Table, BenchError> {
    let (mut seconds, mut delays) = ([vec![], vec![]], vec![]);
    for round in 0..rounds {
        term::say(format_args!("events: round {} of {rounds}", round + 1));
        let mut client = atoll.target.connect().await?;
        client.query("DROP TOPIC IF EXISTS events CASCADE").await?;
        client.query(DONE).await?;
        client.query("CREATE TOPIC events (n bigint)").await?;
        client.query(&format!("INSERT INTO events SELECT generate_series(1, {EVENTS})")).await?;
        client.query("CREATE CONSUMER done ON events AS INSERT INTO done SELECT n FROM events").await?;
        let began = Instant::now();
        while number(&mut client, "SELECT count(*) FROM done").await? < EVENTS {
            tokio::time::sleep(LOOK).await;
        }
        seconds[0].push(began.elapsed().as_secs_f64());
        for n in EVENTS + 1..=EVENTS + u64::from(SINGLE) {
            let began = Instant::now();
            client.query(&format!("INSERT INTO events VALUES ({n})")).await?;
            while number(&mut client, &format!("SELECT count(*) FROM done WHERE n = {n}")).await? == 0 {}
            delays.push(began.elapsed().as_secs_f64() * 1e3);
        }
        client.close().await;

        let mut client = postgres.target.connect().await?;
        client.query("DROP TABLE IF EXISTS events").await?;
        client.query(DONE).await?;
        client.query("CREATE TABLE events (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, n bigint)").await?;
        client.query(&format!("INSERT INTO events (n) SELECT generate_series(1, {EVENTS})")).await?;
        client.query("VACUUM ANALYZE events").await?;
        let began = Instant::now();
        while client.query(BY_HAND).await?.affected() > 0 {}
        seconds[1].push(began.elapsed().as_secs_f64());
        client.close().await;
    }
    let rate = |i: usize| EVENTS as f64 / median(&seconds[i]);
    let header = ["run", "Atoll, events/s", "PostgreSQL, by hand, events/s", "ratio"];
    let mut table = Table::new(format!("Events: {} that wait, into a table", term::thousands(EVENTS)), &header);
    table.row([
        "one consumer".to_owned(),
        term::thousands(rate(0) as u64),
        term::thousands(rate(1) as u64),
        ratio(rate(0), rate(1)),
    ]);
    delays.sort_by(f64::total_cmp);
    let late = delays.get(delays.len() * 99 / 100).copied().unwrap_or(f64::NAN);
    table.note(format!(
        "Median of {rounds} rounds. A single event is in Atoll's table {:.1} ms after its INSERT was sent (median of {}; {late:.1} ms at the 99th percentile).",
        median(&delays),
        delays.len()
    ));
    Ok(table)
}

/// The one number that a query gives.
pub async fn number(client: &mut Client, query: &str) -> Result<u64, BenchError> {
    let found = client.query(query).await?;
    let text = found.rows.first().and_then(|row| row.get(0)).unwrap_or_default().into_owned();
    text.parse().map_err(|_| BenchError::Wrong(format!("{query} gives {text:?}")))
}
