//! Scans of the tables that no site stores: system tables, topics at a broker, and a statement's input.
//!
//! Invariant: for each set of columns that a statement reads, a system table is generated whole at most once. The
//! lookups by key before that cost about as much at most.

use crate::catalogs::{self, Scope, SystemRows, SystemTable};
use crate::row::bound::plan::RowPlan;
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::row_spool::RowSpool;
use crate::{broker, datums};
use atoll_macros::dyn_async;
use atoll_model::{Error, Result, SqlType, effort};
use atoll_sql::eval::{RowId, ScanRequest, StoredRow, TableRows};
use atoll_sql::functions::Environment;
use atoll_sql::types::Datum;
use futures::future::{BoxFuture, Shared};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The effort for each unit of a [lookup's cost](SystemTable::scope).
const STEPS_PER_ROW: u64 = 16;
/// The most rows of a transition table that a scan copies at a time.
const TRANSITION_BATCH_ROWS: usize = 1024;

type GeneratedRows = Shared<BoxFuture<'static, Result<Arc<SystemRows>>>>;

/// The scans of system tables in one statement, by object ID and columns.
#[derive(Default)]
pub(crate) struct SystemTables(BTreeMap<(u32, Vec<usize>), Scans>);

#[derive(Default)]
struct Scans {
    /// The cost of the lookups so far, in generated rows.
    lookup_cost: usize,
    all_rows: Option<GeneratedRows>,
}

impl SystemTables {
    /// Returns at least the rows that satisfy a request.
    pub(crate) fn scan(
        &mut self,
        table: &'static SystemTable,
        request: ScanRequest<'_>,
        plan: &RowPlan,
        cx: &RunContext,
    ) -> Box<dyn TableRows> {
        let oid = request.table.oid;
        let columns = request.columns.to_vec();
        let scans = self.0.entry((oid, columns.clone())).or_default();
        // A row's ID is its position among all rows.
        let may_look_up = scans.all_rows.is_none()
            && !request.identifies_rows
            && scans.lookup_cost < table.estimated_rows(&plan.catalog);
        let environment = || -> Arc<dyn Environment + Send> { Arc::new(StatementEnvironment::new(plan, cx)) };
        let scope = || table.scope(&plan.catalog, plan.identity.database, &request, &environment);
        let rows = match may_look_up.then(scope).flatten() {
            Some((scope, cost)) => {
                scans.lookup_cost += cost;
                effort::add_steps(if table.is_local() { cost as u64 * STEPS_PER_ROW } else { effort::MILLISECOND });
                generate(table, oid, columns.clone(), scope, plan, cx)
            }
            None => {
                let generate_all = || {
                    // The work depends on the catalog or on other nodes, so the statement is not short.
                    effort::add_steps(effort::MILLISECOND);
                    generate(table, oid, columns.clone(), Scope::default(), plan, cx)
                };
                scans.all_rows.get_or_insert_with(generate_all).clone()
            }
        };
        let mut restrictions = request.restrictions;
        restrictions.retain(|(column, _)| columns.contains(column));
        Box::new(Streamed(stream::once(async move { rows.await?.select(&columns, &restrictions) }).boxed()))
    }
}

fn generate(
    table: &'static SystemTable,
    oid: u32,
    read: Vec<usize>,
    scope: Scope,
    plan: &RowPlan,
    cx: &RunContext,
) -> GeneratedRows {
    let rights = cx.session.latest_catalog();
    let visible = plan.definitions.visible_part(&plan.identity, || rights.clone());
    let definitions = visible.unwrap_or_else(|| plan.definitions.clone());
    let user = plan.identity.current_user.clone();
    let cluster = cx.cluster.clone();
    let session = cx.session.clone();
    let path = crate::names::SearchPath::new(definitions.catalog(), &plan.identity);
    let rows = async move {
        let context = catalogs::Context {
            catalog: definitions.catalog(),
            rights: &rights,
            cluster: &cluster,
            session: &*session,
            reader: &crate::system::Reader::new(&*definitions, path),
            oid,
            user: &user,
            read: &read,
            scope: &scope,
            system_tables: &catalogs::TABLES,
        };
        let rows = table.rows(&context).await;
        if let Ok(rows) = &rows
            && catalogs::has_keys(table.definition())
        {
            effort::add_rows_read(rows.len() as u64);
        }
        rows.map(|rows| Arc::new(SystemRows::new(rows)))
    };
    rows.boxed().shared()
}

pub(crate) fn scan_broker(request: &ScanRequest<'_>, plan: &RowPlan, cx: &RunContext) -> Result<Box<dyn TableRows>> {
    let table = plan.table(request.table)?.clone();
    let columns = request.columns.to_vec();
    let events = broker::scan(&cx.external, &plan.catalog, &table.table);
    let mut identify = numbering(request);
    let rows = events.map(move |rows| -> Result<Vec<StoredRow>> {
        rows?.into_iter().map(|row| table.project(row, columns.iter().copied()).map(&mut identify)).collect()
    });
    Ok(Box::new(Streamed(rows.boxed())))
}

pub(crate) fn scan_input(request: &ScanRequest<'_>, cx: &RunContext) -> Result<Box<dyn TableRows>> {
    let is_requested =
        |table: &atoll_sql::algebra::Table| request.table.schema.is_empty() && table.name == request.table.name;
    if let Some(transition) = cx.transition_tables.iter().find(|transition| is_requested(&transition.table)) {
        return Ok(scan_transition_table(transition.rows.clone(), request));
    }
    let input = cx.input.as_ref().ok_or_else(|| Error::internal("the statement has no input rows"))?;
    let types = request.columns.iter().map(|index| &request.table.columns[*index].ty);
    let types: Vec<_> = types.map(|ty| (datums::stored_type(ty).unwrap_or(SqlType::Text), ty)).collect();
    let mut identify = numbering(request);
    let rows = input.iter().map(|row| {
        let values = request.columns.iter().zip(&types);
        let values = values.map(|(index, (stored, ty))| datums::from_stored_as(row[*index].clone(), stored, ty));
        values.collect::<Result<_>>().map(&mut identify)
    });
    Ok(Box::new(Streamed(stream::iter([rows.collect::<Result<Vec<_>>>()]).boxed())))
}

fn scan_transition_table(rows: Arc<RowSpool>, request: &ScanRequest<'_>) -> Box<dyn TableRows> {
    let columns = request.columns.to_vec();
    let mut identify = numbering(request);
    let mut next = 0_usize;
    let read = move || -> Option<Result<Vec<StoredRow>>> {
        let project = |row: &Vec<Datum>| identify(columns.iter().map(|index| row[*index].clone()).collect());
        let batch: Result<Vec<StoredRow>> = match rows.head().get(next..).filter(|head| !head.is_empty()) {
            Some(head) => Ok(head.iter().take(TRANSITION_BATCH_ROWS).map(project).collect()),
            None if next == rows.len() => return None,
            None => rows.read_from(next).map(|read| read.iter().map(project).collect()),
        };
        next += batch.as_ref().map_or(0, Vec::len);
        Some(batch)
    };
    Box::new(Streamed(stream::iter(std::iter::from_fn(read)).boxed()))
}

/// Returns a function that gives each row its number as its ID, if the request needs one.
fn numbering(request: &ScanRequest<'_>) -> impl FnMut(Vec<Datum>) -> StoredRow + Send + use<> {
    let identifies_rows = request.identifies_rows;
    let mut number = 0_u64;
    move |values| {
        number += 1;
        StoredRow { id: identifies_rows.then(|| RowId::from(number.to_be_bytes())), values }
    }
}

struct Streamed(BoxStream<'static, Result<Vec<StoredRow>>>);

#[dyn_async]
impl TableRows for Streamed {
    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        while let Some(rows) = self.0.try_next().await? {
            if !rows.is_empty() {
                return Ok(rows);
            }
        }
        Ok(Vec::new())
    }
}
