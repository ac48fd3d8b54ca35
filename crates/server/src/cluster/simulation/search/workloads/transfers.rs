//! Transfers money between the accounts of two tables, and logs each transfer in a third.
//!
//! Invariant under test: in every snapshot, each balance follows from the logged transfers, and the log has exactly the
//! committed ones. A commit that is applied or seen at only some of its participants breaks that.

use std::collections::BTreeMap;

use atoll_macros::dyn_async;
use atoll_model::{Row, probes};
use atoll_sim::Rng;

use super::application::{Application, Transaction, TransactionId, index_at, integer_at};
use crate::cluster::simulation::search::draw::{one_of, subset};
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Shape, SharedTable, Verdict, Workload};

/// The accounts with even IDs are in the first table.
const ACCOUNT_TABLES: [&str; 2] = ["transfers_checking", "transfers_savings"];
const LOG_TABLE: &str = "transfers_log";
const INITIAL_BALANCE: i64 = 1000;

/// Queries whose rows are the ID and the balance of an account, or the ID of a transfer and NULL.
const AUDIT_PARTS: [&str; 3] = [
    "SELECT id, balance FROM transfers_checking",
    "SELECT id, balance FROM transfers_savings",
    "SELECT id, NULL::bigint FROM transfers_log",
];

/// Queries for the sum of all balances.
const TOTALS: [&str; 2] = [
    "SELECT ((SELECT sum(balance) FROM transfers_checking) + (SELECT sum(balance) FROM transfers_savings))::bigint",
    "SELECT sum(c.balance + s.balance)::bigint FROM transfers_checking c JOIN transfers_savings s ON s.id = c.id + 1",
];

/// Queries for the same sum, during which a routine takes a later snapshot. They need timestamps.
const TOTALS_AROUND_ROUTINE: [&str; 2] = [
    "SELECT ((SELECT sum(balance) FROM transfers_checking) + transfers_pause()
        + (SELECT sum(balance) FROM transfers_savings))::bigint",
    "SELECT ((SELECT sum(balance) FROM transfers_checking) + transfers_pause() + transfers_saved())::bigint",
];

const PAUSE: &str = "
    CREATE FUNCTION transfers_pause() RETURNS int LANGUAGE plpgsql AS $$
    BEGIN
        PERFORM pg_sleep(0.05);
        PERFORM FROM transfers_checking WHERE id = 0;
        RETURN 0;
    END $$";

const SUM_OF_SAVINGS: &str = "
    CREATE FUNCTION transfers_saved() RETURNS numeric STABLE LANGUAGE plpgsql AS $$
    BEGIN
        RETURN (SELECT sum(balance) FROM transfers_savings);
    END $$";

const ROUTINE: &str = "
    CREATE PROCEDURE transfers_run(transfer int, source int, target int, amount bigint) LANGUAGE plpgsql AS $$
    BEGIN
        UPDATE transfers_checking SET balance = balance + CASE id WHEN source THEN -amount ELSE amount END
            WHERE id IN (source, target);
        UPDATE transfers_savings SET balance = balance + CASE id WHEN source THEN -amount ELSE amount END
            WHERE id IN (source, target);
        INSERT INTO transfers_log VALUES (transfer, amount);
    END $$";

#[derive(Clone, Copy, Debug)]
struct Transfer {
    source: usize,
    target: usize,
    amount: i64,
}

/// How a client sends the three changes of a transfer.
#[derive(Clone, Copy)]
enum Form {
    Block,
    /// One message with several statements.
    Batch,
    WithQuery,
    Procedure,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    let mut application = Application::draw("transfers", rng);
    if rng.chance(250) {
        application.allow_asynchronous_commits();
    }
    let mut totals = TOTALS.to_vec();
    // Otherwise a node in minority mode could serve the tables.
    if shape.nodes == 1 || shape.may_lose_node {
        totals.extend(TOTALS_AROUND_ROUTINE);
    }
    Some(Box::new(Transfers {
        application,
        totals,
        placements: [(); 3].map(|()| Placement::draw(shape, rng)),
        forms: subset(rng, &[Form::Block, Form::Block, Form::Batch, Form::WithQuery, Form::Procedure]),
        accounts: one_of(rng, &[4, 8, 20]),
        locking_share: one_of(rng, &[0, 0, 200]),
    }))
}

struct Transfers {
    application: Application<Option<Transfer>>,
    totals: Vec<&'static str>,
    placements: [Placement; 3],
    forms: Vec<Form>,
    accounts: usize,
    /// The share of the audits that lock the tables, in thousandths.
    locking_share: usize,
}

#[dyn_async]
impl Workload for Transfers {
    fn clients(&self) -> usize {
        5
    }

