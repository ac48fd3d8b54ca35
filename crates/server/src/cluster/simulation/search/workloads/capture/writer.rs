//! Draws and runs transactions whose effects are known in advance.
//!
//! Invariants:
//! - Every transaction writes a row that is never deleted or moved, so a state shows which transactions it has.
//! - Only one transaction at a time inserts, deletes or moves a row with a given key. None does after an unknown
//!   outcome.

use std::collections::BTreeMap;

use atoll_model::probes;
use atoll_sim::Rng;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::history::History;
use super::writes::{COLUMNS, Number, Operation, Write};
use crate::cluster::simulation::client::Client;
use crate::cluster::simulation::search::draw::{millis_between, one_of};
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Outcome, Shape, SharedTable, Verdict, outcome_of};

/// The initial keys of a table are `1..=LAST_KEY`. The multiples of [`KEY_STEP`] stay, and the others come and go.
const LAST_KEY: i64 = 18;
const KEY_STEP: i64 = 3;

/// A row that a transaction adds for good has this key plus the transaction's number.
const ADDED_KEYS: i64 = 100;

const SMALL_BODY_BYTES: usize = 12;
/// Just enough to be stored apart from the row.
const LARGE_BODY_BYTES: usize = 4200;

const ISOLATION_LEVELS: [&str; 5] =
    ["READ COMMITTED", "READ COMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/// How often a run uses each feature, in thousandths.
struct Shares {
    further_rows: usize,
    further_tables: usize,
    key_changes: usize,
    large_bodies: usize,
    blocks: usize,
    savepoints: usize,
    pauses: usize,
}

/// A key that one transaction uses alone.
struct Claim {
    table: String,
    key: i64,
    had_row: bool,
    has_row: bool,
}

/// One transaction.
struct Plan {
    number: Number,
    writes: Vec<Write>,
    claims: Vec<Claim>,
}

#[derive(Default)]
struct State {
    history: History,
    last_number: Number,
    /// The keys that come and go and that are not claimed, each with whether it has a row.
    unclaimed: BTreeMap<(String, i64), bool>,
}

pub struct Writer {
    tables: Vec<(String, Placement)>,
    isolation: &'static str,
    shares: Shares,
    state: Mutex<State>,
}

impl Writer {
    /// `prefix` begins the names of the tables.
    pub fn draw(prefix: &str, shape: Shape, rng: &mut Rng) -> Writer {
        let names = &["a", "b"][..=rng.below(2)];
        Writer {
            tables: names.iter().map(|name| (format!("{prefix}_{name}"), Placement::draw(shape, rng))).collect(),
            isolation: one_of(rng, &ISOLATION_LEVELS),
            shares: Shares {
                further_rows: one_of(rng, &[0, 300, 600]),
                further_tables: one_of(rng, &[200, 700]),
                key_changes: one_of(rng, &[0, 200, 500]),
                large_bodies: one_of(rng, &[0, 200]),
                blocks: one_of(rng, &[0, 400, 400, 1000]),
                savepoints: one_of(rng, &[0, 400]),
                pauses: one_of(rng, &[0, 100]),
            },
            state: Mutex::default(),
        }
    }

    pub fn tables(&self) -> Vec<SharedTable> {
        let shared = |name: &String| SharedTable { name: name.clone(), key: "id", indexable: vec!["txn"] };
        self.tables.iter().map(|(name, _)| shared(name)).collect()
    }

    /// Returns its own tables, and those of the workloads that are set up earlier.
    pub fn tables_with_earlier(&self, cx: &Context) -> Vec<SharedTable> {
        let is_foreign = |table: &&SharedTable| self.tables.iter().all(|(name, _)| *name != table.name);
        cx.tables.iter().take_while(is_foreign).cloned().chain(self.tables()).collect()
    }

    pub fn history(&self) -> MappedMutexGuard<'_, History> {
        MutexGuard::map(self.state.lock(), |state| &mut state.history)
    }

    /// Returns the number of transactions that have been acknowledged so far.
    pub fn acknowledged(&self) -> usize {
        self.history().acknowledged.len()
    }

    pub async fn set_up(&self, cx: &mut Context) -> Verdict {
        for (table, placement) in &self.tables {
            cx.client.query(&format!("CREATE TABLE {table} ({COLUMNS}) {}", placement.clause("id"))).await?;
            let (large, small): (Vec<i64>, Vec<i64>) =
                (1..=LAST_KEY).partition(|_| cx.rng.chance(self.shares.large_bodies));
            for (keys, body_bytes) in [(large, LARGE_BODY_BYTES), (small, SMALL_BODY_BYTES)] {
                if !keys.is_empty() {
                    let write = Write { table: table.clone(), operation: Operation::Upsert { keys, body_bytes } };
                    cx.client.query(&write.sql(0)).await?;
                    write.apply(0, self.history().initial.entry(table.clone()).or_default());
                }
            }
            let transient_keys = (1..=LAST_KEY).filter(|key| key % KEY_STEP != 0);
            self.state.lock().unclaimed.extend(transient_keys.map(|key| ((table.clone(), key), true)));
        }
        Ok(())
    }

    /// Runs one transaction.
    pub async fn write(&self, cx: &mut Context) -> Verdict {
        let plan = self.draw_plan(&mut cx.rng);
        let mut last_query = plan.writes.iter().map(|write| write.sql(plan.number)).collect::<Vec<_>>().join("; ");
        if cx.rng.chance(self.shares.blocks) {
            if let Err(error) = self.run_block(&plan, &mut cx.client, &mut cx.rng).await {
                self.release(plan.claims, Outcome::Aborted);
                return Err(error.into());
            }
            if cx.rng.chance(50) {
                self.release(plan.claims, Outcome::Aborted);
                cx.client.query("ROLLBACK").await?;
                return Ok(());
            }
            last_query = "COMMIT".into();
        }
        self.history().begin_commit(plan.number, plan.writes);
        let result = cx.client.query(&last_query).await;
        let outcome = outcome_of(&result);
        self.history().end_commit(plan.number, outcome);
        self.release(plan.claims, outcome);
        match outcome {
            Outcome::Committed => probes::rare("client: a commit is acknowledged"),
            Outcome::Unknown => probes::rare("workload capture: a transaction has an unknown outcome"),
            Outcome::Aborted => {}
        }
        result?;
        Ok(())
    }

    /// Runs a transaction block up to its end.
    async fn run_block(&self, plan: &Plan, client: &mut Client, rng: &mut Rng) -> atoll_model::Result<()> {
        client.query(&format!("BEGIN ISOLATION LEVEL {}", self.isolation)).await?;
        for write in &plan.writes {
            if rng.chance(self.shares.savepoints) {
                client.query("SAVEPOINT before_undone").await?;
                client.query(&self.draw_undone(plan.number, rng).sql(-plan.number)).await?;
                client.query("ROLLBACK TO before_undone").await?;
            }
            client.query(&write.sql(plan.number)).await?;
            // A new slot, publication or log must cope with the transactions that are open.
            if rng.chance(self.shares.pauses) {
                tokio::time::sleep(millis_between(rng, 10, 1500)).await;
            }
        }
        Ok(())
    }

    fn release(&self, claims: Vec<Claim>, outcome: Outcome) {
        let mut state = self.state.lock();
        for Claim { table, key, had_row, has_row } in claims.into_iter().filter(|_| outcome != Outcome::Unknown) {
            state.unclaimed.insert((table, key), if outcome == Outcome::Committed { has_row } else { had_row });
        }
    }

    fn draw_plan(&self, rng: &mut Rng) -> Plan {
        let mut state = self.state.lock();
        state.last_number += 1;
        let mut plan = Plan { number: state.last_number, writes: vec![], claims: vec![] };
        let certain = rng.below(self.tables.len());
        for (position, (table, _)) in self.tables.iter().enumerate() {
            if position == certain || rng.chance(self.shares.further_tables) {
                let mut operations = vec![];
                while rng.chance(self.shares.key_changes) {
                    operations.extend(self.draw_key_change(table, &mut state, &mut plan.claims, rng));
                }
                operations.insert(rng.below(operations.len() + 1), self.draw_lasting(plan.number, rng));
                plan.writes.extend(operations.into_iter().map(|operation| Write { table: table.clone(), operation }));
            }
        }
        plan
    }

    /// Draws a write of rows that stay.
    fn draw_lasting(&self, number: Number, rng: &mut Rng) -> Operation {
        let certain = draw_lasting_key(rng);
        let lasting_keys = (1..=LAST_KEY).filter(|key| key % KEY_STEP == 0);
        let share = if rng.chance(self.shares.further_rows) { 300 } else { 0 };
        let mut keys: Vec<i64> = lasting_keys.filter(|key| *key == certain || rng.chance(share)).collect();
        let body_bytes = self.draw_body_bytes(rng);
        match rng.below(8) {
            0 | 1 => Operation::Insert { key: ADDED_KEYS + number, body_bytes },
            2 => {
                keys.push(ADDED_KEYS + number);
                Operation::Upsert { keys, body_bytes }
            }
            3 => Operation::Append { keys, body_bytes: Some(body_bytes) },
            _ => Operation::Append { keys, body_bytes: None },
        }
    }

    /// Claims keys of a table, if some are left, and draws writes that add, remove or move their rows.
    fn draw_key_change(
        &self,
        table: &str,
        state: &mut State,
        claims: &mut Vec<Claim>,
        rng: &mut Rng,
    ) -> Vec<Operation> {
        let Some(mut first) = state.claim(table, rng) else { return vec![] };
        let key = first.key;
        let insert = Operation::Insert { key, body_bytes: self.draw_body_bytes(rng) };
        let second = if first.had_row && rng.chance(500) { state.claim(table, rng) } else { None };
        let operations = if let Some(mut second) = second {
            std::mem::swap(&mut first.has_row, &mut second.has_row);
            let exchange = Operation::Exchange(key, second.key);
            claims.push(second);
            vec![exchange]
        } else {
            let mut both = vec![Operation::Delete { key }, insert];
            if !first.had_row {
                both.reverse();
            }
            if rng.chance(700) {
                both.pop();
                first.has_row = !first.had_row;
            }
            both
        };
        claims.push(first);
        operations
    }

    /// Draws a write that a savepoint undoes.
    fn draw_undone(&self, number: Number, rng: &mut Rng) -> Write {
        let (table, _) = &self.tables[rng.below(self.tables.len())];
        let key = draw_lasting_key(rng);
        let operation = match rng.below(3) {
            0 => Operation::Delete { key },
            1 => Operation::Append { keys: vec![key], body_bytes: Some(self.draw_body_bytes(rng)) },
            _ => Operation::Upsert { keys: vec![ADDED_KEYS + number], body_bytes: self.draw_body_bytes(rng) },
        };
        Write { table: table.clone(), operation }
    }

    fn draw_body_bytes(&self, rng: &mut Rng) -> usize {
        if rng.chance(self.shares.large_bodies) { LARGE_BODY_BYTES } else { SMALL_BODY_BYTES }
    }
}

impl State {
    fn claim(&mut self, table: &str, rng: &mut Rng) -> Option<Claim> {
        let keys: Vec<i64> = self.unclaimed.keys().filter(|(own, _)| own == table).map(|(_, key)| *key).collect();
        let key = *rng.pick(&keys)?;
        let had_row = self.unclaimed.remove(&(table.to_owned(), key))?;
        Some(Claim { table: table.to_owned(), key, had_row, has_row: had_row })
    }
}

fn draw_lasting_key(rng: &mut Rng) -> i64 {
    KEY_STEP * rng.between(1, (LAST_KEY / KEY_STEP) as u64) as i64
}
