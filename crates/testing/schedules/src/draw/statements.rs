//! Draws the statements that read and change rows.
//!
//! Invariant: in PostgreSQL, the result of a statement does not depend on its plan or on the order of the rows.
//!
//! - `LIMIT` has a total order, and a locking subquery is read to its end.
//! - A change takes values from a joined row only if at most one row can match.
//! - Keys are only set to constants. Any duplicate that arises during an update thus remains at its end.
//! - A subquery can become a semi-join only if it compares the key. A semi-join rechecks a changed row only against its
//!   earlier match, whereas `IS TRUE` makes PostgreSQL run the subquery again.

use super::choice::Choose as _;
use super::features::{Feature, RECHECK_THEMES};
use super::schema::{LAST_ID, draw_values};
use crate::schedule::columns::{Column, HOT, fill};
use crate::schedule::schema::{Row, Schema, TableId};
use crate::schedule::statement::{
    Assignment, Change, Condition, Ddl, Input, Insert, JOIN_ALIASES, Join, Lock, Merge, Nesting, NewRows, OnConflict,
    Select, Statement, Targets, Wait,
};
use atoll_e2e::rng::Rng;

const STRENGTHS: [&str; 5] = ["UPDATE", "UPDATE", "NO KEY UPDATE", "SHARE", "KEY SHARE"];
const ORDERS: [&str; 4] = ["t.id", "t.id DESC", "t.v", "t.v DESC"];

/// Join conditions that at most one row of `@` satisfies.
const UNIQUE_MATCHES: [&str; 5] = ["@.id = t.id", "@.id = t.p", "@.id = t.v", "@.id = t.id AND @.v <= t.v", "@.id = 1"];
/// Join conditions that several rows can satisfy. A changed row must then be rechecked with each of them.
const OTHER_MATCHES: [&str; 6] =
    ["@.p = t.id", "@.v = t.v", "@.v <= t.v", "@.v <> t.v", "@.id >= t.id", "@.id <> t.id"];

/// Conditions in which `@` stands for a table, and `#` for a condition on its row `x`.
const SUBQUERIES: [&str; 7] = [
    "t.id IN (SELECT x.p FROM @ x WHERE #)",
    "(t.v IN (SELECT x.v FROM @ x WHERE #)) IS TRUE",
    "t.v NOT IN (SELECT x.v FROM @ x WHERE #)",
    "EXISTS (SELECT FROM @ x WHERE x.id = t.p AND #) IS TRUE",
    "NOT EXISTS (SELECT FROM @ x WHERE x.p = t.id AND #)",
    "t.v >= (SELECT min(x.v) FROM @ x WHERE #)",
    "t.v <= (SELECT count(*) FROM @ x WHERE x.v = t.v AND #)",
];

const ALTERATIONS: [&str; 13] = [
    "ADD COLUMN extra int DEFAULT 7",
    "ADD COLUMN extra int GENERATED ALWAYS AS (v + 1) STORED",
    "DROP COLUMN g",
    "ALTER COLUMN v SET NOT NULL",
    "ALTER COLUMN p SET DEFAULT 1",
    "ALTER COLUMN u TYPE bigint",
    "ALTER COLUMN u TYPE int USING u + 1",
    "ALTER COLUMN v TYPE int USING (v + 1) % 5",
    "ALTER COLUMN id TYPE int USING id + 1",
    "ALTER COLUMN g SET EXPRESSION AS (v + id)",
    "ADD UNIQUE (id, p)",
    "ADD CHECK (v < 4)",
    "ADD CHECK (v <> 2) NOT VALID",
];

const TABLE_LOCK_MODES: [&str; 4] = ["ROW EXCLUSIVE", "SHARE", "EXCLUSIVE", "ACCESS EXCLUSIVE"];

/// Draws the statements of one schedule. Most of them concern one row, so that they conflict, and one column, so that
/// a change matters to the statement that has waited for it.
pub struct Statements<'a> {
    pub rng: &'a mut Rng,
    schema: &'a Schema,
    features: &'a [Feature],
    theme: &'a [Feature],
    hot_table: TableId,
    hot_id: i64,
    hot_column: &'static Column,
}

impl<'a> Statements<'a> {
    pub fn new(schema: &'a Schema, features: &'a [Feature], theme: &'a [Feature], rng: &'a mut Rng) -> Self {
        let hot_table = TableId(rng.below(schema.tables.len()));
        let hot_id = rng.between(1, 2);
        // The conditions of joins and subqueries read only that column.
        let has_other_inputs = theme.contains(&Feature::Joins) || theme.contains(&Feature::Subqueries);
        let hot_column =
            if rng.chance(if has_other_inputs { 80 } else { 35 }) { &HOT } else { rng.choose(&schema.columns) };
        Statements { rng, schema, features, theme, hot_table, hot_id, hot_column }
    }

