//! Consumers follow replication slots from changing nodes, while slots and publications are created and dropped.
//!
//! Invariant under test: a slot delivers exactly the transactions that follow its snapshot, whole and in commit order.

mod plugins;
mod reads;
mod subscription;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use atoll_macros::dyn_async;
use atoll_model::{ErrorKind, Row, Value, probes};
use atoll_ports::session::{Execution, ReplicationReply};
use atoll_ports::slots::Lsn;
use atoll_sim::Rng;
use parking_lot::Mutex;

use super::capture::feed::Start;
use super::capture::replay::Replay;
use super::capture::tables::{self, Format};
use super::capture::writer::Writer;
use crate::cluster::simulation::client::Client;
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::workload::{Context, Failure, Shape, SharedTable, Verdict, Workload};
use crate::cluster::simulation::world;
use plugins::Plugin;
use subscription::Subscription;

/// The most attempts to create a slot in one run.
const MAX_SLOTS: usize = 6;

const BEGIN_SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";

/// The way in which a consumer gets its initial rows.
#[derive(Clone, Copy)]
enum Snapshot {
    /// Another session imports the slot's snapshot.
    Export,
    /// The replication connection reads in the slot's snapshot.
    Use,
    /// It has none, and its publication is created after its slot.
    Nothing,
}

struct Slots {
    writer: Writer,
    plugins: &'static [Plugin],
    /// True if the slots send whole old rows, which reveal a lost update also in the tables of other workloads.
    has_full_identity: bool,
    /// True if the first slot is created during the faults.
    starts_late: bool,
    /// The shares of the steps that create a slot, drop one and read one, in thousandths.
    create_share: usize,
    drop_share: usize,
    read_share: usize,
    /// The share of the reads that use a replication connection, in thousandths.
    stream_share: usize,
    attempts: AtomicUsize,
    subscriptions: Mutex<Vec<Arc<Subscription>>>,
    is_checked: AtomicBool,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    const PLUGINS: [&[Plugin]; 3] =
        [&[Plugin::PgOutput], &[Plugin::TestDecoding], &[Plugin::PgOutput, Plugin::TestDecoding]];
    Some(Box::new(Slots {
        writer: Writer::draw("slots", shape, rng),
        plugins: one_of(rng, &PLUGINS),
        has_full_identity: rng.chance(750),
        starts_late: rng.chance(300),
        create_share: one_of(rng, &[10, 30, 60]),
        drop_share: one_of(rng, &[0, 0, 30]),
        read_share: one_of(rng, &[80, 200]),
        stream_share: one_of(rng, &[0, 500, 500, 1000]),
        attempts: AtomicUsize::new(0),
        subscriptions: Mutex::default(),
        is_checked: AtomicBool::new(false),
    }))
}

impl Slots {
    fn live_subscriptions(&self) -> Vec<Arc<Subscription>> {
        self.subscriptions.lock().iter().filter(|subscription| !subscription.is_dropped()).cloned().collect()
    }

    async fn subscribe(&self, cx: &mut Context, snapshot: Snapshot) -> Verdict {
        let name = format!("slots_{}", self.attempts.fetch_add(1, Ordering::Relaxed));
        let plugin = one_of(&mut cx.rng, self.plugins);
        let has_foreign_tables = !matches!(snapshot, Snapshot::Nothing) && cx.rng.chance(700);
        let tables = if has_foreign_tables { self.writer.tables_with_earlier(cx) } else { self.writer.tables() };
        let slot = NewSlot { name: &name, plugin, tables: &tables };
        let acknowledged = self.writer.acknowledged();
        let (position, start) = match snapshot {
            Snapshot::Export => slot.create_exporting(&mut cx.client, acknowledged).await?,
            Snapshot::Use => slot.create_using(&mut cx.client, acknowledged).await?,
            Snapshot::Nothing => slot.create_without_snapshot(&mut cx.client).await?,
        };
        self.subscriptions.lock().push(Arc::new(Subscription::new(name, plugin, tables, start, position)));
        Ok(())
    }

    /// Reads a slot to its end and drops it. That narrows the scope of the log, or turns it off.
    async fn unsubscribe(&self, cx: &mut Context, subscription: &Subscription) -> Verdict {
        let name = &subscription.name;
        reads::peek_all(subscription, &mut cx.client, self.writer.acknowledged()).await?;
        subscription.mark_dropped();
        cx.client.query(&format!("SELECT pg_drop_replication_slot('{name}')")).await?;
        cx.client.query(&format!("DROP PUBLICATION IF EXISTS {name}")).await?;
        Ok(())
    }

    async fn read(&self, cx: &mut Context, subscription: &Subscription) -> Verdict {
        if cx.rng.chance(self.stream_share) {
            return reads::stream(subscription, cx.client.for_replication(), &mut cx.rng).await;
        }
        reads::poll(subscription, &mut cx.client, self.writer.acknowledged(), &mut cx.rng).await
    }
}

struct NewSlot<'a> {
    name: &'a str,
    plugin: Plugin,
    tables: &'a [SharedTable],
}

