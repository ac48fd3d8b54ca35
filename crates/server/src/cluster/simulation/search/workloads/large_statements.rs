//! Changes many rows with each statement, so that its buffers spill in the runs that lower their size.
//!
//! Each row lists its writers. A reader must find each writer once in every row that it has covered, or in none.

use std::collections::BTreeSet;

use atoll_macros::dyn_async;
use atoll_sim::Rng;

use super::application::{Application, Transaction, TransactionId, index_at, text_at};
use crate::cluster::simulation::search::draw::{one_of, subset};
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Shape, SharedTable, Verdict, Workload};

const TABLE: &str = "large_statements";
const ROWS: usize = 24;

/// Triggers that fail unless they get each changed row in both versions.
const TRIGGERS: [&str; 4] = [
    "CREATE FUNCTION check_transitions() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
       ASSERT (SELECT array_agg(item ORDER BY item) FROM old_rows)
         IS NOT DISTINCT FROM (SELECT array_agg(DISTINCT item ORDER BY item) FROM new_rows);
       RETURN NULL; END $$",
    "CREATE TRIGGER transitions AFTER UPDATE ON large_statements REFERENCING OLD TABLE old_rows NEW TABLE new_rows
       EXECUTE FUNCTION check_transitions()",
    "CREATE FUNCTION check_versions() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
       ASSERT OLD.item = NEW.item AND starts_with(NEW.writers, OLD.writers); RETURN NULL; END $$",
    "CREATE CONSTRAINT TRIGGER versions AFTER UPDATE ON large_statements INITIALLY DEFERRED
       FOR EACH ROW EXECUTE FUNCTION check_versions()",
];

/// The rows whose keys leave this remainder.
#[derive(Clone, Copy, Debug)]
struct Rows {
    modulus: usize,
    remainder: usize,
}

impl Rows {
    fn covers(self, key: usize) -> bool {
        key % self.modulus == self.remainder
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Form {
    Update,
    Join,
    Upsert,
    Merge,
    /// One statement deletes the rows and inserts them again.
    Reinsert,
    /// A locking query precedes the update.
    Locked,
    /// Each row takes the key of the next one, and then its own again.
    Shift,
    /// As `Shift`, but the last row takes the key of the first, so that no order of the rows avoids a duplicate.
    Rotate,
    /// A deletion of all rows follows the update, and is rolled back to a savepoint.
    Undone,
}

const FORMS: [Form; 9] = [
    Form::Update,
    Form::Join,
    Form::Upsert,
    Form::Merge,
    Form::Reinsert,
    Form::Locked,
    Form::Shift,
    Form::Rotate,
    Form::Undone,
];

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(LargeStatements {
        application: Application::draw(TABLE, rng),
        placement: Placement::draw(shape, rng),
        forms: subset(rng, &FORMS),
        has_triggers: rng.chance(300),
    }))
}

struct LargeStatements {
    application: Application<Option<Rows>>,
    placement: Placement,
    forms: Vec<Form>,
    has_triggers: bool,
}

#[dyn_async]
impl Workload for LargeStatements {
    fn clients(&self) -> usize {
        2
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![SharedTable { name: TABLE.into(), key: "id", indexable: vec!["item"] }]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let mut statements = vec![
            format!(
                "CREATE TABLE {TABLE} (id int PRIMARY KEY, item int, writers text) {}",
                self.placement.clause("id")
            ),
            format!("INSERT INTO {TABLE} SELECT id, id, '' FROM generate_series(0, {ROWS} - 1) id"),
        ];
        if self.has_triggers {
            statements.extend(TRIGGERS.map(String::from));
        }
        self.application.set_up(cx, &statements).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        if cx.rng.chance(600) {
            return self.write(cx).await;
        }
        let mut txn = self.application.start(cx, None).await?;
        if txn.rng().chance(500) {
            txn.begin_snapshot().await?;
        }
        self.read(&mut txn).await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, None).await?;
        self.read(&mut txn).await
    }
}

