//! Attaches, detaches, truncates and drops partitions, while other clients write to them and to the rest of their table.
//!
//! Each *part* is a table or a partition with its own range of keys. A transaction that changes a part also updates its
//! row in a ledger, so the ledger says what every snapshot must contain, whatever outcomes the clients have seen.
//!
//! Invariant under test: the tables, a restore, a changefeed and a slot all agree with the ledger.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Row, Value, probes};
use atoll_sim::Rng;

use super::application::{index_at, integer_at, text_at};
use super::capture::repository::{self, EndOfHistory};
use crate::cluster::simulation::client::Client;
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::workload::{Context, Failure, Shape, SharedTable, Verdict, Workload, ensure};

const PARTS: usize = 3;
/// A further part that is always attached. Its clients lock the ledger last, so only the partition's lock orders them.
const RELOADED: usize = PARTS + 1;
/// The number of keys of each part. Those below the first part belong to the partition that always stays.
const KEYS: usize = 1000;

const SLOT: &str = "partitions_slot";
const FEED: &str = "partitions_feed";

/// The number of rows and the sum of their values, for each part that has any.
type Totals = BTreeMap<usize, (i64, i64)>;

struct Partitions {
    /// The clause that places a new part.
    placement: &'static str,
    has_default: bool,
    has_backup: bool,
    has_feed: bool,
    has_slot: bool,
    backup: OnceLock<String>,
    last_copy: AtomicU64,
    end: EndOfHistory,
    is_checked: AtomicBool,
}

pub fn draw(_: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(Partitions {
        placement: one_of(rng, &["", "", "WITH (fragments = 3)"]),
        has_default: rng.chance(300),
        has_backup: rng.chance(500),
        has_feed: rng.chance(300),
        has_slot: rng.chance(300),
        backup: OnceLock::new(),
        last_copy: AtomicU64::new(0),
        end: EndOfHistory::default(),
        is_checked: AtomicBool::new(false),
    }))
}

fn attach(part: usize) -> String {
    let first = part * KEYS;
    format!("ALTER TABLE partitions ATTACH PARTITION partitions_{part} FOR VALUES FROM ({first}) TO ({})", first + KEYS)
}

fn record(part: usize, assignments: &str) -> String {
    format!("UPDATE partitions_ledger SET {assignments} WHERE part = {part}")
}

/// Returns a query for the totals of the rows that `source` has in the parts.
fn totals_of(source: &str) -> String {
    format!("SELECT id / {KEYS}, count(*), sum(n)::bigint FROM {source} WHERE id >= {KEYS} GROUP BY 1")
}

/// Returns a query for the totals that a ledger has for the parts which satisfy a condition.
fn ledger_totals(ledger: &str, condition: &str) -> String {
    format!("SELECT part, size, total FROM {ledger} WHERE size > 0 AND {condition}")
}

fn totals(rows: &[Row]) -> Totals {
    rows.iter().map(|row| (index_at(row, 0), (integer_at(row, 1), integer_at(row, 2)))).collect()
}

/// Compares the results of two queries. The rows must not change between them.
async fn compare(client: &mut Client, actual: &str, expected: &str) -> Verdict {
    let found = totals(&client.query(actual).await?);
    let recorded = totals(&client.query(expected).await?);
    ensure(found == recorded, || format!("{actual} returns {found:?}, but the ledger has {recorded:?}"))
}

/// A statement can name a part that another client has just replaced, and a stale replica prevents DDL.
fn excuse(error: Error) -> Failure {
    match error.kind() {
        ErrorKind::UndefinedTable | ErrorKind::NotInPrerequisiteState => Failure::Pending(error.to_string()),
        _ => error.into(),
    }
}

impl Partitions {
    fn create(&self, part: usize) -> String {
        let check = format!("CHECK (id >= {} AND id < {})", part * KEYS, (part + 1) * KEYS);
        format!("CREATE TABLE partitions_{part} (LIKE partitions INCLUDING ALL, {check}) {}", self.placement)
    }

    /// Returns the statements of one change, and updates the state of the part.
    fn draw_change(&self, part: usize, is_attached: &mut bool, rng: &mut Rng) -> String {
        let name = format!("partitions_{part}");
        let target = if *is_attached && rng.chance(500) { "partitions" } else { name.as_str() };
        let range = format!("id >= {} AND id < {}", part * KEYS, (part + 1) * KEYS);
        match rng.below(10) {
            0..=2 => {
                let keys = format!("{} + size + g", part * KEYS);
                let source = format!("partitions_ledger, generate_series(0, 4) g WHERE part = {part}");
                let insert = format!("INSERT INTO {target} (id, n) SELECT {keys}, 1 FROM {source}");
                format!("{insert}; {}", record(part, "size = size + 5, total = total + 5"))
            }
            3 => format!("UPDATE {target} SET n = n + 1 WHERE {range}; {}", record(part, "total = total + size")),
            4 => format!("TRUNCATE {name}; {}", record(part, "size = 0, total = 0")),
            5 => {
                *is_attached = false;
                // A slot reports no DROP, so the rows are counted for it.
                let reset = record(part, "dropped = dropped + size, size = 0, total = 0, is_attached = false");
                format!("DROP TABLE {name}; {}; {reset}", self.create(part))
            }
            _ => {
                *is_attached = !*is_attached;
                let change = match *is_attached {
                    true => attach(part),
                    false => format!("ALTER TABLE partitions DETACH PARTITION {name}"),
                };
                format!("{change}; {}", record(part, "is_attached = NOT is_attached"))
            }
        }
    }

