//! Books entries to accounts, and undoes some of these transactions while others change the same rows.
//!
//! Invariant under test: each balance is the sum of its entries. The log lists every acknowledged booking, and an entry
//! exists unless its booking has failed or has been undone.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};

use atoll_macros::dyn_async;
use atoll_model::{ErrorKind, Result, Row, Value, probes};
use atoll_sim::Rng;
use parking_lot::Mutex;

use super::application::integer_at;
use super::capture::repository;
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{
    self, Context, Failure, Shape, SharedTable, Verdict, Workload, ensure,
};

const WRONG_BALANCES: &str = "SELECT a.id FROM undo_accounts a
    WHERE balance <> (SELECT coalesce(sum(amount), 0) FROM undo_entries e WHERE e.account = a.id)";

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(Undo {
        placements: [(); 2].map(|()| Placement::draw(shape, rng)),
        accounts: one_of(rng, &[2, 8, 30]),
        last_entry: AtomicI64::new(0),
        known: Mutex::default(),
    }))
}

struct Undo {
    placements: [Placement; 2],
    accounts: usize,
    last_entry: AtomicI64,
    /// Whether each entry exists, if that is known.
    known: Mutex<BTreeMap<i64, bool>>,
}

#[dyn_async]
impl Workload for Undo {
    fn clients(&self) -> usize {
        3
    }

    fn tables(&self) -> Vec<SharedTable> {
        let table = |name: &str, column| SharedTable { name: name.into(), key: "id", indexable: vec![column] };
        vec![table("undo_accounts", "balance"), table("undo_entries", "amount")]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let [accounts, entries] = self.placements.each_ref().map(|placement| placement.clause("id"));
        for sql in [
            format!("CREATE TABLE undo_accounts (id int PRIMARY KEY, balance bigint) {accounts}"),
            format!("CREATE TABLE undo_entries (id int PRIMARY KEY, account int, amount bigint) {entries}"),
            format!("INSERT INTO undo_accounts SELECT id, 0 FROM generate_series(0, {} - 1) id", self.accounts),
        ] {
            cx.client.query(&sql).await?;
        }
        repository::create(&mut cx.client, repository::NAME).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        let entry = self.last_entry.fetch_add(1, Ordering::Relaxed) + 1;
        let account = cx.rng.below(self.accounts);
        let booking = format!(
            "UPDATE undo_accounts SET balance = balance + {entry} WHERE id = {account};
             INSERT INTO undo_entries VALUES ({entry}, {account}, {entry}) RETURNING txid_current()"
        );
        let transaction_id = integer_at(&cx.client.query(&booking).await?[0], 0);
        self.known.lock().insert(entry, true);
        if cx.rng.chance(300) { self.undo(cx, entry, transaction_id).await } else { Ok(()) }
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        let wrong = cx.client.query(WRONG_BALANCES).await?;
        ensure(wrong.is_empty(), || format!("the balances of the accounts {wrong:?} differ from their entries"))?;
        let rows = cx.client.query("SELECT id FROM undo_entries").await?;
        let stored: Vec<i64> = rows.iter().map(|row| integer_at(row, 0)).collect();
        for (entry, exists) in self.known.lock().iter() {
            ensure(stored.contains(entry) == *exists, || format!("the existence of entry {entry} should be {exists}"))?;
        }
        Ok(())
    }
}

impl Undo {
    async fn undo(&self, cx: &mut Context, entry: i64, transaction_id: i64) -> Verdict {
        let find =
            format!("SELECT transaction FROM atoll.logged_transactions('-infinity') WHERE xact_id = {transaction_id}");
        let listed = unless_refused(cx.client.query(&find).await)?;
        let Some(Value::Text(name)) = listed.first().and_then(|row| row.first()) else {
            // On a full disk, a transaction gets an ID that is not logged.
            return ensure(workload::expects_disk_errors(), || format!("the log lacks the booking of entry {entry}"));
        };
        self.known.lock().remove(&entry);
        unless_refused(cx.client.query(&format!("UNDO TRANSACTION '{name}'")).await)?;
        self.known.lock().insert(entry, false);
        probes::rare("workload undo: a transaction was undone");
        Ok(())
    }
}

/// A later booking, a gap in the log or a failing archiver explains a refusal.
fn unless_refused(result: Result<Vec<Row>>) -> Verdict<Vec<Row>> {
    result.map_err(|error| match error.kind() {
        ErrorKind::NotInPrerequisiteState => Failure::Pending(error.to_string()),
        _ => Failure::Statement(error),
    })
}
