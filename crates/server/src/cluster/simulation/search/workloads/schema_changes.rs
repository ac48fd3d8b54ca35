//! Adds constraints and indexes through the online path, while other clients write rows that may violate them.
//!
//! Invariants under test:
//! - A statement adds all its parts or none. One that has failed or was rolled back never shows any.
//! - A visible constraint holds for all rows, also for those that were written while it was prepared.
//! - No hidden part remains once the faults have ended.

use std::collections::BTreeSet;

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, probes};
use atoll_sim::Rng;
use parking_lot::Mutex;

use super::application::text_at;
use crate::cluster::simulation::search::draw::{one_of, subset};
use crate::cluster::simulation::search::placement::{self, Placement};
use crate::cluster::simulation::search::workload::{
    Context, Failure, Outcome, Shape, SharedTable, Verdict, Workload, ensure, outcome_of,
};

const ROWS: &str = "online_rows";
const PARENTS: &str = "online_parents";
/// A table to which a transaction block writes first, as migration tools do.
const MIGRATIONS: &str = "online_migrations";
const PREFIX: &str = "online_part_";
const MAX_KEY: u64 = 40;

/// The number of changes from which a new one first drops another.
const MAX_CHANGES: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Unique,
    DeferredUnique,
    Exclusion,
    Check,
    ForeignKey,
}

impl Kind {
    const ALL: [Kind; 5] = [Kind::Unique, Kind::DeferredUnique, Kind::Exclusion, Kind::Check, Kind::ForeignKey];

    fn definition(self) -> String {
        match self {
            Kind::Unique => "UNIQUE (u)".to_owned(),
            Kind::DeferredUnique => "UNIQUE (u) DEFERRABLE INITIALLY DEFERRED".to_owned(),
            Kind::Exclusion => "EXCLUDE USING gist (int4range(u, u + 1) WITH &&)".to_owned(),
            Kind::Check => "CHECK (v >= 0)".to_owned(),
            Kind::ForeignKey => format!("FOREIGN KEY (v) REFERENCES {PARENTS}"),
        }
    }

    /// Returns a query that counts the violations without an index.
    fn violations(self) -> String {
        match self {
            Kind::Check | Kind::ForeignKey => format!("SELECT count(*) FROM {ROWS} WHERE v + 0 < 0"),
            _ => format!("SELECT count(*) - count(DISTINCT u + 0) FROM {ROWS}"),
        }
    }
}

/// One ALTER TABLE statement.
#[derive(Clone, Debug)]
struct Change {
    /// The constraints, with their names.
    parts: Vec<(String, Kind)>,
    outcome: Outcome,
    /// Set once a client has sent the statement that drops the constraints.
    removal: Option<Outcome>,
}

struct SchemaChanges {
    placement: Placement,
    kinds: Vec<Kind>,
    changes: Mutex<Vec<Change>>,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    let placement = Placement::draw(shape, rng);
    Some(Box::new(SchemaChanges { placement, kinds: subset(rng, &Kind::ALL), changes: Mutex::default() }))
}

