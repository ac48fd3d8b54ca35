//! Builds, rebuilds and drops indexes of every kind, while writers change the indexed columns and the keys. Some of the
//! indexes are on the tables of other workloads.
//!
//! Invariants under test:
//! - In one snapshot, a read through an index returns the same rows as a scan.
//! - A valid unique index admits no duplicate.
//! - A lookup of a unique value finds the row that has it, even while that row moves between keys and fragments.

mod definitions;
mod races;
mod reads;
mod rows;

use std::sync::atomic::{AtomicBool, Ordering};

use atoll_macros::dyn_async;
use atoll_model::{ErrorKind, probes};
use atoll_sim::Rng;
use parking_lot::Mutex;

use crate::cluster::simulation::search::draw::{one_of, subset};
use crate::cluster::simulation::search::placement::{self, Placement};
use crate::cluster::simulation::search::workload::{Context, Failure, Shape, SharedTable, Verdict, Workload, ensure};
use crate::cluster::simulation::search::workloads::application::text_at;
use definitions::{Index, Kind};
use reads::View;
use rows::{TABLE, Write};

/// The number of indexes from which a new one replaces another, apart from the permanent one.
const MAX_INDEXES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The index is being built, or its build has failed. It may be missing, invalid or valid.
    Building,
    Valid,
    /// A client has tried to drop it.
    Dropping,
    Dropped,
}

struct Indexes {
    placement: Placement,
    kinds: Vec<Kind>,
    writes: Vec<Write>,
    /// The share of the new indexes that go to any shared table, in thousandths.
    shared_share: usize,
    /// All indexes so far, starting with the permanent one. Names are not reused, so a late statement harms no other.
    indexes: Mutex<Vec<(Index, State)>>,
    is_checked: AtomicBool,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(Indexes {
        placement: if rng.chance(400) { Placement::draw_sharded(shape, rng) } else { Placement::draw(shape, rng) },
        kinds: subset(rng, &Kind::ALL),
        writes: subset(rng, &Write::ALL),
        shared_share: one_of(rng, &[0, 200, 500]),
        indexes: Mutex::new(vec![(Index::permanent(), State::Valid)]),
        is_checked: AtomicBool::new(false),
    }))
}

#[dyn_async]
impl Workload for Indexes {
    fn clients(&self) -> usize {
        6
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![SharedTable { name: TABLE.to_owned(), key: "id", indexable: vec!["a"] }]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        rows::create_table(cx, &self.placement).await?;
        // No build of the setup may fail.
        rows::remove_duplicates(cx).await?;
        for _ in 0..cx.rng.below(3) {
            let index = Index::draw(self.indexes.lock().len(), one_of(&mut cx.rng, &self.kinds), &mut cx.rng);
            self.build(cx, index, &[]).await?;
        }
        Ok(())
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        match cx.rng.below(20) {
            0..9 => rows::write(cx, &self.writes).await,
            9 | 10 => races::move_during_lookups(cx).await,
            11 => {
                let number = one_of(&mut cx.rng, &self.numbers(|state| state == State::Valid));
                verify_entries(cx, &self.get(number).0).await
            }
            12..15 => {
                let number = one_of(&mut cx.rng, &self.numbers(|state| state != State::Dropped));
                let write = one_of(&mut cx.rng, &self.writes);
                let view = one_of(&mut cx.rng, &[View::Present, View::Aged, View::Past, View::Changed(write)]);
                self.compare(cx, number, view).await
            }
            15..17 => self.rebuild(cx).await,
            _ => self.add_index(cx).await,
        }
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        rows::look_up_permanent_value(&mut cx.client, &mut cx.rng).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        // A build or a drop whose client has failed may have left a valid index too.
        if !self.is_checked.load(Ordering::Relaxed) {
            for number in self.numbers(|state| state != State::Dropped) {
                self.compare(cx, number, View::Present).await?;
            }
            self.is_checked.store(true, Ordering::Relaxed);
        }
        rows::look_up_permanent_value(&mut cx.client, &mut cx.rng).await
    }
}