    async fn change(&self, cx: &mut Context) -> Verdict {
        let part = 1 + cx.rng.below(PARTS);
        let lock = format!("BEGIN; SELECT is_attached, size FROM partitions_ledger WHERE part = {part} FOR UPDATE");
        let rows = cx.client.query(&lock).await?;
        let mut is_attached = rows[0][0] == Value::Bool(true);
        let mut statements = vec![];
        if index_at(&rows[0], 1) > KEYS / 2 {
            statements.push(format!("TRUNCATE partitions_{part}; {}", record(part, "size = 0, total = 0")));
        }
        for _ in 0..=cx.rng.below(3) {
            if cx.rng.chance(200) {
                let mut undone_state = is_attached;
                let undone = self.draw_change(part, &mut undone_state, &mut cx.rng);
                statements.push(format!("SAVEPOINT s; {undone}; ROLLBACK TO s"));
            } else {
                statements.push(self.draw_change(part, &mut is_attached, &mut cx.rng));
            }
        }
        cx.client.query(&statements.join("; ")).await.map_err(excuse)?;
        let end = if cx.rng.chance(100) { "ROLLBACK" } else { "COMMIT" };
        cx.client.query(end).await?;
        probes::rare("workload partitions: changes a part");
        Ok(())
    }

    /// Truncates the part that stays attached, or adds a row to it.
    async fn reload(&self, cx: &mut Context) -> Verdict {
        cx.client.query("BEGIN").await?;
        if cx.rng.chance(250) {
            let reset = record(RELOADED, "size = 0, total = 0");
            cx.client.query(&format!("TRUNCATE partitions_{RELOADED}; {reset}")).await.map_err(excuse)?;
        }
        let id = RELOADED * KEYS + cx.rng.below(KEYS);
        let on_conflict = one_of(&mut cx.rng, &["", "ON CONFLICT DO NOTHING"]);
        let insert = format!("INSERT INTO partitions VALUES ({id}, 1) {on_conflict} RETURNING id");
        let inserted = cx.client.query(&insert).await.map_err(|error| match error.kind() {
            ErrorKind::UniqueViolation => Failure::Pending(error.to_string()),
            _ => excuse(error),
        })?;
        if !inserted.is_empty() {
            cx.client.query(&record(RELOADED, "size = size + 1, total = total + 1")).await?;
        }
        cx.client.query("COMMIT").await?;
        Ok(())
    }

    /// Compares the partitioned table with the ledger. As in PostgreSQL, a snapshot alone does not cover TRUNCATE.
    async fn read(&self, cx: &mut Context) -> Verdict {
        // The second condition reads an index.
        let condition = one_of(&mut cx.rng, &["true", "n > 0"]);
        let actual = totals_of(&format!("(SELECT * FROM partitions WHERE {condition}) p"));
        cx.client.query("BEGIN ISOLATION LEVEL REPEATABLE READ; LOCK partitions IN ROW EXCLUSIVE MODE").await?;
        compare(&mut cx.client, &actual, &ledger_totals("partitions_ledger", "is_attached")).await?;
        cx.client.query("COMMIT").await?;
        Ok(())
    }

    async fn check_restore(&self, client: &mut Client, backup: &str) -> Verdict {
        self.end.require_passed(client, "SELECT archived_until, error FROM atoll.change_log").await?;
        let detached = client.query("SELECT part FROM partitions_ledger WHERE NOT is_attached").await?;
        let detached = detached.iter().map(|row| index_at(row, 0));
        let mut tables = Vec::from_iter(detached.map(|part| (format!("partitions_{part}"), format!("part = {part}"))));
        tables.push(("partitions".to_owned(), "is_attached".to_owned()));
        for (table, condition) in tables {
            let copy = format!("partitions_copy_{}", self.last_copy.fetch_add(1, Ordering::Relaxed));
            let source = format!("{} AS OF 'latest' WITH (backup = '{backup}')", repository::NAME);
            client.query(&format!("RESTORE TABLE {table} AS {copy} FROM {source}")).await?;
            compare(client, &totals_of(&copy), &ledger_totals("partitions_ledger", &condition)).await?;
            client.query(&format!("DROP TABLE {copy}")).await?;
        }
        Ok(())
    }