#[dyn_async]
impl Workload for SchemaChanges {
    fn clients(&self) -> usize {
        4
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let statements = [
            format!("CREATE TABLE {ROWS} (id int PRIMARY KEY, u int, v int, w int) {}", self.placement.clause("id")),
            format!("CREATE TABLE {PARENTS} (id int PRIMARY KEY)"),
            format!("CREATE TABLE {MIGRATIONS} (number int)"),
            format!("INSERT INTO {PARENTS} SELECT generate_series(0, {MAX_KEY})"),
            format!("INSERT INTO {ROWS} SELECT n, n, n, n FROM generate_series(0, {MAX_KEY}) n"),
        ];
        cx.client.query(&statements.join("; ")).await?;
        Ok(())
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        match cx.rng.below(20) {
            0..3 => self.add(cx).await,
            3 => toggle_not_null(cx).await,
            4..8 => self.inspect(cx).await,
            _ => write(cx).await,
        }
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        self.inspect(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        self.inspect(cx).await?;
        let catalog = placement::catalog(cx).await?;
        let Some(table) = catalog.table(ROWS) else { return Err(Failure::Violation(format!("{ROWS} is missing"))) };
        if table.preparation.is_some() {
            return Err(Failure::Pending(format!("{ROWS} has hidden parts")));
        }
        let is_used = |id| table.indexes.iter().any(|index| index.hidden.iter().any(|(own, _)| *own == id));
        let has_debris = table.indexes.iter().any(|index| index.invalid)
            || table.checks.iter().any(|check| check.not_valid)
            || table.foreign_keys.iter().any(|key| key.options.not_valid)
            || table.columns.iter().any(|column| column.hidden && !is_used(column.id));
        ensure(!has_debris, || format!("a schema change has left debris in {table:?}"))
    }
}

impl SchemaChanges {
    async fn add(&self, cx: &mut Context) -> Verdict {
        cx.client.query("SET atoll.online_ddl_threshold = 0; SET lock_timeout = '4s'").await?;
        self.drop_oldest(cx).await?;
        if cx.rng.chance(800) {
            cx.client.query(&format!("UPDATE {ROWS} SET u = id, v = id WHERE u <> id OR v < 0")).await?;
        }
        let kinds: Vec<Kind> = (0..cx.rng.between(1, 3)).map(|_| one_of(&mut cx.rng, &self.kinds)).collect();
        let (number, statement) = self.record(&kinds);
        let migration = format!("INSERT INTO {MIGRATIONS} VALUES ({number})");
        let (statements, may_commit) = match cx.rng.below(10) {
            0..4 => (statement, true),
            4..6 => (format!("BEGIN; {migration}; {statement}; COMMIT"), true),
            6 => (format!("SET LOCAL statement_timeout = {}; {statement}", cx.rng.between(1, 300)), true),
            7 => (format!("BEGIN; {statement}; ROLLBACK"), false),
            8 => (format!("BEGIN; SAVEPOINT s; {statement}; ROLLBACK TO s; {migration}; COMMIT"), false),
            _ => (format!("BEGIN; {statement}"), false),
        };
        if may_commit {
            self.changes.lock()[number].outcome = Outcome::Unknown;
        }
        let result = cx.client.query(&statements).await;
        if may_commit {
            self.changes.lock()[number].outcome = outcome_of(&result);
        } else {
            cx.client.disconnect();
        }
        result.map_err(excuse)?;
        probes::rare("workload schema changes: a statement succeeds");
        self.inspect(cx).await
    }

    /// Records a change that has not been sent, and returns its number and its statement.
    fn record(&self, kinds: &[Kind]) -> (usize, String) {
        let mut changes = self.changes.lock();
        let number = changes.len();
        let parts: Vec<(String, Kind)> =
            kinds.iter().enumerate().map(|(position, kind)| (format!("{PREFIX}{number}_{position}"), *kind)).collect();
        let actions: Vec<String> =
            parts.iter().map(|(name, kind)| format!("ADD CONSTRAINT {name} {}", kind.definition())).collect();
        changes.push(Change { parts, outcome: Outcome::Aborted, removal: None });
        (number, format!("ALTER TABLE {ROWS} {}", actions.join(", ")))
    }

    /// Chooses a change to drop if there are enough, and returns its number and the statement.
    fn begin_removal(&self) -> Option<(usize, String)> {
        let mut changes = self.changes.lock();
        let may_exist = |own: &Change| own.outcome != Outcome::Aborted && own.removal != Some(Outcome::Committed);
        if changes.iter().filter(|own| may_exist(own)).count() < MAX_CHANGES {
            return None;
        }
        let number = changes.iter().position(may_exist)?;
        changes[number].removal = Some(Outcome::Unknown);
        let actions: Vec<String> =
            changes[number].parts.iter().map(|(name, _)| format!("DROP CONSTRAINT IF EXISTS {name}")).collect();
        Some((number, format!("ALTER TABLE {ROWS} {}", actions.join(", "))))
    }

    async fn drop_oldest(&self, cx: &mut Context) -> Verdict {
        let Some((number, statement)) = self.begin_removal() else { return Ok(()) };
        cx.client.query(&statement).await.map_err(excuse)?;
        self.changes.lock()[number].removal = Some(Outcome::Committed);
        Ok(())
    }