    fn tables(&self) -> Vec<SharedTable> {
        let table = |name: &str, column| SharedTable { name: name.into(), key: "id", indexable: vec![column] };
        vec![table(ACCOUNT_TABLES[0], "balance"), table(ACCOUNT_TABLES[1], "balance"), table(LOG_TABLE, "amount")]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let [clauses @ .., log_clause] = self.placements.each_ref().map(|placement| placement.clause("id"));
        let mut statements = vec![format!("CREATE TABLE {LOG_TABLE} (id int PRIMARY KEY, amount bigint) {log_clause}")];
        for (first, (table, clause)) in ACCOUNT_TABLES.into_iter().zip(clauses).enumerate() {
            let ids = format!("generate_series({first}, {} - 1, 2) id", self.accounts);
            statements.push(format!("CREATE TABLE {table} (id int PRIMARY KEY, balance bigint) {clause}"));
            statements.push(format!("INSERT INTO {table} SELECT id, {INITIAL_BALANCE} FROM {ids}"));
        }
        statements.extend([ROUTINE, PAUSE, SUM_OF_SAVINGS].map(str::to_owned));
        self.application.set_up(cx, &statements).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        match cx.rng.below(10) {
            0 => self.check_total(cx).await,
            1 => self.check(cx).await,
            2 => self.audit_in_parts(cx).await,
            _ => self.transfer(cx).await,
        }
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        self.check(cx).await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, None).await?;
        let reply = txn.query(&AUDIT_PARTS.join(" UNION ALL ")).await?;
        self.audit(&txn, &reply.rows)?;
        txn.end().await
    }
}

impl Transfers {
    async fn transfer(&self, cx: &mut Context) -> Verdict {
        let source = cx.rng.below(self.accounts);
        let target = (source + 1 + cx.rng.below(self.accounts - 1)) % self.accounts;
        let amount = cx.rng.between(1, 99).cast_signed();
        let mut txn = self.application.start(cx, Some(Transfer { source, target, amount })).await?;
        let id = txn.id;
        let update = |account: usize, change: i64| {
            format!("UPDATE {} SET balance = balance + {change} WHERE id = {account}", ACCOUNT_TABLES[account % 2])
        };
        let debit = update(source, -amount);
        let credit = update(target, amount);
        let entry = format!("INSERT INTO {LOG_TABLE} VALUES ({id}, {amount})");
        let mut statements = match one_of(txn.rng(), &self.forms) {
            Form::Block => vec![debit, credit, entry],
            Form::Batch => vec![[debit, credit, entry].join("; ")],
            Form::WithQuery => vec![format!("WITH debit AS ({debit}), credit AS ({credit}) {entry}")],
            Form::Procedure => vec![format!("CALL transfers_run({id}, {source}, {target}, {amount})")],
        };
        if statements.len() > 1 {
            let first = txn.rng().below(statements.len());
            statements.rotate_left(first);
            txn.begin().await?;
        }
        for sql in &statements {
            txn.query(sql).await?;
        }
        txn.end().await.map(|()| probes::rare("workload transfers: completes a transfer"))
    }

    async fn check_total(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, None).await?;
        let sql = one_of(txn.rng(), &self.totals);
        let total = integer_at(&txn.query(sql).await?.rows[0], 0);
        let expected = INITIAL_BALANCE * self.accounts as i64;
        txn.ensure(total == expected, || format!("the total is {total} instead of {expected}"))?;
        txn.end().await
    }

    /// Reads each table in a query of its own. A snapshot or table locks must keep the results consistent.
    async fn audit_in_parts(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, None).await?;
        if txn.rng().chance(self.locking_share) {
            let mode = one_of(txn.rng(), &["SHARE", "ACCESS EXCLUSIVE"]);
            txn.begin().await?;
            txn.command(&format!("LOCK {LOG_TABLE} IN {mode} MODE")).await?;
        } else {
            txn.begin_snapshot().await?;
        }
        let mut rows = vec![];
        for sql in AUDIT_PARTS {
            rows.extend(txn.query(sql).await?.rows);
        }
        self.audit(&txn, &rows)?;
        txn.end().await
    }

    /// Checks the rows of [`AUDIT_PARTS`].
    fn audit(&self, txn: &Transaction<'_, Option<Transfer>>, rows: &[Row]) -> Verdict {
        let (entries, accounts): (Vec<&Row>, Vec<&Row>) = rows.iter().partition(|row| row[1].is_null());
        let logged: Vec<TransactionId> = entries.into_iter().map(|row| index_at(row, 0)).collect();
        txn.observe(&logged, Option::is_some)?;

        let transfers: BTreeMap<TransactionId, Transfer> = self
            .application
            .with_records(|records| logged.iter().filter_map(|id| Some((*id, records[*id].write?))).collect());
        let mut expected: Vec<(usize, i64)> = (0..self.accounts).map(|account| (account, INITIAL_BALANCE)).collect();
        for Transfer { source, target, amount } in transfers.values() {
            expected[*source].1 -= amount;
            expected[*target].1 += amount;
        }
        let mut found: Vec<_> = accounts.into_iter().map(|row| (index_at(row, 0), integer_at(row, 1))).collect();
        found.sort_unstable();
        if found == expected {
            return Ok(());
        }
        let message = format!("the balances are {found:?}, but transfers {logged:?} give {expected:?}");
        txn.ensure_about(&self.suspects(&found, &expected), false, || message)
    }

    /// Returns the transfers that would explain a wrong balance if they were partially visible.
    fn suspects(&self, found: &[(usize, i64)], expected: &[(usize, i64)]) -> Vec<TransactionId> {
        let explains = |transfer: Transfer| {
            [transfer.source, transfer.target].into_iter().any(|account| {
                found.get(account).is_some_and(|(_, balance)| (balance - expected[account].1).abs() == transfer.amount)
            })
        };
        self.application
            .with_records(|records| (0..records.len()).filter(|id| records[*id].write.is_some_and(explains)).collect())
    }
}