impl LargeStatements {
    async fn write(&self, cx: &mut Context) -> Verdict {
        let form = one_of(&mut cx.rng, &self.forms);
        let changes_keys = matches!(form, Form::Shift | Form::Rotate);
        let modulus = if changes_keys { 1 } else { one_of(&mut cx.rng, &[1, 1, 2, 3, ROWS]) };
        let rows = Rows { modulus, remainder: cx.rng.below(modulus) };
        let mut txn = self.application.start(cx, Some(rows)).await?;
        let returning = one_of(txn.rng(), &["", "RETURNING own.writers"]);
        let statements = statements(form, rows, txn.id, returning);
        if statements.len() > 1 || form == Form::Undone {
            txn.begin().await?;
        }
        let own_mark = format!(" {}", txn.id);
        for (index, sql) in statements.iter().enumerate() {
            let reply = txn.query(sql).await?;
            let count = ROWS / modulus;
            txn.ensure(reply.count as usize == count, || format!("expected {count} rows"))?;
            if index + 1 == statements.len() && !returning.is_empty() {
                let marked = reply.rows.iter().filter(|row| text_at(row, 0).ends_with(&own_mark)).count();
                txn.ensure(marked == count, || format!("{marked} of {count} returned rows have the change"))?;
            }
        }
        if form == Form::Undone {
            txn.query(&format!("SAVEPOINT a; DELETE FROM {TABLE}; ROLLBACK TO a")).await?;
        }
        txn.end().await
    }

    async fn read(&self, txn: &mut Transaction<'_, Option<Rows>>) -> Verdict {
        let reply = txn.query(&format!("SELECT id, item, writers FROM {TABLE} ORDER BY id")).await?;
        let keys: Vec<(usize, usize)> = reply.rows.iter().map(|row| (index_at(row, 0), index_at(row, 1))).collect();
        txn.ensure(keys.iter().copied().eq((0..ROWS).zip(0..)), || format!("the keys and items are {keys:?}"))?;
        let mut writers = Vec::new();
        for (key, row) in reply.rows.iter().enumerate() {
            writers.push(txn.observe_writers(text_at(row, 2), |write| write.is_some_and(|rows| rows.covers(key)))?);
        }
        let seen: BTreeSet<TransactionId> = writers.iter().flatten().copied().collect();
        for id in seen {
            let rows = self.application.with_records(|records| records[id].write);
            let lacks = |key: &usize| rows.is_some_and(|rows| rows.covers(*key)) && !writers[*key].contains(&id);
            let missing: Vec<usize> = (0..ROWS).filter(lacks).collect();
            txn.ensure_about(&[id], missing.is_empty(), || format!("transaction {id} is missing in {missing:?}"))?;
        }
        txn.end().await
    }
}

/// Returns statements that each affect the given rows. The last one appends the writer.
fn statements(form: Form, rows: Rows, id: TransactionId, returning: &str) -> Vec<String> {
    let Rows { modulus, remainder } = rows;
    let set = format!("writers = own.writers || ' {id}'");
    let condition = format!("id % {modulus} = {remainder}");
    let series = format!("generate_series({remainder}, {ROWS} - 1, {modulus}) g");
    let update = format!("UPDATE {TABLE} own SET {set} WHERE {condition} {returning}");
    match form {
        Form::Update | Form::Undone => vec![update],
        Form::Join => {
            vec![format!("UPDATE {TABLE} own SET {set} FROM {series}, (VALUES (1), (2)) v WHERE id = g {returning}")]
        }
        Form::Upsert => vec![format!(
            "INSERT INTO {TABLE} AS own SELECT g FROM {series} ON CONFLICT (id) DO UPDATE SET {set} {returning}"
        )],
        Form::Merge => {
            vec![format!(
                "MERGE INTO {TABLE} own USING {series} ON id = g WHEN MATCHED THEN UPDATE SET {set} {returning}"
            )]
        }
        Form::Reinsert => vec![format!(
            "WITH gone AS (DELETE FROM {TABLE} WHERE {condition} RETURNING *)
             INSERT INTO {TABLE} AS own SELECT id, item, writers || ' {id}' FROM gone {returning}"
        )],
        Form::Locked => vec![format!("SELECT * FROM {TABLE} WHERE {condition} ORDER BY id FOR UPDATE"), update],
        Form::Shift => vec![
            format!("UPDATE {TABLE} SET id = id + 1"),
            format!("UPDATE {TABLE} own SET id = id - 1, {set} {returning}"),
        ],
        Form::Rotate => vec![
            format!("UPDATE {TABLE} SET id = (id + 5) % {ROWS}"),
            format!("UPDATE {TABLE} own SET id = item, {set} {returning}"),
        ],
    }
}
