//! The functions that list logged or missed transactions, and their changes.
//!
//! Invariant: every row of a result has passed a [`TableView`], so a transaction that has changed nothing which the
//! role may read does not appear. Only a superuser sees the transactions that have no more than DDL.

use super::StatementContext;
use super::view::SessionView;
use crate::backups::logged::{ArchivedLog, LoggedTransaction, parse_stamp};
use crate::ddl::table_name;
use crate::privileges;
use atoll_macros::dyn_async;
use atoll_model::{BLOBS_TABLE, Catalog, DatabaseId, Error, RelationId, Result, Table, large_object_tables};
use atoll_ports::change_log::LogPosition;
use atoll_ports::site::RowChange;
use atoll_query::access::{ChangeLogAccess, History};
use atoll_query::names;
use atoll_query::row::undo::{Caller, RowCounts, TableView};
use atoll_query::row::{BindOptions, RowSpool, RunContext};
use atoll_query::schema::Definitions;
use atoll_sql::syntax::tree::Dml;
use atoll_sql::syntax::{build, quote_identifier};
use atoll_sql::types::{Datum, TimestampTz};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a logged table holds, from the view of one database.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TableKind {
    Ordinary,
    Blobs,
    LargeObjects,
    Topic,
    /// The server's records of requests, queues and progress.
    Internal,
    OtherDatabase,
}

impl TableKind {
    pub(crate) fn of(catalog: &Catalog, table: &Table, database: DatabaseId) -> TableKind {
        if catalog.topics().values().any(|topic| topic.queue_tables.contains(&table.id)) {
            return TableKind::Internal;
        }
        if table.name.system_name().is_some() {
            let is_of = |database: DatabaseId| large_object_tables(database).iter().any(|own| own.name == table.name);
            return if table.name.as_str() == BLOBS_TABLE {
                TableKind::Blobs
            } else if is_of(database) {
                TableKind::LargeObjects
            } else if catalog.databases().keys().any(|other| is_of(*other)) {
                TableKind::OtherDatabase
            } else {
                TableKind::Internal
            };
        }
        if catalog.schemas().database_of(table.name.schema()) != database {
            TableKind::OtherDatabase
        } else if catalog.topics().contains_key(&table.id) {
            TableKind::Topic
        } else {
            TableKind::Ordinary
        }
    }
}

/// Returns the name of a table as SQL, with its schema.
pub(crate) fn qualified_name(catalog: &Catalog, table: &Table) -> String {
    let (schema, name) = names::qualified(catalog, &table.name);
    format!("{}.{}", quote_identifier(schema), quote_identifier(name))
}

impl StatementContext {
    pub(crate) fn is_superuser(&self) -> bool {
        self.authorization().current().roles().is_superuser(&self.identity().current_user)
    }

    /// Checks that the role may run a statement, and records that in the audit log, but does not run it.
    pub(crate) fn authorize_statement(&self, statement: &Dml) -> Result<()> {
        let plan = self.bind(statement, BindOptions { built_ins_only: true, ..BindOptions::default() });
        self.authorize(&plan.map_err(Error::without_position)?).map(drop)
    }
}

/// Shows the transactions of a log to the role of a statement.
struct Listing {
    cx: StatementContext,
    run: RunContext,
    definitions: Arc<Definitions>,
    history: History,
    /// The catalog of the last transaction, and the views of its tables so far.
    catalog: Option<Arc<Catalog>>,
    views: BTreeMap<RelationId, Option<Arc<TableView>>>,
    rows: RowSpool,
}

impl Listing {
    fn new(view: &SessionView, history: History) -> Self {
        let cx = StatementContext::new(view.clone());
        let run = cx.run_context();
        let definitions = cx.definitions();
        Listing { cx, run, definitions, history, catalog: None, views: BTreeMap::new(), rows: RowSpool::default() }
    }

