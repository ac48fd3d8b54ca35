//! Generates the queries of an application for a [`Schema`].
//!
//! Invariant: each query has one correct result, including the order of its rows.

use super::schema::{STATUSES, Schema};
use atoll_e2e::rng::Rng;

pub struct QueryGenerator<'a> {
    pub rng: Rng,
    pub schema: &'a Schema,
}

impl QueryGenerator<'_> {
    pub fn query(&mut self) -> String {
        let child = 1 + self.rng.below(self.schema.tables.len() - 1);
        match self.rng.below(10) {
            0..5 => self.single_table(child),
            5..8 => self.join(child),
            _ => self.subquery(child),
        }
    }

    fn single_table(&mut self, table: usize) -> String {
        let filter = self.filter("c", table);
        let from = format!("FROM t{table} c");
        let page = self.page("c");
        match self.rng.below(8) {
            0 => format!("SELECT count(*), sum(amount) {from} WHERE {filter}"),
            1 => format!("SELECT status, count(*) {from} WHERE {filter} GROUP BY 1 ORDER BY 1"),
            2 => format!("SELECT id, name {from} {page}"),
            3 => {
                let column = self.rng.pick(&["id", "created", "kind", "name"]);
                format!("SELECT min({column}), max({column}) {from}")
            }
            4 => {
                let after = self.time(table, 0);
                format!("SELECT id {from} WHERE (created, id) > ({after}, 0) ORDER BY created, id LIMIT 20")
            }
            5 => format!("SELECT max(created) {from} WHERE {filter}"),
            _ => format!("SELECT id, amount {from} WHERE {filter} {page}"),
        }
    }

    fn join(&mut self, child: usize) -> String {
        let parent = self.parent(child);
        let from = format!("FROM t{child} c JOIN t{parent} p ON p.id = c.parent");
        let on_child = self.filter("c", child);
        let on_parent = self.filter("p", parent);
        let page = self.page("c");
        match (self.rng.below(7), self.schema.tables[parent].parent) {
            (0, _) => format!("SELECT c.id, p.name {from} {page}"),
            (1, _) => format!("SELECT c.id, p.name {from} WHERE {on_parent} {page}"),
            (2, _) => format!("SELECT count(*), sum(p.amount) {from} WHERE {on_child}"),
            (3, _) => format!(
                "SELECT p.id, count(c.id) FROM t{parent} p LEFT JOIN t{child} c ON c.parent = p.id WHERE {on_parent}
                 GROUP BY 1 ORDER BY 1"
            ),
            (4 | 5, Some(grandparent)) => {
                let filter = self.filter("g", grandparent);
                format!("SELECT count(*), sum(c.amount) {from} JOIN t{grandparent} g ON g.id = p.parent WHERE {filter}")
            }
            _ => format!("SELECT count(*), sum(c.amount) {from} WHERE {on_parent} AND {on_child}"),
        }
    }

    fn subquery(&mut self, child: usize) -> String {
        let parent = self.parent(child);
        let children = format!("FROM t{child} c WHERE c.parent = p.id");
        let on_child = self.filter("c", child);
        let on_parent = self.filter("p", parent);
        let page = self.page("p");
        let from = format!("FROM t{parent} p");
        match self.rng.below(6) {
            0 => format!("SELECT id {from} WHERE EXISTS (SELECT {children} AND {on_child}) {page}"),
            1 => format!("SELECT id {from} WHERE {on_parent} AND NOT EXISTS (SELECT {children}) {page}"),
            2 => format!("SELECT count(amount) {from} WHERE id IN (SELECT parent FROM t{child} c WHERE {on_child})"),
            3 => format!("SELECT count(amount) FROM t{child} WHERE parent IN (SELECT id {from} WHERE {on_parent})"),
            4 => format!("SELECT id, (SELECT count(*) {children}) {from} WHERE {on_parent} {page}"),
            _ => format!(
                "SELECT p.id, latest.id {from}, LATERAL (SELECT id {children} ORDER BY created DESC LIMIT 1) latest
                 WHERE {on_parent} {page}"
            ),
        }
    }

    fn parent(&self, child: usize) -> usize {
        self.schema.tables[child].parent.expect("only the first table has no parent")
    }

    /// Returns ORDER BY with LIMIT. All of its columns are unique.
    fn page(&mut self, alias: &str) -> String {
        let column = self.rng.pick(&["id", "id", "created", "created", "name"]);
        let direction = self.rng.pick(&["", "DESC"]);
        let limit = self.rng.pick(&["1", "10", "25", "25 OFFSET 50"]);
        format!("ORDER BY {alias}.{column} {direction} LIMIT {limit}")
    }

    fn filter(&mut self, alias: &str, table: usize) -> String {
        let first = self.condition(alias, table);
        let second = self.condition(alias, table);
        match self.rng.below(8) {
            0..4 => first,
            4..7 => format!("{first} AND {second}"),
            _ => format!("({first} OR {second})"),
        }
    }

    fn condition(&mut self, alias: &str, number: usize) -> String {
        let table = &self.schema.tables[number];
        let parents = table.parent.map_or(1, |parent| self.schema.tables[parent].rows);
        let id = self.rng.between(1, table.rows);
        match self.rng.below(13) {
            0 => format!("{alias}.id = {id}"),
            1 => format!("{alias}.id BETWEEN {id} AND {}", id + self.rng.pick(&[5, 100])),
            2 => format!("{alias}.code = 'C{id}'"),
            3 => format!("lower({alias}.code) = 'c{id}'"),
            4 | 5 => format!("{alias}.status = '{}'", self.rng.pick(&STATUSES)),
            6 => format!("{alias}.kind = {}", self.value(table.kinds)),
            7 => format!("{alias}.kind IN ({}, {})", self.value(table.kinds), self.value(table.kinds)),
            8 | 9 => format!("{alias}.parent = {}", self.value(parents)),
            10 => {
                let start = 10 * id;
                let end = start + self.rng.pick(&[60, 1440]);
                format!("{alias}.created >= {} AND {alias}.created < {}", minute(start), minute(end))
            }
            11 => format!("{alias}.created > {}", self.time(number, table.rows * 9 / 10)),
            _ => format!("{alias}.amount < {}", self.rng.pick(&[3, 50, 900])),
        }
    }

    /// Returns a value of a skewed column. A quarter of the results are the most common value.
    fn value(&mut self, values: i64) -> i64 {
        if self.rng.chance(25) { 1 } else { self.rng.between(1, values) }
    }

    /// Returns the approximate creation time of a row with at least the given ID.
    fn time(&mut self, table: usize, first_id: i64) -> String {
        minute(10 * self.rng.between(first_id, self.schema.tables[table].rows))
    }
}

fn minute(minutes: i64) -> String {
    format!("timestamp '2025-01-01' + interval '{minutes} minutes'")
}
