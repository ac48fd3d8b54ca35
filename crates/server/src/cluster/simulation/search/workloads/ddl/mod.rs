//! Transactions that create, alter, rename and drop objects together with rows, while other clients insert rows.
//!
//! Each such transaction locks a table with one row, and stores a new *version* there. The version names the model of
//! all objects, so a client can tell what to expect even after a commit with an unknown outcome.
//!
//! Invariants under test:
//! - DDL and rows commit together. An acknowledged version is visible at once on every node, and a rejected one never.
//! - A constraint holds for all rows, also for those that were inserted while it was added.
//! - A rewrite of the table keeps every acknowledged row.

mod empty_table;
mod inspection;
mod schema;

use std::collections::BTreeSet;

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, probes};
use atoll_sim::Rng;
use parking_lot::Mutex;

use crate::cluster::simulation::client::number;
use crate::cluster::simulation::search::draw::{one_of, subset};
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{
    Context, Failure, Outcome, Shape, SharedTable, Verdict, Workload, ensure, outcome_of,
};
use schema::{Kind, PARENTS, ROWS, Schema};

const VERSION: &str = "ddl_version";
/// A view whose definition has the version, so that a client can check its node's catalog without a lock.
const DEFINED_VERSION: &str = "ddl_defined_version";
/// The largest key of [`PARENTS`].
const MAX_PARENT: u64 = 30;

struct Ddl {
    placement: Placement,
    kinds: Vec<Kind>,
    history: Mutex<History>,
}

struct History {
    /// The versions by number. Numbers are assigned under the lock, so those of the committed versions ascend.
    versions: Vec<(Schema, Outcome)>,
    /// The latest version that was acknowledged or has been read under the lock.
    latest: usize,
    /// The outcome of each insertion into [`ROWS`], by key.
    rows: Vec<Outcome>,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    let history =
        History { versions: vec![(Schema::default(), Outcome::Committed)], latest: 0, rows: vec![Outcome::Committed] };
    Some(Box::new(Ddl {
        placement: Placement::draw(shape, rng),
        kinds: subset(rng, &Kind::ALL),
        history: Mutex::new(history),
    }))
}

#[dyn_async]
impl Workload for Ddl {
    fn clients(&self) -> usize {
        4
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let statements = [
            format!("CREATE TABLE {ROWS} (id int PRIMARY KEY, v int) {}", self.placement.clause("id")),
            format!("CREATE TABLE {PARENTS} (id int PRIMARY KEY)"),
            format!("CREATE TABLE {VERSION} (version bigint)"),
            format!("INSERT INTO {PARENTS} SELECT generate_series(0, {MAX_PARENT})"),
            format!("INSERT INTO {ROWS} VALUES (0, 0)"),
            format!("INSERT INTO {VERSION} VALUES (0)"),
            define_version(0),
        ];
        cx.client.query(&statements.join("; ")).await?;
        empty_table::create(cx, &self.placement).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        match cx.rng.below(12) {
            0..3 => self.change(cx).await,
            3..7 => self.insert(cx).await,
            7..9 => self.read_without_lock(cx).await,
            9..11 => empty_table::change(cx).await,
            _ => self.inspect(cx).await,
        }
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        self.read_without_lock(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        self.read_without_lock(cx).await?;
        empty_table::inspect(cx).await?;
        self.inspect(cx).await
    }
}

impl Ddl {
    /// Begins a transaction that excludes all others of its kind, and returns the current version.
    async fn lock(&self, cx: &mut Context) -> Verdict<Schema> {
        let latest = self.history.lock().latest;
        let query = format!("BEGIN; LOCK TABLE {VERSION} IN EXCLUSIVE MODE; SELECT version FROM {VERSION}");
        let version = cx.client.number(&query).await? as usize;
        self.check_version(version, latest, "the stored version")?;
        let mut history = self.history.lock();
        history.latest = history.latest.max(version);
        Ok(history.versions[version].0.clone())
    }

    /// Checks a version from a read that began when the `latest` one was known.
    fn check_version(&self, version: usize, latest: usize, subject: &str) -> Verdict {
        let outcome = self.history.lock().versions[version].1;
        ensure(version >= latest, || format!("{subject} is {version}, although {latest} had committed"))?;
        ensure(outcome != Outcome::Aborted, || format!("{subject} is {version}, which was rolled back"))
    }