    fn caller(&self) -> Caller<'_> {
        Caller { cx: &self.run, definitions: &self.definitions, identity: self.cx.identity(), role: &self.cx }
    }

    fn view(&mut self, catalog: &Arc<Catalog>, id: RelationId) -> Result<Option<Arc<TableView>>> {
        if !self.catalog.as_ref().is_some_and(|last| Arc::ptr_eq(last, catalog)) {
            self.catalog = Some(catalog.clone());
            self.views.clear();
        }
        if let Some(view) = self.views.get(&id) {
            return Ok(view.clone());
        }
        let Some(table) = catalog.tables().get(&id) else { return Ok(None) };
        let is_listed = match TableKind::of(catalog, table, self.cx.identity().database) {
            TableKind::Ordinary | TableKind::Blobs | TableKind::Topic => true,
            TableKind::LargeObjects => self.cx.is_superuser(),
            TableKind::Internal => false,
            // The current primary may lack that database too.
            TableKind::OtherDatabase => matches!(self.history, History::Missed),
        };
        let view = if is_listed { TableView::new(self.caller(), catalog, table)?.map(Arc::new) } else { None };
        self.views.insert(id, view.clone());
        Ok(view)
    }

    fn is_in_database(&self, catalog: &Catalog, table: &Table) -> bool {
        let database = catalog.schemas().database_of(table.name.schema());
        table.name.system_name().is_some() || database == self.cx.identity().database
    }

    fn name(&self, catalog: &Catalog, table: &Table) -> String {
        let name = qualified_name(catalog, table);
        if self.is_in_database(catalog, table) {
            return name;
        }
        let database = catalog.schemas().database_of(table.name.schema());
        format!("{}.{name}", quote_identifier(catalog.databases().name_of(database)))
    }

    /// Adds a row for each table that a transaction has changed.
    async fn add_summary(&mut self, transaction: LoggedTransaction) -> Result<()> {
        let LoggedTransaction { position, catalog, has_ddl, author, rows, emptied, rewritten } = transaction;
        let stamp = position.stamp;
        let mut tables = BTreeMap::<RelationId, RowCounts>::new();
        for entry in rows {
            let (id, rows) = entry?;
            let Some(view) = self.view(&catalog, id)?.filter(|_| !rewritten.contains(&id)) else { continue };
            for change in rows.into_changes(&view.logged) {
                let Some(observed) = view.observe(self.caller(), change).await? else { continue };
                let counts = tables.entry(id).or_default();
                match observed {
                    RowChange::Insert(_) => counts.inserted += 1,
                    RowChange::Update { .. } => counts.updated += 1,
                    RowChange::Delete(_) => counts.deleted += 1,
                }
            }
            tokio::task::coop::consume_budget().await;
        }
        let mut listed: Vec<(Option<String>, Option<RowCounts>)> = Vec::new();
        for id in emptied.union(&rewritten) {
            tables.entry(*id).or_default();
        }
        for (id, counts) in tables {
            if let Some(view) = self.view(&catalog, id)? {
                let is_known = !emptied.contains(&id) && !rewritten.contains(&id);
                listed.push((Some(self.name(&catalog, &view.logged)), is_known.then_some(counts)));
            }
        }
        if listed.is_empty() && has_ddl && author.is_some() && self.cx.is_superuser() {
            listed.push((None, None));
        }
        let author = author.as_ref();
        for (table, counts) in listed {
            let row = vec![
                Datum::from(stamp.to_string()),
                Datum::from(TimestampTz::from_unix_micros(stamp.time)),
                Datum::from(author.map(|own| &*own.role)),
                Datum::from(author.map(|own| &*own.session_role)),
                Datum::from(author.and_then(|own| own.transaction_id).map(u64::cast_signed)),
                Datum::from(table),
                Datum::from(counts.map(|own| own.inserted.cast_signed())),
                Datum::from(counts.map(|own| own.updated.cast_signed())),
                Datum::from(counts.map(|own| own.deleted.cast_signed())),
                Datum::from(has_ddl),
            ];
            self.rows.push(row, &self.run)?;
        }
        Ok(())
    }

    /// Adds a row for each change of a transaction.
    async fn add_changes(&mut self, transaction: LoggedTransaction) -> Result<()> {
        let LoggedTransaction { catalog, rows, rewritten, .. } = transaction;
        for entry in rows {
            let (id, rows) = entry?;
            let is_first = !self.views.contains_key(&id);
            let Some(view) = self.view(&catalog, id)? else { continue };
            let name = self.name(&catalog, &view.logged);
            if rewritten.contains(&id) {
                return Err(Error::unsupported(format!(
                    "cannot show the rows of a transaction that rewrote table {name}"
                )));
            }
            if is_first {
                self.audit(&view)?;
            }
            for change in rows.into_changes(&view.logged) {
                let Some(observed) = view.observe(self.caller(), change).await? else { continue };
                let operation = match observed {
                    RowChange::Insert(_) => "INSERT",
                    RowChange::Update { .. } => "UPDATE",
                    RowChange::Delete(_) => "DELETE",
                };
                let [old, new] = view.to_json(observed)?;
                self.rows.push(vec![Datum::from(name.as_str()), Datum::from(operation), old, new], &self.run)?;
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    /// Makes the audit log record a read of the shown columns.
    fn audit(&self, view: &TableView) -> Result<()> {
        let catalog = self.definitions.catalog();
        let table = catalog.tables().get(&view.logged.id).filter(|table| self.is_in_database(catalog, table));
        let Some(table) = table else { return Ok(()) };
        let positions = view.columns().filter_map(|column| table.position(column.id));
        let columns = positions.map(|position| build::column(&table.columns[position].name));
        let query = build::select(columns, build::table(table_name(catalog, &table.name)), None);
        self.cx.authorize_statement(&query.into())
    }
}

impl SessionView {
    async fn open_log(
        &self,
        history: History,
        is_enough: &(dyn Fn(LogPosition) -> bool + Sync),
    ) -> Result<ArchivedLog> {
        match history {
            History::Own => ArchivedLog::open(self.shared(), is_enough).await,
            History::Missed => {
                // Today's privileges say nothing about the columns and tables of another history.
                let context = self.authorization_context();
                privileges::check_superuser(context.current(), self.role(), "read missed transactions")?;
                ArchivedLog::open_missed(self.shared()).await
            }
        }
    }
}

#[dyn_async]
impl ChangeLogAccess for SessionView {
    async fn transactions(&self, history: History, since: i64, until: i64) -> Result<RowSpool> {
        let mut listing = Listing::new(self, history);
        let mut log = self.open_log(history, &|end| end.stamp.time > until).await?;
        let times = since..=until;
        while let Some(transaction) = log.next(&times, &listing.run).await? {
            listing.add_summary(transaction).await?;
        }
        Ok(listing.rows)
    }

    async fn changes(&self, history: History, transaction: &str) -> Result<RowSpool> {
        let stamp = parse_stamp(transaction)?;
        let mut listing = Listing::new(self, history);
        let mut log = self.open_log(history, &|end| end.stamp >= stamp).await?;
        let transaction = log.find(stamp, &listing.run).await?;
        listing.add_changes(transaction).await?;
        Ok(listing.rows)
    }
}
