//! Inserts rows that have already expired, and renews some of them while the expiry job deletes the others.
//!
//! Invariants under test: a row whose renewal has committed is never deleted, and all others are deleted soon after the
//! faults have ended.

use std::time::Duration;

use atoll_macros::dyn_async;
use atoll_model::probes;
use atoll_sim::Rng;

use super::application::{Application, index_at};
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{self, Context, Failure, Shape, SharedTable, Verdict, Workload};

const ROWS_PER_INSERT: usize = 3;

/// A clock that jumps by more than this suspends the expiry for some minutes.
const MAX_HARMLESS_ERROR: Duration = Duration::from_secs(600);

/// True if a transaction has renewed a row.
type HasRenewed = bool;

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(Expiry {
        application: Application::draw("expiry", rng),
        placement: Placement::draw(shape, rng),
        has_index: rng.chance(700),
    }))
}

struct Expiry {
    application: Application<HasRenewed>,
    placement: Placement,
    has_index: bool,
}

#[dyn_async]
impl Workload for Expiry {
    fn clients(&self) -> usize {
        3
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![SharedTable { name: "expiry".into(), key: "id", indexable: vec!["renewer"] }]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let mut statements = vec![
            format!("CREATE TABLE expiry (id int PRIMARY KEY, renewer int, due date) {}", self.placement.clause("id")),
            "ALTER TABLE expiry SET (ttl_column = 'due')".to_owned(),
        ];
        statements.extend(self.has_index.then(|| "CREATE INDEX ON expiry (due)".to_owned()));
        self.application.set_up(cx, &statements).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        self.renew(cx).await?;
        let mut txn = self.application.start(cx, false).await?;
        let first = txn.id * ROWS_PER_INSERT;
        let keys = format!("generate_series({first}, {}) id", first + ROWS_PER_INSERT - 1);
        txn.query(&format!("INSERT INTO expiry SELECT id, NULL, date '2000-01-01' FROM {keys}")).await?;
        txn.end().await
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, false).await?;
        let reply = txn.query("SELECT renewer FROM expiry WHERE renewer IS NOT NULL").await?;
        let renewers: Vec<_> = reply.rows.iter().map(|row| index_at(row, 0)).collect();
        txn.observe(&renewers, |has_renewed| *has_renewed)?;
        txn.end().await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        if workload::clock_error() > MAX_HARMLESS_ERROR {
            // Later checks need a table that no longer changes.
            cx.client.query("DELETE FROM expiry WHERE renewer IS NULL").await?;
        }
        let expired = cx.client.number("SELECT count(*) FROM expiry WHERE renewer IS NULL").await?;
        if expired > 0 {
            return Err(Failure::Pending(format!("{expired} expired rows remain")));
        }
        self.read_latest(cx).await
    }
}

impl Expiry {
    /// Renews an expired row, if there is one.
    async fn renew(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, false).await?;
        txn.begin().await?;
        let condition = "renewer IS NULL AND id = (SELECT min(id) FROM expiry WHERE renewer IS NULL)";
        let sql = format!("UPDATE expiry SET renewer = {}, due = '2100-01-01' WHERE {condition}", txn.id);
        if txn.query(&sql).await?.count > 0 {
            probes::rare("workload expiry: renews an expired row");
            txn.change_write(|has_renewed| *has_renewed = true);
        }
        txn.end().await
    }
}