impl Indexes {
    fn numbers(&self, accepts: impl Fn(State) -> bool) -> Vec<usize> {
        let indexes = self.indexes.lock();
        indexes.iter().filter(|(_, state)| accepts(*state)).map(|(index, _)| index.number).collect()
    }

    fn get(&self, number: usize) -> (Index, State) {
        self.indexes.lock()[number].clone()
    }

    /// Builds an index, after dropping one if there are enough.
    async fn add_index(&self, cx: &mut Context) -> Verdict {
        let existing = self.numbers(|state| state != State::Dropped);
        let droppable = &existing[1..];
        if droppable.len() >= MAX_INDEXES {
            let number = one_of(&mut cx.rng, droppable);
            self.drop_index(cx, number).await?;
        }
        let number = self.indexes.lock().len();
        let shared = cx.rng.pick(&cx.tables).filter(|_| cx.rng.chance(self.shared_share));
        let index = match shared {
            Some(table) => Index::draw_harmless(number, table, &mut cx.rng),
            None => Index::draw(number, one_of(&mut cx.rng, &self.kinds), &mut cx.rng),
        };
        let writes = self.draw_racing_writes(&index, &mut cx.rng);
        self.build(cx, index, &writes).await
    }

    /// Returns the writes that accompany a build. Those that only change keys leave the index's values to the build.
    fn draw_racing_writes(&self, index: &Index, rng: &mut Rng) -> Vec<Write> {
        match rng.below(6) {
            0 | 1 if index.table == TABLE => vec![Write::ShiftKeys, Write::ShiftKeys, Write::UpdateKey],
            2 if index.table == TABLE => self.writes.clone(),
            // These remove the entries that a build has sorted, and add them again.
            3 | 4 if index.table == TABLE => vec![Write::UpdateRow, Write::UpdateRange, Write::Upsert, Write::Delete],
            _ => vec![],
        }
    }

    async fn build(&self, cx: &mut Context, index: Index, writes: &[Write]) -> Verdict {
        self.indexes.lock().push((index.clone(), State::Building));
        if index.is_unique && cx.rng.chance(800) {
            rows::remove_duplicates(cx).await?;
        }
        let is_concurrent = cx.rng.chance(750);
        let built = self.alter(cx, &index, &index.create_statement(is_concurrent), writes).await;
        if is_concurrent && index.is_unique && matches!(built, Err(Failure::Pending(_))) {
            self.resume(cx, &index, writes).await?;
        } else {
            built?;
        }
        if let (_, state @ State::Building) = &mut self.indexes.lock()[index.number] {
            *state = State::Valid;
        }
        if is_concurrent {
            probes::rare("workload indexes: a concurrent build");
        }
        // The next write of a row would repair what the build has missed.
        self.compare(cx, index.number, View::Present).await
    }

    /// Completes a unique index whose build has failed. It keeps the entries that it has, also those of duplicates.
    async fn resume(&self, cx: &mut Context, index: &Index, writes: &[Write]) -> Verdict {
        let name = index.name();
        let invalid = format!("SELECT FROM pg_index WHERE indexrelid = to_regclass('{name}') AND NOT indisvalid");
        if cx.client.query(&invalid).await?.is_empty() {
            return Err(Failure::Pending(format!("the build of {name} has left no invalid index")));
        }
        rows::remove_duplicates(cx).await?;
        self.alter(cx, index, &format!("REINDEX INDEX CONCURRENTLY {name}"), writes).await?;
        probes::rare("workload indexes: a failed build is completed");
        Ok(())
    }

