//! Widens, converts and adds columns and keys through the online path, while other clients write rows.
//!
//! The table always has the same keys, and writers give `v` and `w` the same number. Both include the limits of the
//! narrow integer types, whose key codes a widening changes.
//!
//! Invariants under test:
//! - Under every type, each key finds its one row, and `v` equals `w`, in the rows and in the indexes.
//! - A new column has its value in every row, also in those that were written while it was filled.
//! - No shadow column remains once the faults have ended.
//! - The events of a changefeed rebuild the final rows, with the values of the columns that were filled or converted.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, probes};
use atoll_sim::Rng;

use super::capture::repository::{self, EndOfHistory};
use super::capture::tables::parse_json;
use crate::cluster::simulation::client::Client;
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::placement::{self, Placement};
use crate::cluster::simulation::search::workload::{Context, Failure, Shape, SharedTable, Verdict, Workload, ensure};

const TABLE: &str = "changing_columns";
const FEED: &str = "changing_columns_feed";
const TOPIC: &str = "changing_columns_events";

/// The keys, which are also the values.
const NUMBERS: [i16; 12] = [i16::MIN, i16::MIN + 1, -300, -2, -1, 0, 1, 2, 3, 300, i16::MAX - 1, i16::MAX];

const CHANGES: [&str; 13] = [
    "ALTER v TYPE smallint USING v::smallint",
    "ALTER v TYPE int USING v::int",
    "ALTER v TYPE bigint USING v::bigint",
    "ALTER v TYPE text",
    "ALTER w TYPE smallint",
    "ALTER w TYPE bigint",
    "ALTER id TYPE int",
    "ALTER id TYPE bigint",
    "ADD IF NOT EXISTS copy text GENERATED ALWAYS AS (note || '!') STORED",
    "ADD IF NOT EXISTS token uuid NOT NULL DEFAULT gen_random_uuid() UNIQUE",
    "ADD IF NOT EXISTS number serial",
    "DROP IF EXISTS fixed, ADD fixed int DEFAULT 1, ADD UNIQUE (fixed, id)",
    "DROP IF EXISTS copy, DROP IF EXISTS token, DROP IF EXISTS number, DROP IF EXISTS fixed",
];

/// Each leaves a primary key or a unique constraint on `id`.
const KEY_CHANGES: [&str; 4] = [
    "ALTER id TYPE numeric",
    "ALTER id TYPE smallint",
    "DROP CONSTRAINT IF EXISTS by_id, DROP CONSTRAINT IF EXISTS only_id, ADD CONSTRAINT by_id PRIMARY KEY (id)",
    "DROP CONSTRAINT IF EXISTS by_id, DROP CONSTRAINT IF EXISTS only_id, ADD CONSTRAINT only_id UNIQUE (id)",
];

struct ColumnChanges {
    placement: Placement,
    /// True if the rows may be copied under another key.
    converts_key: bool,
    has_feed: bool,
    end: EndOfHistory,
    is_feed_checked: AtomicBool,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    let placement = Placement::draw(shape, rng);
    Some(Box::new(ColumnChanges {
        placement,
        converts_key: rng.chance(600),
        has_feed: rng.chance(400),
        end: EndOfHistory::default(),
        is_feed_checked: AtomicBool::new(false),
    }))
}