impl NewSlot<'_> {
    async fn publish(&self, client: &mut Client) -> Verdict {
        if self.plugin == Plugin::PgOutput {
            let name = self.name;
            let tables = self.tables.iter().map(|table| table.name.as_str()).collect::<Vec<_>>().join(", ");
            let option = "publish_via_partition_root = true";
            client.query(&format!("CREATE PUBLICATION {name} FOR TABLE {tables} WITH ({option})")).await?;
        }
        Ok(())
    }

    /// Returns the slot's name, its start and its exported snapshot.
    async fn create(&self, connection: &mut Client, snapshot: &str) -> Verdict<Row> {
        let command =
            format!("CREATE_REPLICATION_SLOT {} LOGICAL {} (SNAPSHOT '{snapshot}')", self.name, self.plugin.name());
        match connection.replicate(&command).await? {
            ReplicationReply::Result(Execution::Rows { mut rows, .. }) if rows.len() == 1 => Ok(rows.remove(0)),
            _ => Err(Failure::Violation(format!("{command} does not return one row"))),
        }
    }

    async fn create_exporting(&self, client: &mut Client, acknowledged: usize) -> Verdict<(Lsn, Start)> {
        self.publish(client).await?;
        let mut connection = client.for_replication();
        let row = self.create(&mut connection, "export").await?;
        let Value::Text(snapshot) = &row[2] else { return Err(Failure::Violation(format!("no snapshot in {row:?}"))) };
        client.query(BEGIN_SNAPSHOT).await?;
        client.query(&format!("SET TRANSACTION SNAPSHOT '{snapshot}'")).await?;
        Ok((reads::parse_lsn(&row[1])?, self.copy_tables(client, acknowledged).await?))
    }

    async fn create_using(&self, client: &mut Client, acknowledged: usize) -> Verdict<(Lsn, Start)> {
        self.publish(client).await?;
        let mut connection = client.for_replication();
        connection.query(BEGIN_SNAPSHOT).await?;
        let row = self.create(&mut connection, "use").await?;
        Ok((reads::parse_lsn(&row[1])?, self.copy_tables(&mut connection, acknowledged).await?))
    }

    async fn create_without_snapshot(&self, client: &mut Client) -> Verdict<(Lsn, Start)> {
        let function = format!("pg_create_logical_replication_slot('{}', '{}')", self.name, self.plugin.name());
        let rows = client.query(&format!("SELECT lsn::text FROM {function}")).await?;
        self.publish(client).await?;
        Ok((reads::parse_lsn(&rows[0][0])?, Start::After(world::now())))
    }

    /// Reads the tables in the open transaction, and ends it.
    async fn copy_tables(&self, client: &mut Client, acknowledged: usize) -> Verdict<Start> {
        let tables = tables::read_all(client, self.tables, Format::Text).await?;
        client.query("COMMIT").await?;
        Ok(Start::Snapshot { tables, acknowledged })
    }
}

/// Makes a failure pending if it means that another session has used the slot. An invalidated slot has the same
/// SQLSTATE, but the final check then never succeeds.
fn allow_contention(failure: Failure, subscription: &Subscription) -> Failure {
    let Failure::Statement(error) = &failure else { return failure };
    match error.kind() {
        ErrorKind::ObjectInUse | ErrorKind::NotInPrerequisiteState => Failure::Pending(failure.to_string()),
        ErrorKind::UndefinedObject if subscription.is_dropped() => Failure::Pending(failure.to_string()),
        _ => failure,
    }
}

#[dyn_async]
impl Workload for Slots {
    fn clients(&self) -> usize {
        6
    }

    fn tables(&self) -> Vec<SharedTable> {
        self.writer.tables()
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        self.writer.set_up(cx).await?;
        if self.has_full_identity {
            let alter = |table: &SharedTable| format!("ALTER TABLE {} REPLICA IDENTITY FULL;", table.name);
            let statements: String = self.writer.tables_with_earlier(cx).iter().map(alter).collect();
            cx.client.query(&statements).await?;
        }
        if !self.starts_late {
            self.subscribe(cx, Snapshot::Use).await?;
        }
        Ok(())
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        let chosen = cx.rng.pick(&self.live_subscriptions()).cloned();
        let create_share = if chosen.is_some() { self.create_share } else { 100 };
        if self.attempts.load(Ordering::Relaxed) < MAX_SLOTS && cx.rng.chance(create_share) {
            let snapshot = one_of(&mut cx.rng, &[Snapshot::Export, Snapshot::Use, Snapshot::Nothing]);
            self.subscribe(cx, snapshot).await?;
            probes::rare("workload slots: a slot was created during the faults");
            return Ok(());
        }
        match chosen {
            Some(subscription) if cx.rng.chance(self.read_share) => {
                self.read(cx, &subscription).await.map_err(|failure| allow_contention(failure, &subscription))
            }
            Some(subscription) if cx.rng.chance(self.drop_share) => {
                self.unsubscribe(cx, &subscription).await.map_err(|failure| allow_contention(failure, &subscription))
            }
            _ => self.writer.write(cx).await,
        }
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        let chosen = cx.rng.pick(&self.live_subscriptions()).cloned();
        let Some(subscription) = chosen.filter(|_| cx.rng.chance(400)) else { return Ok(()) };
        self.read(cx, &subscription).await.map_err(|failure| allow_contention(failure, &subscription))
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        if self.is_checked.load(Ordering::Relaxed) {
            return Ok(());
        }
        for subscription in self.live_subscriptions() {
            let verdict = reads::peek_all(&subscription, &mut cx.client, self.writer.acknowledged()).await;
            verdict.map_err(|failure| allow_contention(failure, &subscription))?;
        }
        let tables = self.writer.tables_with_earlier(cx);
        let last = tables::read_all(&mut cx.client, &tables, Format::Text).await?;
        let history = self.writer.history();
        Replay::explain_final(&history, &last)?;
        for subscription in self.subscriptions.lock().iter() {
            subscription.check(&history, &last)?;
            probes::rare("workload slots: the deliveries of a slot fit the history");
        }
        self.is_checked.store(true, Ordering::Relaxed);
        Ok(())
    }
}