    async fn change(&self, cx: &mut Context) -> Verdict {
        let mut schema = self.lock(cx).await?;
        let mut statements = vec![];
        for _ in 0..cx.rng.between(1, 3) {
            if cx.rng.chance(150) {
                let undone = schema.clone().change(&self.kinds, &mut cx.rng).join("; ");
                statements.push(format!("SAVEPOINT s; {undone}; ROLLBACK TO s"));
            }
            statements.extend(schema.change(&self.kinds, &mut cx.rng));
        }
        // Until its COMMIT is sent, nothing may show the version.
        let version = self.add_version(schema);
        statements.insert(cx.rng.below(2), format!("UPDATE {VERSION} SET version = {version}"));
        statements.push(define_version(version));
        cx.client.query(&statements.join("; ")).await.map_err(excuse_rejected_change)?;
        if cx.rng.chance(100) {
            cx.client.query("ROLLBACK").await?;
            return Ok(());
        }
        self.history.lock().versions[version].1 = Outcome::Unknown;
        let result = cx.client.query("COMMIT").await;
        let mut history = self.history.lock();
        history.versions[version].1 = outcome_of(&result);
        ensure(outcome_of(&result) != Outcome::Aborted || history.latest != version, || {
            format!("version {version} has been read, but its COMMIT has failed: {result:?}")
        })?;
        result.map_err(excuse_rejected_change)?;
        history.latest = history.latest.max(version);
        probes::rare("workload ddl: a change commits");
        Ok(())
    }

    fn add_version(&self, schema: Schema) -> usize {
        let versions = &mut self.history.lock().versions;
        versions.push((schema, Outcome::Aborted));
        versions.len() - 1
    }

    /// Inserts a row that often violates a constraint, or one that may be added at this moment.
    async fn insert(&self, cx: &mut Context) -> Verdict {
        let key = {
            let rows = &mut self.history.lock().rows;
            rows.push(Outcome::Unknown);
            rows.len() - 1
        };
        let parent = cx.rng.between(0, MAX_PARENT) as i64;
        let value = one_of(&mut cx.rng, &[parent, parent, 0, -1, 1000]);
        let result = cx.client.query(&format!("INSERT INTO {ROWS} (id, v) VALUES ({key}, {value})")).await;
        self.history.lock().rows[key] = outcome_of(&result);
        match result {
            Err(error) if is_violation(&error) => probes::rare("workload ddl: a new constraint rejects a row"),
            result => drop(result?),
        }
        Ok(())
    }

    async fn read_without_lock(&self, cx: &mut Context) -> Verdict {
        let latest = self.history.lock().latest;
        let version = cx.client.number(&format!("SELECT version FROM {DEFINED_VERSION}")).await?;
        self.check_version(version as usize, latest, "the version in the catalog")?;

        let earlier_outcomes = self.history.lock().rows.clone();
        let rows = cx.client.query(&format!("SELECT id::bigint FROM {ROWS}")).await?;
        let keys: BTreeSet<usize> = rows.iter().filter_map(number).map(|key| key as usize).collect();
        ensure(keys.len() == rows.len(), || format!("{ROWS} has a key twice: {rows:?}"))?;
        for (key, outcome) in self.history.lock().rows.iter().enumerate() {
            let is_required = earlier_outcomes.get(key) == Some(&Outcome::Committed);
            let is_correct = if keys.contains(&key) { *outcome != Outcome::Aborted } else { !is_required };
            ensure(is_correct, || format!("the insertion of {key} is {outcome:?}, but {ROWS} has {keys:?}"))?;
        }
        Ok(())
    }

    async fn inspect(&self, cx: &mut Context) -> Verdict {
        let schema = self.lock(cx).await?;
        inspection::inspect(cx, &schema).await?;
        cx.client.query("COMMIT").await?;
        Ok(())
    }
}

/// The view reads a table, because a node without a majority may still answer a query that reads none.
fn define_version(version: usize) -> String {
    format!(
        "CREATE OR REPLACE VIEW {DEFINED_VERSION} AS SELECT {version}::bigint AS version FROM {PARENTS} WHERE id = 0"
    )
}

fn is_violation(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::CheckViolation | ErrorKind::UniqueViolation | ErrorKind::ForeignKeyViolation)
}

/// A concurrent row can violate a new constraint, and a table with a stale replica cannot be altered.
fn excuse_rejected_change(error: Error) -> Failure {
    if is_violation(&error) || error.kind() == ErrorKind::NotInPrerequisiteState {
        Failure::Pending(error.to_string())
    } else {
        error.into()
    }
}