    /// Returns true with a probability of `percent` if the schedule has the feature, and with twice that if the
    /// feature belongs to its theme.
    pub fn uses(&mut self, feature: Feature, percent: usize) -> bool {
        let percent = if self.theme.contains(&feature) { 2 * percent } else { percent };
        self.features.contains(&feature) && self.rng.chance(percent)
    }

    /// Draws any statement.
    pub fn any(&mut self) -> Statement {
        if self.uses(Feature::Ddl, 20) {
            self.ddl()
        } else if self.uses(Feature::RowLocks, 35) {
            Statement::Select(self.locking_query())
        } else if self.rng.chance(15) {
            Statement::Select(self.plain_query())
        } else {
            self.write()
        }
    }

    /// Draws a statement that changes rows.
    pub fn write(&mut self) -> Statement {
        if self.uses(Feature::Merges, 30) {
            Statement::Merge(self.merge())
        } else if self.uses(Feature::Upserts, 35) {
            Statement::Insert(self.upsert())
        } else if self.uses(Feature::Inserts, 30) {
            Statement::Insert(self.insert())
        } else {
            Statement::Change(self.change())
        }
    }

    /// Draws an update, and a statement that is likely to wait for it and then to recheck a row. The features of the
    /// schedule do not apply to them.
    pub fn recheck(&mut self) -> (Statement, Statement) {
        let theme = self.rng.choose(RECHECK_THEMES);
        let mut statements = Statements::new(self.schema, theme, theme, self.rng);
        let update = statements.plain_update();
        if theme.contains(&Feature::RowLocks) {
            (update, Statement::Select(statements.locking_query()))
        } else {
            (update, statements.write())
        }
    }

    /// Draws an update that seldom fails or misses its rows, so that other statements wait and then recheck them.
    pub fn plain_update(&mut self) -> Statement {
        let filter = if self.rng.chance(60) { vec![Condition::Key(self.hot_id)] } else { Vec::new() };
        let column = self.hot_column;
        let value = self.expression("t", column, column.changes);
        Statement::Change(Change {
            table: self.hot_table,
            assignments: vec![Assignment { column: column.name, value, reads: None }],
            targets: Targets::Matching(None, filter),
            returns_rows: false,
            nesting: Nesting::TopLevel,
        })
    }

    fn table(&mut self) -> TableId {
        if self.rng.chance(85) { self.hot_table } else { self.any_table() }
    }

    fn any_table(&mut self) -> TableId {
        TableId(self.rng.below(self.schema.tables.len()))
    }

    fn id(&mut self) -> i64 {
        if self.rng.chance(75) { self.hot_id } else { self.rng.between(1, LAST_ID + 1) }
    }

    /// Returns a key that no row has at first, or sometimes the key of a row.
    fn new_id(&mut self) -> i64 {
        if self.rng.chance(65) { LAST_ID + self.rng.choose(&[1, 1, 2]) } else { self.id() }
    }