#[dyn_async]
impl Workload for ColumnChanges {
    fn clients(&self) -> usize {
        4
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let columns = "id smallint CONSTRAINT by_id PRIMARY KEY, v smallint NOT NULL, w smallint, note text";
        let statements = [
            format!("CREATE TABLE {TABLE} ({columns}) {}", self.placement.clause("id")),
            format!("CREATE INDEX ON {TABLE} (v, w)"),
            format!("INSERT INTO {TABLE} SELECT n, n, n, n FROM unnest(ARRAY{NUMBERS:?}) n"),
        ];
        cx.client.query(&statements.join("; ")).await?;
        if self.has_feed {
            repository::create(&mut cx.client, repository::NAME).await?;
            cx.client
                .query(&format!("CREATE CHANGEFEED {FEED} FOR {TABLE} INTO {TOPIC} WITH (initial = true)"))
                .await?;
        }
        Ok(())
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        match cx.rng.below(20) {
            0..4 => self.alter(cx).await,
            4..8 => inspect(cx).await,
            _ => write(cx).await,
        }
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        inspect(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        inspect(cx).await?;
        let catalog = placement::catalog(cx).await?;
        let Some(table) = catalog.table(TABLE) else { return Err(Failure::Violation(format!("{TABLE} is missing"))) };
        if table.preparation.is_some() {
            return Err(Failure::Pending(format!("{TABLE} has hidden parts")));
        }
        let has_debris = table.shadows.is_some()
            || table.rekey().is_some()
            || table.indexes.iter().any(|index| index.invalid)
            || table.columns.iter().any(|column| column.hidden && !table.key.contains(&column.id));
        ensure(!has_debris, || format!("a change of columns has left debris in {table:?}"))?;
        if self.has_feed && !self.is_feed_checked.load(Ordering::Relaxed) {
            // The position is NULL until the rows have been published again.
            let progress = format!("SELECT published_until, last_error FROM atoll.changefeeds WHERE name = '{FEED}'");
            self.end.require_passed(&mut cx.client, &progress).await?;
            check_events(&mut cx.client).await?;
            self.is_feed_checked.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl ColumnChanges {
    async fn alter(&self, cx: &mut Context) -> Verdict {
        cx.client.query("SET atoll.online_ddl_threshold = 0; SET lock_timeout = '4s'").await?;
        let converts_key = self.converts_key && cx.rng.chance(400);
        let change = if converts_key { one_of(&mut cx.rng, &KEY_CHANGES) } else { one_of(&mut cx.rng, &CHANGES) };
        let statement = format!("ALTER TABLE {TABLE} {change}");
        let statements = match cx.rng.below(10) {
            0 => format!("SET LOCAL statement_timeout = {}; {statement}", cx.rng.between(1, 300)),
            1 => format!("BEGIN; {statement}; ROLLBACK"),
            2 => format!("BEGIN; {statement}; {}; COMMIT", update(&mut cx.rng)),
            _ => statement,
        };
        cx.client.query(&statements).await.map_err(excuse)?;
        probes::rare("workload column changes: a statement succeeds");
        inspect(cx).await
    }
}

/// Returns an UPDATE whose constants fit every type.
fn update(rng: &mut Rng) -> String {
    let id = one_of(rng, &NUMBERS);
    let value = one_of(rng, &NUMBERS);
    format!("UPDATE {TABLE} SET v = '{value}', w = {value}, note = '{value}' WHERE id = {id}")
}

async fn write(cx: &mut Context) -> Verdict {
    let id = one_of(&mut cx.rng, &NUMBERS);
    let insert = format!("INSERT INTO {TABLE} (id, v, w, note) VALUES ({id}, '{id}', {id}, '') ON CONFLICT (id)");
    let statement = match cx.rng.below(4) {
        0 => format!("DELETE FROM {TABLE} WHERE id = {id}; {insert} DO NOTHING"),
        1 => format!("{insert} DO UPDATE SET v = excluded.v, w = excluded.w"),
        _ => update(&mut cx.rng),
    };
    cx.client.query(&statement).await?;
    Ok(())
}

async fn inspect(cx: &mut Context) -> Verdict {
    let number = one_of(&mut cx.rng, &NUMBERS);
    let count = |condition: &str| format!("(SELECT count(*) FROM {TABLE} t WHERE {condition})");
    // The JSON form lets the conditions name columns that may not exist.
    let lacks_value = "to_jsonb(t) ->> 'copy' <> note || '!' OR jsonb_strip_nulls(to_jsonb(t)) <> to_jsonb(t)";
    let differences = [
        format!("{} - {}", count("v::text = w::text"), NUMBERS.len()),
        format!("{} - {}", count("true"), NUMBERS.len()),
        format!("{} - 1", count(&format!("id = {number}"))),
        format!("{} - {}", count(&format!("id <= {number}")), NUMBERS.iter().filter(|own| **own <= number).count()),
        format!("{} - {}", count(&format!("v = '{number}' AND w = {number}")), count(&format!("w::text = '{number}'"))),
        count(lacks_value),
        format!("(SELECT count(to_jsonb(t) -> 'number') - count(DISTINCT to_jsonb(t) -> 'number') FROM {TABLE} t)"),
    ];
    for difference in differences {
        let found = cx.client.number(&format!("SELECT {difference}")).await?;
        ensure(found == 0, || format!("{difference} is {found}"))?;
    }
    Ok(())
}

/// Applies the events as a consumer would, and returns its rows by their keys. An old row is matched only by its key,
/// because the changes between a fill and the next truncation already have the new columns.
async fn apply_events(client: &mut Client) -> Verdict<BTreeMap<String, serde_json::Value>> {
    let mut copy = BTreeMap::new();
    for event in client.query(&format!("SELECT before::text, after::text FROM {TOPIC} ORDER BY event_id")).await? {
        let before = parse_json(&event[0])?;
        let after = parse_json(&event[1])?;
        if before.is_null() && after.is_null() {
            copy.clear();
        }
        if !before.is_null() {
            let removed = copy.remove(&before["id"].to_string());
            ensure(removed.is_some(), || format!("the event {event:?} changes a missing row"))?;
        }
        if !after.is_null() {
            let replaced = copy.insert(after["id"].to_string(), after);
            ensure(replaced.is_none(), || format!("the event {event:?} repeats the row {replaced:?}"))?;
        }
    }
    Ok(copy)
}

/// Compares a consumer's rows with the table. Adding a constant column and dropping a column give no events, so the
/// consumer may lack `fixed`, and may have further columns.
async fn check_events(client: &mut Client) -> Verdict {
    let copy = apply_events(client).await?;
    let rows = client.query(&format!("SELECT (to_jsonb(t) - 'fixed'::text)::text FROM {TABLE} t")).await?;
    ensure(copy.len() == rows.len(), || format!("the events give {copy:?} instead of {rows:?}"))?;
    for row in &rows {
        let row = parse_json(&row[0])?;
        let found = copy.get(&row["id"].to_string());
        let columns = row.as_object().expect("a row is encoded as an object");
        let has_values = found.is_some_and(|own| columns.iter().all(|(column, value)| own.get(column) == Some(value)));
        ensure(has_values, || format!("the events give {found:?} instead of {row}"))?;
    }
    probes::rare("workload column changes: the events have rebuilt the table");
    Ok(())
}

/// A table with a stale replica cannot be altered.
fn excuse(error: Error) -> Failure {
    if error.kind() == ErrorKind::NotInPrerequisiteState { Failure::Pending(error.to_string()) } else { error.into() }
}
