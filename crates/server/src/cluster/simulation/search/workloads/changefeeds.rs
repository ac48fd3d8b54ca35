//! A changefeed publishes the changes of the writer and of other workloads to a topic in Atoll.
//!
//! Invariant under test: in the order of their IDs, the events are exactly the committed history, each of them once.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_macros::dyn_async;
use atoll_model::{Row, probes};
use atoll_sim::Rng;

use super::capture::feed::{Delivery, Feed, Start};
use super::capture::repository::{self, EndOfHistory};
use super::capture::tables::{self, Action, Change, Format, Tables};
use super::capture::writer::Writer;
use crate::cluster::simulation::client::Client;
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::workload::{Context, Failure, Shape, SharedTable, Verdict, Workload, ensure};

const FEED: &str = "changefeeds_feed";
const TOPIC: &str = "changefeeds_events";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Creation {
    /// In the setup, without the existing rows.
    Plain,
    /// In the setup, with a snapshot that is taken during the faults.
    Initial,
    /// During the faults, with a snapshot.
    Late,
}

struct Changefeeds {
    writer: Writer,
    creation: Creation,
    /// The share of the steps that pause or resume the changefeed, in thousandths.
    pause_share: usize,
    /// The tables at the start of a changefeed that does not publish them.
    initial: OnceLock<Tables>,
    /// The number of acknowledged transactions at the first attempt to create the changefeed.
    acknowledged: OnceLock<usize>,
    exists: AtomicBool,
    end: EndOfHistory,
    is_checked: AtomicBool,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(Changefeeds {
        writer: Writer::draw("changefeeds", shape, rng),
        creation: one_of(rng, &[Creation::Plain, Creation::Plain, Creation::Initial, Creation::Late]),
        pause_share: one_of(rng, &[0, 60]),
        initial: OnceLock::new(),
        acknowledged: OnceLock::new(),
        exists: AtomicBool::new(false),
        end: EndOfHistory::default(),
        is_checked: AtomicBool::new(false),
    }))
}

impl Changefeeds {
    async fn create(&self, cx: &mut Context) -> Verdict {
        self.acknowledged.get_or_init(|| self.writer.acknowledged());
        repository::create(&mut cx.client, repository::NAME).await?;
        let names: Vec<String> = self.writer.tables_with_earlier(cx).into_iter().map(|table| table.name).collect();
        let names = names.join(", ");
        let initial = self.creation != Creation::Plain;
        let sql = format!("CREATE CHANGEFEED IF NOT EXISTS {FEED} FOR {names} INTO {TOPIC} WITH (initial = {initial})");
        cx.client.query(&sql).await?;
        self.exists.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the state before the deliveries. If the changefeed has published it, it is removed from them.
    fn take_start(&self, tables: &[SharedTable], deliveries: &mut Vec<Delivery>) -> Verdict<Start> {
        let acknowledged = self.acknowledged.get().copied().unwrap_or_default();
        if let Some(initial) = self.initial.get() {
            return Ok(Start::Snapshot { tables: initial.clone(), acknowledged });
        }
        ensure(!deliveries.is_empty(), || "the changefeed has not published its snapshot".into())?;
        let mut snapshot = Tables::new();
        for change in deliveries.remove(0).changes {
            let table = tables.iter().find(|table| change.is_copy && table.name == change.table);
            let table = table.ok_or_else(|| Failure::Violation(format!("the snapshot has the event {change:?}")))?;
            change.action.apply(table, snapshot.entry(table.name.clone()).or_default())?;
        }
        Ok(Start::Snapshot { tables: snapshot, acknowledged })
    }
}

#[dyn_async]
impl Workload for Changefeeds {
    fn clients(&self) -> usize {
        4
    }

    fn tables(&self) -> Vec<SharedTable> {
        self.writer.tables()
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        self.writer.set_up(cx).await?;
        if self.creation == Creation::Plain {
            let tables = self.writer.tables_with_earlier(cx);
            let initial = tables::read_all(&mut cx.client, &tables, Format::Json).await?;
            self.initial.get_or_init(|| initial);
        }
        if self.creation != Creation::Late {
            self.create(cx).await?;
        }
        Ok(())
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        let exists = self.exists.load(Ordering::Relaxed);
        if !exists && cx.rng.chance(100) {
            return self.create(cx).await;
        }
        if exists && cx.rng.chance(self.pause_share) {
            let action = one_of(&mut cx.rng, &["PAUSE", "RESUME", "RESUME"]);
            cx.client.query(&format!("ALTER CHANGEFEED {FEED} {action}")).await?;
            return Ok(());
        }
        self.writer.write(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        if self.is_checked.load(Ordering::Relaxed) {
            return Ok(());
        }
        if !self.exists.load(Ordering::Relaxed) {
            self.create(cx).await?;
        }
        let is_paused = format!("SELECT 1 FROM atoll.changefeeds WHERE name = '{FEED}' AND state = 'paused'");
        if self.pause_share > 0 && !cx.client.query(&is_paused).await?.is_empty() {
            cx.client.query(&format!("ALTER CHANGEFEED {FEED} RESUME")).await?;
        }
        let progress = format!("SELECT published_until, last_error FROM atoll.changefeeds WHERE name = '{FEED}'");
        self.end.require_passed(&mut cx.client, &progress).await?;
        let tables = self.writer.tables_with_earlier(cx);
        let last = tables::read_all(&mut cx.client, &tables, Format::Json).await?;
        let mut deliveries = read_topic(&mut cx.client).await?;
        let start = self.take_start(&tables, &mut deliveries)?;
        let history = self.writer.history();
        let deliveries = deliveries.iter().collect();
        let acknowledged = history.acknowledged.len();
        Feed { history: &history, tables: &tables, start: &start, deliveries, acknowledged, is_complete: true }
            .check(&last)?;
        probes::rare("workload changefeeds: the events have rebuilt the tables");
        self.is_checked.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// Returns the events of the topic, grouped by transaction.
async fn read_topic(client: &mut Client) -> Verdict<Vec<Delivery>> {
    let sql = format!("SELECT source::text, before::text, after::text FROM {TOPIC} ORDER BY event_id");
    let mut deliveries: Vec<Delivery> = vec![];
    let mut previous = String::new();
    for row in client.query(&sql).await? {
        let (sequence, change) = parse_event(&row)?;
        ensure(previous < sequence, || format!("event {sequence} follows event {previous}"))?;
        let stamp = sequence.split('/').next().unwrap_or_default();
        match deliveries.last_mut().filter(|last| last.position == stamp) {
            Some(last) => last.changes.push(change),
            None => deliveries.push(Delivery { position: stamp.to_owned(), changes: vec![change], follows: 0 }),
        }
        previous = sequence;
    }
    Ok(deliveries)
}

/// Returns an event's sequence and its change.
fn parse_event(row: &Row) -> Verdict<(String, Change)> {
    let source = tables::parse_json(&row[0])?;
    let before = tables::from_json(&tables::parse_json(&row[1])?);
    let after = tables::from_json(&tables::parse_json(&row[2])?);
    let action = match (before, after) {
        (None, Some(new)) => Action::Insert(new),
        (Some(old), Some(new)) => Action::Update { old, new },
        (Some(old), None) => Action::Delete(old),
        (None, None) => Action::Truncate,
    };
    let member = |name: &str| source[name].as_str().unwrap_or_default().to_owned();
    let is_copy = source["snapshot"].as_bool() == Some(true);
    Ok((member("sequence"), Change { table: member("table"), action, is_copy }))
}