    fn column(&mut self) -> &'static Column {
        if self.rng.chance(80) { self.hot_column } else { self.rng.choose(&self.schema.columns) }
    }

    /// Fills in one of a column's templates.
    fn expression(&mut self, alias: &str, column: &Column, templates: &[&str]) -> String {
        let template = self.rng.choose(templates);
        let value = self.rng.choose(column.values);
        fill(template, &format!("{alias}.{}", column.name), value)
    }

    fn condition_on(&mut self, alias: &str) -> String {
        let column = self.column();
        self.expression(alias, column, column.conditions)
    }

    fn filter(&mut self) -> Vec<Condition> {
        let mut filter = Vec::new();
        match self.rng.below(10) {
            0..4 => filter.push(Condition::Key(self.id())),
            4 => filter.push(Condition::Values(format!("t.id IN ({}, {})", self.id(), self.rng.between(1, LAST_ID)))),
            5 => filter.push(Condition::Values(format!("t.{} = {}", self.rng.pick(&["u", "p"]), self.id()))),
            _ => {}
        }
        if self.rng.chance(if filter.is_empty() { 65 } else { 30 }) {
            filter.push(Condition::Values(self.condition_on("t")));
        }
        if self.uses(Feature::Subqueries, 40) {
            let table = self.any_table();
            let condition = if self.rng.chance(50) { self.condition_on("x") } else { "true".to_owned() };
            let template = self.rng.choose(&SUBQUERIES);
            filter.push(Condition::Subquery(table, fill(template, &table.to_string(), &condition)));
        }
        filter
    }

    fn input(&mut self) -> Input {
        if self.uses(Feature::With, 40) {
            return Input::With(self.rng.choose(&["", "MATERIALIZED "]));
        }
        match self.rng.below(10) {
            0 | 1 => Input::Subquery(self.condition_on("x")),
            2 => Input::Grouped,
            3 => self.constant_input(),
            _ => Input::Table,
        }
    }

    fn constant_input(&mut self) -> Input {
        let mut ids = vec![self.id()];
        ids.extend(Some(self.new_id()).filter(|id| !ids.contains(id) && self.rng.chance(50)));
        Input::Values(ids.into_iter().map(|id| (id, self.rng.between(0, 3))).collect())
    }

    fn join(&mut self, alias: &'static str, matches_one_row: bool) -> Join {
        let conditions: &[&str] = if matches_one_row { &UNIQUE_MATCHES } else { &OTHER_MATCHES };
        let condition = self.rng.choose(conditions);
        let on = fill(condition, alias, "");
        Join { alias, table: self.any_table(), form: self.input(), is_outer: false, on, matches_one_row }
    }

    fn query_of(&mut self, table: TableId, output: &str) -> Select {
        let order = self.rng.chance(50).then(|| self.rng.choose(&ORDERS));
        let limit = (order.is_some() && self.rng.chance(40)).then(|| self.rng.between(1, 2));
        let filter = self.filter();
        let output = output.to_owned();
        Select { table, output, joins: Vec::new(), filter, order, limit, lock: None, nesting: Nesting::TopLevel }
    }

    fn query_with_joins(&mut self) -> Select {
        let table = self.table();
        let output = self.rng.choose(&["t.*", "t.*", "t.id, t.v", "t.id"]);
        let mut select = self.query_of(table, output);
        for (alias, percent) in JOIN_ALIASES.into_iter().zip([60, 15]) {
            if !self.uses(Feature::Joins, percent) {
                break;
            }
            let matches_one_row = self.rng.chance(40);
            let mut join = self.join(alias, matches_one_row);
            join.is_outer = self.uses(Feature::OuterJoins, 35);
            if self.uses(Feature::Subqueries, 15) {
                join.form = Input::Lateral;
            }
            if self.rng.chance(25) {
                select.filter.push(Condition::Values(self.expression(alias, &HOT, HOT.conditions)));
            }
            select.joins.push(join);
        }
        select.nesting = self.nesting();
        select
    }

    fn nesting(&mut self) -> Nesting {
        if self.uses(Feature::With, 30) {
            self.rng.choose(&[Nesting::With, Nesting::Logged])
        } else {
            Nesting::TopLevel
        }
    }

    /// Draws a query without a locking clause.
    pub fn plain_query(&mut self) -> Select {
        if self.rng.chance(65) {
            return self.query_with_joins();
        }
        let table = self.table();
        let column = self.column();
        let output = format!("count(*), {}", self.expression("t", column, column.aggregates));
        Select { order: None, limit: None, ..self.query_of(table, &output) }
    }

    fn locking_query(&mut self) -> Select {
        Select { lock: Some(self.lock()), ..self.query_with_joins() }
    }

    fn lock(&mut self) -> Lock {
        let waits = !self.uses(Feature::LocksWithoutWaiting, 40);
        let wait =
            if waits { Wait::Block } else { self.rng.choose(&[Wait::Nowait, Wait::SkipLocked, Wait::SkipLocked]) };
        Lock { strength: self.rng.choose(&STRENGTHS), covers_joins: self.rng.chance(60), wait }
    }

    /// Draws the assignments of an update. `source` is the alias of a row from which it may take values.
    fn assignments(&mut self, source: Option<&str>) -> Vec<Assignment> {
        let mut assignments = Vec::new();
        if self.uses(Feature::KeyChanges, 35) {
            let column = self.rng.choose(&["id", "u", "p"]);
            let value = match column {
                "u" | "p" if self.rng.chance(15) => "NULL".to_owned(),
                "p" => self.id().to_string(),
                _ => self.new_id().to_string(),
            };
            assignments.push(Assignment { column, value, reads: None });
        }
        while assignments.is_empty() || self.rng.chance(25) {
            let column = self.column();
            let assignment = self.assignment(column, source);
            assignments.retain(|earlier| earlier.column != column.name);
            assignments.push(assignment);
        }
        assignments
    }

    fn assignment(&mut self, column: &'static Column, source: Option<&str>) -> Assignment {
        let mut reads = None;
        let value = match source {
            Some(source) if column == &HOT && self.rng.chance(60) => format!("t.v + {source}.v"),
            None if column == &HOT && self.uses(Feature::Subqueries, 20) => {
                let table = *reads.insert(self.any_table());
                format!("(SELECT max(x.v) FROM {table} x WHERE x.id <> t.id)")
            }
            _ if self.rng.chance(5) => "NULL".to_owned(),
            _ => self.expression("t", column, column.changes),
        };
        Assignment { column: column.name, value, reads }
    }

    fn change(&mut self) -> Change {
        let table = self.table();
        let mut source_alias = None;
        let targets = if self.uses(Feature::RowLocks, 15) {
            let select = Select { lock: Some(self.lock()), ..self.query_of(table, "t.id") };
            if self.uses(Feature::With, 70) { Targets::LockedByWith(select) } else { Targets::LockedBySubquery(select) }
        } else {
            let matches_one_row = self.rng.chance(50);
            let source = self.uses(Feature::Joins, 35).then(|| self.join("s", matches_one_row));
            source_alias = source.as_ref().filter(|_| matches_one_row).map(|source| source.alias);
            Targets::Matching(source, self.filter())
        };
        let assignments = if self.uses(Feature::Deletes, 35) { Vec::new() } else { self.assignments(source_alias) };
        Change { table, assignments, targets, returns_rows: self.rng.chance(50), nesting: self.nesting() }
    }

    fn insert(&mut self) -> Insert {
        let table = self.table();
        let rows = if self.uses(Feature::Subqueries, 30) {
            let source = self.any_table();
            let output = format!("t.id + {0}, t.id + {0}, t.v", self.rng.pick(&[0, LAST_ID]));
            let lock = self.uses(Feature::RowLocks, 30).then(|| self.lock());
            NewRows::Query(Select { order: Some("t.id"), lock, ..self.query_of(source, &output) })
        } else {
            NewRows::Values((0..self.rng.choose(&[1, 1, 1, 2])).map(|_| self.new_row(table)).collect())
        };
        Insert { table, rows, on_conflict: None, returns_rows: self.rng.chance(50) }
    }

    fn new_row(&mut self, table: TableId) -> Row {
        let id = self.new_id();
        let unique_value = self.rng.chance(90).then(|| if self.rng.chance(60) { id } else { self.new_id() });
        let parent = self.rng.chance(85).then(|| self.id());
        Row { table, id, unique_value, parent, values: draw_values(self.schema, self.rng) }
    }

    fn upsert(&mut self) -> Insert {
        let mut insert = self.insert();
        if let NewRows::Values(rows) = &mut insert.rows
            && self.rng.chance(50)
        {
            rows[0].id = self.id();
        }
        let unique = self.schema.table(insert.table).unique;
        let unique_target = unique.and_then(|key| key.conflict_target);
        let mut target = unique_target.filter(|_| self.rng.chance(50)).unwrap_or("(id)");
        let mut assignments = Vec::new();
        let mut filter = Vec::new();
        if self.rng.chance(80) {
            assignments = self.assignments(Some("excluded"));
            filter.extend(self.rng.chance(30).then(|| Condition::Values(self.condition_on("t"))));
        } else if self.rng.chance(50) && !unique.is_some_and(|key| key.is_deferred) {
            // With a deferred key, this fails only if PostgreSQL has found no conflict in an earlier index.
            target = "";
        }
        Insert { on_conflict: Some(OnConflict { target, assignments, filter }), ..insert }
    }

    fn merge(&mut self) -> Merge {
        let form = if self.rng.chance(50) { self.constant_input() } else { self.input() };
        let on = self.rng.pick(&["t.id = s.id", "t.id = s.id", "t.id = s.id AND t.v <= s.v"]).to_string();
        let source = Join { alias: "s", table: self.any_table(), form, is_outer: false, on, matches_one_row: true };
        let mut clauses = Vec::new();
        if self.rng.chance(50) {
            clauses.push(format!("MATCHED AND {} THEN {}", self.condition_on("t"), self.merge_action()));
        }
        if clauses.is_empty() || self.rng.chance(70) {
            clauses.push(format!("MATCHED THEN {}", self.merge_action()));
        }
        if self.rng.chance(60) {
            clauses.push("NOT MATCHED THEN INSERT (id, u, v) VALUES (s.id, s.id + 10, s.v)".to_owned());
        }
        Merge { table: self.table(), source, clauses }
    }

    fn merge_action(&mut self) -> String {
        let column = self.column();
        match self.rng.below(10) {
            0 | 1 => "DELETE".to_owned(),
            2 => "DO NOTHING".to_owned(),
            _ => format!("UPDATE SET {}", self.assignment(column, Some("s"))),
        }
    }

    fn ddl(&mut self) -> Statement {
        let column = self.column();
        let ddl = match self.rng.below(10) {
            0..4 => Ddl::CreateIndex(column, self.rng.pick(column.indexes)),
            4 => Ddl::DropIndex,
            5 => Ddl::Truncate,
            6 => Ddl::Lock(self.rng.choose(&TABLE_LOCK_MODES)),
            _ => Ddl::Alter(self.rng.choose(&ALTERATIONS)),
        };
        Statement::Ddl(self.table(), ddl)
    }
}