    async fn check_feed(&self, client: &mut Client) -> Verdict {
        let progress = format!("SELECT published_until, last_error FROM atoll.changefeeds WHERE name = '{FEED}'");
        self.end.require_passed(client, &progress).await?;
        let mirror = "(SELECT DISTINCT ON (1) (key->>'id')::int AS id, (after->>'n')::int AS n
            FROM partitions_events ORDER BY 1, event_id DESC) last";
        let actual = totals_of(&format!("(SELECT * FROM {mirror} WHERE n IS NOT NULL) mirror"));
        compare(client, &actual, &ledger_totals("partitions_ledger", "is_attached")).await
    }

    /// Checks that the slot has reported each insertion once, and each truncation after the rows that it removes.
    async fn check_slot(&self, client: &mut Client) -> Verdict {
        let changes =
            client.query(&format!("SELECT data FROM pg_logical_slot_peek_changes('{SLOT}', NULL, NULL)")).await?;
        for row in client.query("SELECT part, size, dropped FROM partitions_ledger").await? {
            let part = index_at(&row, 0);
            let ledger_update = format!("table public.partitions_ledger: UPDATE: part[integer]:{part} ");
            let mut size = 0;
            let mut dropped = 0;
            for line in changes.iter().map(|change| text_at(change, 0)) {
                if line.starts_with(&format!("table public.partitions_{part}: INSERT")) {
                    size += 1;
                } else if line.contains(": TRUNCATE")
                    && line.split([' ', ',', ':']).any(|name| name == format!("public.partitions_{part}"))
                {
                    size = 0;
                } else if line.starts_with(&ledger_update) {
                    let total = line.rsplit(':').next().and_then(|text| text.parse::<i64>().ok()).unwrap_or_default();
                    size -= total - std::mem::replace(&mut dropped, total);
                }
            }
            let expected = (integer_at(&row, 1), integer_at(&row, 2));
            ensure((size, dropped) == expected, || format!("the slot has {size} rows of part {part}, not {row:?}"))?;
        }
        Ok(())
    }
}

#[dyn_async]
impl Workload for Partitions {
    fn clients(&self) -> usize {
        4
    }

    /// Other workloads could replace the partitions, and a slot cannot rebuild their table.
    fn tables(&self) -> Vec<SharedTable> {
        vec![]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let rest = if self.has_default { "DEFAULT".to_owned() } else { format!("FOR VALUES FROM (0) TO ({KEYS})") };
        let mut statements = vec![
            "CREATE TABLE partitions (id int PRIMARY KEY, gone int, n int) PARTITION BY RANGE (id)".to_owned(),
            format!("CREATE TABLE partitions_rest PARTITION OF partitions {rest}"),
            "ALTER TABLE partitions DROP gone; CREATE INDEX ON partitions (n)".to_owned(),
            "INSERT INTO partitions SELECT generate_series(0, 9), 0".to_owned(),
            "CREATE TABLE partitions_ledger
                (part int PRIMARY KEY, is_attached bool, size bigint, total bigint, dropped bigint)"
                .to_owned(),
            format!("INSERT INTO partitions_ledger SELECT generate_series(1, {PARTS}), false, 0, 0, 0"),
            format!("INSERT INTO partitions_ledger VALUES ({RELOADED}, true, 0, 0, 0)"),
            format!("{}; {}", self.create(RELOADED), attach(RELOADED)),
        ];
        statements.extend((1..=PARTS).map(|part| self.create(part)));
        if self.has_backup || self.has_feed {
            repository::create(&mut cx.client, repository::NAME).await?;
        }
        if self.has_feed {
            statements.push(format!("CREATE CHANGEFEED {FEED} FOR partitions INTO partitions_events"));
        }
        if self.has_slot {
            statements.push(format!("SELECT pg_create_logical_replication_slot('{SLOT}', 'test_decoding')"));
        }
        for statement in statements {
            cx.client.query(&statement).await?;
        }
        if self.has_backup {
            let rows = cx.client.query(&format!("BACKUP TO {}", repository::NAME)).await?;
            self.backup.get_or_init(|| text_at(&rows[0], 0).to_owned());
        }
        Ok(())
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        match cx.rng.below(6) {
            0 => self.read(cx).await,
            1 => {
                let update = format!("UPDATE partitions SET n = n + 1 WHERE id = {} RETURNING id", cx.rng.below(10));
                let rows = cx.client.query(&update).await?;
                ensure(rows.len() == 1, || format!("{update} has not found its row"))
            }
            2 | 3 => self.reload(cx).await,
            _ => self.change(cx).await,
        }
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        self.read(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        self.read(cx).await?;
        let client = &mut cx.client;
        for part in 1..=PARTS {
            let expected = ledger_totals("partitions_ledger", &format!("part = {part}"));
            compare(client, &totals_of(&format!("partitions_{part}")), &expected).await?;
        }
        if self.is_checked.load(Ordering::Relaxed) {
            return Ok(());
        }
        if let Some(backup) = self.backup.get() {
            self.check_restore(client, backup).await?;
        }
        if self.has_feed {
            self.check_feed(client).await?;
        }
        if self.has_slot {
            self.check_slot(client).await?;
        }
        self.is_checked.store(true, Ordering::Relaxed);
        Ok(())
    }
}
