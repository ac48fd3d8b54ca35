//! What one client's write costs: in time at the client, and in processor time at its node and at the two that follow.
//!
//! Invariant: the followers have caught up before their time is read.

use std::ops::RangeFrom;
use std::time::{Duration, Instant};

use atoll_cli::term;

use super::garage::{Garage, Program};
use super::store::{Store, VALUE, Write};
use super::{COPIES, NO_GARAGE, ROWS};
use crate::BenchError;
use crate::report::{Table, median, ratio};
use crate::servers::processor_seconds;
use crate::three::nodes;

/// What the rounds at one store have shown.
struct Figures {
    /// For the rows that are inserted.
    keys: RangeFrom<i32>,
    /// The median of each round, in milliseconds.
    inserts: Vec<f64>,
    updates: Vec<f64>,
    /// How many rows were inserted, and the seconds that the first node and the others have spent meanwhile.
    inserted: usize,
    own: f64,
    others: f64,
}

/// Has one client write for so long: the milliseconds of each write.
async fn once(
    store: Store<'_>,
    write: Write,
    keys: impl Iterator<Item = i32>,
    span: Duration,
) -> Result<Vec<f64>, BenchError> {
    let (mut writer, mut latencies) = (store.connect().await?, vec![]);
    let began = Instant::now();
    for key in keys.take_while(|_| began.elapsed() < span) {
        latencies.push(writer.write(write, key).await?.as_secs_f64() * 1e3);
    }
    store.catch_up().await?;
    Ok(latencies)
}

impl Figures {
    fn new() -> Self {
        Figures { keys: ROWS.., inserts: vec![], updates: vec![], inserted: 0, own: 0.0, others: 0.0 }
    }

    async fn add_round(&mut self, store: Store<'_>, span: Duration) -> Result<(), BenchError> {
        let used = || {
            let each: Vec<f64> = store.processes().into_iter().map(processor_seconds).collect();
            (each[0], each[1..].iter().sum::<f64>())
        };
        let before = used();
        let inserts = once(store, Write::Insert, &mut self.keys, span).await?;
        let after = used();
        self.inserted += inserts.len();
        self.own += after.0 - before.0;
        self.others += after.1 - before.1;
        self.inserts.push(median(&inserts));
        let keys = std::iter::repeat_with(|| rand::random_range(0..ROWS));
        self.updates.push(median(&once(store, Write::Update, keys, span).await?));
        Ok(())
    }
}

/// Runs it.
pub async fn run(program: Option<&Program>, rounds: u32, span: Duration, memory: u64) -> Result<Table, BenchError> {
    let nodes = nodes(memory).await?;
    let leaderless = |more: &str| format!("replication = 'leaderless', {more}");
    let mut stores = vec![];
    for (name, table, options) in [
        ("a plain table", "plain", "sites = 'main'".to_owned()),
        ("leaderless, one copy", "single", leaderless("sites = 'main'")),
        ("leaderless, write_quorum = 1", "w1", leaderless(COPIES)),
        ("leaderless, write_quorum = 2", "w2", leaderless(&format!("{COPIES}, write_quorum = 2"))),
        ("replication = 'all'", "copied", format!("{COPIES}, replication = 'all'")),
    ] {
        stores.push((name, Store::table(&nodes, table, &options).await?, Figures::new()));
    }
    let mut garages = vec![];
    if let Some(program) = program {
        garages.push(("Garage's K2V, write quorum 1", Garage::start(program, 1).await?));
        garages.push(("Garage's K2V, write quorum 2", Garage::start(program, 2).await?));
    }
    for (name, garage) in &garages {
        stores.push((name, Store::garage(garage).await?, Figures::new()));
    }
    for round in 1..=rounds {
        for (name, store, figures) in &mut stores {
            term::say(format_args!("leaderless, writes: round {round} of {rounds}, {name}"));
            figures.add_round(*store, span).await?;
        }
    }

    let mut table = Table::new(
        "Writes of one client",
        &["at", "INSERT, ms", "of plain", "UPDATE, ms", "of plain", "its node, µs an INSERT", "the two others, µs"],
    );
    let medians = |figures: &Figures| [median(&figures.inserts), median(&figures.updates)];
    let plain = medians(&stores[0].2);
    for (name, _, figures) in &stores {
        let [insert, update] = medians(figures);
        let each = |seconds: f64| format!("{:.0}", seconds * 1e6 / figures.inserted as f64);
        table.row([
            (*name).to_owned(),
            format!("{insert:.3}"),
            ratio(insert, plain[0]),
            format!("{update:.3}"),
            ratio(update, plain[1]),
            each(figures.own),
            each(figures.others),
        ]);
    }
    table.note(format!(
        "Median of {rounds} rounds of {span:.1?}, in turn: {VALUE} bytes under one key, by a prepared statement. Three copies unless it says otherwise; \
         the plain table lies at the client's node of the same cluster. The last two columns are processor time, with what nodes do when idle: \
         here the others take it, and the disk, from the client's node."
    ));
    table.note(match program {
        Some(_) => "Garage flushes each commit (LMDB, metadata_fsync), and checks a signature of each request. The read that its update needs is not counted.",
        None => NO_GARAGE,
    });
    Ok(table)
}
