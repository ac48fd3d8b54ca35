//! Changes all children of a foreign key in each transaction, through cascades, upserts and deferred checks. With
//! lowered thresholds, such a transaction spills, is logged in parts, and is built before its commit.
//!
//! The writers take turns through the row of `cascades_head`, which lists them. Invariant under test: in every
//! snapshot, each child exists, and has been changed once by each listed writer.

use atoll_macros::dyn_async;
use atoll_model::probes;
use atoll_sim::Rng;

use super::application::{Application, Transaction, has_sqlstate, index_at, text_at};
use crate::cluster::simulation::search::draw::{one_of, scaled_between, subset};
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Shape, SharedTable, Verdict, Workload};

const PARENTS: usize = 3;

// In these statements, `:rows` is the number of children, `:pad` their padding, and `:writers` the number of writers.
const ADD_PARENTS: &str = "INSERT INTO cascades_parents VALUES (0), (1), (2)";
const ADD_CHILDREN: &str =
    "INSERT INTO cascades_children SELECT id, id % 3, id, :writers, :pad FROM generate_series(1, :rows) id";
const UPDATE: &str = "UPDATE cascades_children SET changes = changes + 1, code = -code";
const UPSERT: &str = "INSERT INTO cascades_children AS own SELECT * FROM cascades_children \
                      ON CONFLICT (id) DO UPDATE SET changes = own.changes + 1";

/// Sequences of statements that change each child once.
const FORMS: [&[&str]; 6] = [
    &[UPDATE],
    &[UPSERT],
    &["DELETE FROM cascades_parents", ADD_CHILDREN, ADD_PARENTS],
    &["UPDATE cascades_parents SET id = id + 10", UPDATE, "UPDATE cascades_parents SET id = id - 10"],
    &[UPDATE, "SAVEPOINT a", "DELETE FROM cascades_parents", ADD_CHILDREN, "ROLLBACK TO a"],
    &[
        "UPDATE cascades_children SET id = id + 100, changes = changes + 1",
        "UPDATE cascades_children SET id = id - 100",
    ],
];

/// Statements after which the parent of every third child is missing.
const ORPHANS: [&str; 3] =
    ["DELETE FROM cascades_parents", ADD_CHILDREN, "INSERT INTO cascades_parents VALUES (0), (1)"];

const SUMMARY: &str = "SELECT (SELECT writers FROM cascades_head), changes, count(*) FROM cascades_children \
                       WHERE abs(code) = id AND parent = id % 3 AND parent IN (SELECT id FROM cascades_parents) \
                       GROUP BY changes";

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(Cascades {
        application: Application::draw("cascades", rng),
        placements: [(); 3].map(|()| Placement::draw(shape, rng)),
        forms: subset(rng, &FORMS),
        children: scaled_between(rng, 2 * PARENTS as u64, 48) as usize,
        padding: scaled_between(rng, 1, 1500),
        code_constraint: one_of(rng, &["", "UNIQUE"]),
        has_index: rng.chance(500),
    }))
}

struct Cascades {
    /// A transaction is described by whether it is a writer.
    application: Application<bool>,
    placements: [Placement; 3],
    forms: Vec<&'static [&'static str]>,
    children: usize,
    padding: u64,
    code_constraint: &'static str,
    /// True if an index finds the children of a row.
    has_index: bool,
}

#[dyn_async]
impl Workload for Cascades {
    fn clients(&self) -> usize {
        2
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![SharedTable { name: "cascades_children".into(), key: "id", indexable: vec!["parent", "changes"] }]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let [head, parents, children] = self.placements.each_ref().map(|placement| placement.clause("id"));
        let reference = "REFERENCES cascades_parents ON DELETE CASCADE ON UPDATE CASCADE DEFERRABLE INITIALLY DEFERRED";
        let columns = format!("parent int {reference}, code int {}, changes int, pad text", self.code_constraint);
        let mut statements = vec![
            format!("CREATE TABLE cascades_head (id int PRIMARY KEY, writers text) {head}"),
            format!("CREATE TABLE cascades_parents (id int PRIMARY KEY) {parents}"),
            format!("CREATE TABLE cascades_children (id int PRIMARY KEY, {columns}) {children}"),
        ];
        statements.extend(self.has_index.then(|| "CREATE INDEX ON cascades_children (parent)".to_owned()));
        let rows = ["INSERT INTO cascades_head VALUES (0, '')", ADD_PARENTS, ADD_CHILDREN];
        statements.extend(rows.map(|statement| self.expand(statement, 0)));
        self.application.set_up(cx, &statements).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        match cx.rng.below(10) {
            0..5 => self.write(cx).await,
            5 => self.write_orphans(cx).await,
            _ => self.check(cx).await,
        }
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        self.check(cx).await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, false).await?;
        self.audit(&mut txn).await?;
        txn.end().await
    }
}

impl Cascades {
    fn expand(&self, statement: &str, writers: usize) -> String {
        statement
            .replace(":rows", &self.children.to_string())
            .replace(":pad", &format!("repeat('x', {})", self.padding))
            .replace(":writers", &writers.to_string())
    }

    /// Begins a block, waits for its turn, and runs some statements.
    async fn run(&self, txn: &mut Transaction<'_, bool>, statements: &[&str]) -> Verdict {
        txn.begin().await?;
        let enter = format!("UPDATE cascades_head SET writers = writers || ' {}' RETURNING writers", txn.id);
        let reply = txn.query(&enter).await?;
        txn.ensure(reply.rows.len() == 1, || "the head does not exist once".into())?;
        let writers = text_at(&reply.rows[0], 0).split_whitespace().count();
        for statement in statements {
            txn.query(&self.expand(statement, writers)).await?;
        }
        Ok(())
    }

    async fn write(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, true).await?;
        let form = one_of(txn.rng(), &self.forms);
        self.run(&mut txn, form).await?;
        if txn.rng().chance(300) {
            self.audit(&mut txn).await?;
        }
        probes::rare("workload cascades: changes all rows");
        txn.end().await
    }

    async fn write_orphans(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, false).await?;
        self.run(&mut txn, &ORPHANS).await?;
        let result = txn.command("SET CONSTRAINTS ALL IMMEDIATE").await;
        if !has_sqlstate(&result, "23503") {
            result?;
            txn.ensure(false, || "the deferred checks have missed orphans".into())?;
        }
        txn.roll_back().await
    }

    async fn audit(&self, txn: &mut Transaction<'_, bool>) -> Verdict {
        let reply = txn.query(SUMMARY).await?;
        txn.ensure(reply.rows.len() == 1, || "a transaction has changed only some children".into())?;
        let row = &reply.rows[0];
        let writers = txn.observe_writers(text_at(row, 0), |is_writer| *is_writer)?;
        txn.ensure(index_at(row, 1) == writers.len(), || "the children disagree with the head".into())?;
        txn.ensure(index_at(row, 2) == self.children, || format!("expected {} intact children", self.children))
    }
}