    /// Rebuilds an index, or makes it global or local.
    async fn rebuild(&self, cx: &mut Context) -> Verdict {
        let number = one_of(&mut cx.rng, &self.numbers(|state| state == State::Valid));
        let (index, _) = self.get(number);
        verify_entries(cx, &index).await?;
        let name = index.name();
        let statement = match cx.rng.below(4) {
            0 | 1 if index.can_be_global => format!("ALTER INDEX {name} SET (global = {})", cx.rng.chance(700)),
            0 | 2 => format!("REINDEX INDEX CONCURRENTLY {name}"),
            _ => format!("REINDEX INDEX {name}"),
        };
        let writes = self.draw_racing_writes(&index, &mut cx.rng);
        self.alter(cx, &index, &statement, &writes).await?;
        self.compare(cx, number, View::Present).await
    }

    async fn drop_index(&self, cx: &mut Context, number: usize) -> Verdict {
        let (index, state) = self.get(number);
        if state == State::Valid {
            verify_entries(cx, &index).await?;
        }
        self.indexes.lock()[number].1 = State::Dropping;
        let manner = one_of(&mut cx.rng, &["", "CONCURRENTLY"]);
        self.alter(cx, &index, &format!("DROP INDEX {manner} IF EXISTS {}", index.name()), &[]).await?;
        self.indexes.lock()[number].1 = State::Dropped;
        Ok(())
    }

    /// Runs DDL on an index during some `writes`, and tells its expected errors from the others.
    async fn alter(&self, cx: &mut Context, index: &Index, statement: &str, writes: &[Write]) -> Verdict {
        // With the short timeouts of most runs, few builds would get past the open transactions.
        cx.client.query("SET lock_timeout = '4s'").await?;
        let Err(error) = races::alter_during_writes(cx, statement, writes).await? else { return Ok(()) };
        let (_, state) = self.get(index.number);
        let is_excused = match error.kind() {
            // A table with a stale replica cannot be altered.
            ErrorKind::NotInPrerequisiteState => true,
            ErrorKind::UniqueViolation => index.is_unique && state != State::Valid,
            ErrorKind::UndefinedObject | ErrorKind::UndefinedTable => matches!(state, State::Dropping | State::Dropped),
            _ => false,
        };
        Err(if is_excused { Failure::Pending(format!("{statement}: {error}")) } else { error.into() })
    }

    async fn compare(&self, cx: &mut Context, number: usize, view: View) -> Verdict {
        let (index, state) = self.get(number);
        let observation = reads::compare(cx, &index, view).await?;
        if state != State::Valid || self.get(number).1 != State::Valid {
            return Ok(());
        }
        ensure(!index.is_unique || !observation.has_duplicates, || format!("{index:?} has admitted a duplicate"))?;
        let Some(plan) = observation.plan else { return Ok(()) };
        // The planner may prefer another index on the same column.
        if plan.contains(&index.name()) {
            probes::rare("workload indexes: a read through the index is compared");
        }
        ensure(plan.contains("Index") && !plan.contains("Seq Scan"), || format!("{index:?} is not used: {plan}"))
    }
}

/// Drops the invalid unique indexes, which keep the table's rows from moving. No step may be building one.
pub async fn drop_failed_unique_builds(cx: &mut Context) -> Verdict {
    let condition = format!("indrelid = to_regclass('{TABLE}') AND indisunique AND NOT indisvalid");
    let query = format!("SELECT indexrelid::regclass::text FROM pg_index WHERE {condition}");
    for row in cx.client.query(&query).await? {
        probes::rare("workload indexes: an operator drops a failed build");
        match cx.client.query(&format!("DROP INDEX IF EXISTS {}", text_at(&row, 0))).await {
            // A table with a stale replica cannot be altered.
            Err(error) if error.kind() == ErrorKind::NotInPrerequisiteState => {}
            result => drop(result?),
        }
    }
    Ok(())
}

/// Checks the entries of an index, because writes, a rebuild or a drop would hide wrong ones from the final checks.
async fn verify_entries(cx: &mut Context, index: &Index) -> Verdict {
    match placement::verify(cx, &format!("TABLE {}", index.table)).await {
        // DDL should also run while a replica is down.
        Err(Failure::Pending(_)) => Ok(()),
        verdict => verdict,
    }
}