    async fn inspect(&self, cx: &mut Context) -> Verdict {
        let earlier = self.changes.lock().clone();
        // The query reads a table, because a node without a majority may still answer one that reads none.
        let query = format!(
            "SELECT conname::text FROM pg_constraint WHERE conname ~ '^{PREFIX}' \
             UNION SELECT relname::text FROM pg_class WHERE relname ~ '^{PREFIX}' \
             UNION SELECT id::text FROM {PARENTS} WHERE id = 0"
        );
        let names: BTreeSet<String> = cx.client.query(&query).await?.iter().map(|row| text_at(row, 0).into()).collect();
        let changes = self.changes.lock().clone();
        for (number, change) in changes.iter().enumerate() {
            let shown = change.parts.iter().filter(|(name, _)| names.contains(name)).count();
            let is_required = change.removal.is_none()
                && earlier.get(number).is_some_and(|earlier| earlier.outcome == Outcome::Committed);
            let is_correct = match shown {
                0 => !is_required,
                _ => shown == change.parts.len() && change.outcome != Outcome::Aborted,
            };
            ensure(is_correct, || format!("the catalog shows {names:?} after {change:?}"))?;
            for (name, kind) in change.parts.iter().take(shown) {
                let query = format!("BEGIN ISOLATION LEVEL REPEATABLE READ; {}", kind.violations());
                let violations = cx.client.number(&query).await?;
                cx.client.query("COMMIT").await?;
                let may_be_dropped = self.changes.lock()[number].removal.is_some();
                ensure(violations == 0 || may_be_dropped, || format!("{violations} rows violate {kind:?} {name}"))?;
            }
        }
        Ok(())
    }
}

/// Sets NOT NULL, and checks the rows before anybody can drop it again.
async fn toggle_not_null(cx: &mut Context) -> Verdict {
    cx.client.query("SET atoll.online_ddl_threshold = 0; SET lock_timeout = '4s'").await?;
    cx.client.query(&format!("ALTER TABLE {ROWS} ALTER w DROP NOT NULL")).await.map_err(excuse)?;
    cx.client.query(&format!("UPDATE {ROWS} SET w = id WHERE w IS NULL")).await?;
    cx.client.query(&format!("BEGIN; ALTER TABLE {ROWS} ALTER w SET NOT NULL")).await.map_err(excuse)?;
    let nulls = cx.client.number(&format!("SELECT count(*) - count(nullif(w, -1)) FROM {ROWS}")).await?;
    ensure(nulls == 0, || format!("{nulls} rows violate NOT NULL"))?;
    let end = one_of(&mut cx.rng, &["COMMIT", "ROLLBACK"]);
    cx.client.query(end).await.map_err(excuse)?;
    Ok(())
}

/// Changes a row. Some changes violate a constraint, or one that is being prepared.
async fn write(cx: &mut Context) -> Verdict {
    let id = cx.rng.between(0, MAX_KEY);
    let other = cx.rng.between(0, MAX_KEY);
    let statement = match cx.rng.below(12) {
        0 => format!("UPDATE {ROWS} SET u = {other} WHERE id = {id}"),
        1 => format!("UPDATE {ROWS} SET v = -1 WHERE id = {id}"),
        2 => format!("UPDATE {ROWS} SET w = NULL WHERE id = {id}"),
        3 | 4 => format!("DELETE FROM {ROWS} WHERE id = {id}"),
        5..9 => format!("INSERT INTO {ROWS} VALUES ({id}, {id}, {other}, 0) ON CONFLICT (id) DO NOTHING"),
        _ => format!("UPDATE {ROWS} SET u = id, v = {other}, w = 0 WHERE id = {id}"),
    };
    match cx.client.query(&statement).await {
        Err(error) if is_violation(&error) => probes::rare("workload schema changes: a constraint rejects a row"),
        result => drop(result?),
    }
    Ok(())
}

fn is_violation(error: &Error) -> bool {
    error.sqlstate().starts_with("23")
}

/// A concurrent row can violate a new constraint, and a table with a stale replica cannot be altered.
fn excuse(error: Error) -> Failure {
    if is_violation(&error) || error.kind() == ErrorKind::NotInPrerequisiteState {
        Failure::Pending(error.to_string())
    } else {
        error.into()
    }
}
