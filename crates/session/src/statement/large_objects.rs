//! Reads and writes the [tables of large objects](atoll_model::large_object_tables) in the session's transaction.
//!
//! Invariants:
//! - The statements run on behalf of the server, so they use no user-defined code. Callers check the object's
//!   privileges.
//! - A writer locks the object's row first, and gives the changed contents a new version.
//! - No page has bytes beyond the object's size. Missing bytes within the size are zero.

use super::{SessionView, StatementContext};
use atoll_model::{
    DatabaseId, Error, ErrorKind, LargeObjectAccess, MAX_VALUE_BYTES, Privileges, Result, SqlType, Table,
    check_value_size, large_object_table,
};
use atoll_ports::session::ParameterType;
use atoll_ports::site::{BranchOptions, Isolation};
use atoll_query::row::{self, BindOptions, NestedOptions, Principal, RowPlan, RunContext};
use atoll_sql::syntax::{self, tree::Statement};
use atoll_sql::types::Datum;
use std::sync::Arc;

/// The page size and the maximum size of an object are PostgreSQL's.
const PAGE_BYTES: i64 = 2048;
pub(crate) const MAX_OBJECT_BYTES: i64 = i32::MAX as i64 * PAGE_BYTES;
/// Maximum number of times that a statement is bound again after concurrent DDL.
const MAX_ATTEMPTS: u32 = 10;

pub(crate) struct LargeObject {
    pub(crate) id: u32,
    pub(crate) size: i64,
    pub(crate) version: i64,
    pub(crate) access: LargeObjectAccess,
}

impl LargeObject {
    pub(crate) fn key(&self) -> Datum {
        key(self.id)
    }

    pub(crate) fn check_privileges(&self, cx: &StatementContext, required: Privileges) -> Result<()> {
        let held = self.access.privileges_of(cx.authorization().current(), &cx.identity().current_user);
        if !held.is_empty() && held.contains(required) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied for large object {}", self.id)))
    }

    pub(crate) fn check_owner(&self, cx: &StatementContext) -> Result<()> {
        if cx
            .authorization()
            .current()
            .security()
            .has_privileges_of_role(&cx.identity().current_user, &self.access.owner)
        {
            return Ok(());
        }
        Err(Error::new(ErrorKind::InsufficientPrivilege, format!("must be owner of large object {}", self.id)))
    }

    /// Reads a row that starts with the size, the version and the access.
    fn from_row(id: u32, row: Option<&Vec<Datum>>) -> Result<Self> {
        let row = row.ok_or_else(|| missing_object(id))?;
        Ok(LargeObject { id, size: row[0].get()?, version: row[1].get()?, access: decode_access(&row[2])? })
    }
}

fn missing_object(id: u32) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("large object {id} does not exist"))
}

fn key(id: u32) -> Datum {
    Datum::Int8(id.into())
}

pub(crate) fn decode_access(value: &Datum) -> Result<LargeObjectAccess> {
    serde_json::from_str(value.get()?).map_err(|error| Error::internal(error.to_string()))
}

pub(crate) fn encode_access(access: &LargeObjectAccess) -> Result<Datum> {
    serde_json::to_string(access).map(Datum::from).map_err(|error| Error::internal(error.to_string()))
}

/// The large objects of one database. In its statements, `@pages` stands for that database's table of pages.
#[derive(Clone, Copy)]
pub(crate) struct LargeObjectStore<'a> {
    pub(crate) cx: &'a StatementContext,
    pub(crate) database: DatabaseId,
}

impl<'a> LargeObjectStore<'a> {
    pub(crate) fn new(cx: &'a StatementContext) -> Self {
        LargeObjectStore { cx, database: cx.identity().database }
    }

    /// Returns the table of objects, if the database has ever had one.
    pub(crate) fn table(self) -> Option<Arc<Table>> {
        self.cx.catalog().table(large_object_table(self.database, "objects")).cloned()
    }

    fn plan(self, sql: &'static str, parameters: &[Datum]) -> Result<Option<Arc<RowPlan>>> {
        if self.table().is_none() {
            return Ok(None);
        }
        let catalog = self.cx.catalog();
        let mut cache = self.cx.view.session.routine_cache.lock();
        let plans = &mut cache.for_catalog(&catalog).large_objects;
        let cached = plans.get(&(self.database, sql));
        if let Some(plan) = cached.filter(|plan| plan.is_valid_for(&catalog, self.cx.identity())) {
            return Ok(Some(plan.clone()));
        }
        let text = sql.replace('@', large_object_table(self.database, "").as_str());
        let Some(Statement::Dml(dml)) = syntax::parse(&text)?.pop().map(|parsed| parsed.statement) else {
            return Err(Error::internal("a statement on large objects is neither a query nor a change"));
        };
        let type_of = |value: &Datum| match value {
            Datum::Int8(_) => SqlType::Int8,
            Datum::Bytea(_) => SqlType::Bytea,
            _ => SqlType::Text,
        };
        let types: Vec<_> = parameters.iter().map(|value| Some(ParameterType::Stored(type_of(value)))).collect();
        let options = BindOptions { declared_types: &types, built_ins_only: true, ..BindOptions::default() };
        let plan = self.cx.bind(&dml, options)?;
        plans.insert((self.database, sql), plan.clone());
        Ok(Some(plan))
    }

    /// Runs a query in the snapshot of the current statement.
    pub(super) async fn query(self, sql: &'static str, parameters: &[Datum]) -> Result<Vec<Vec<Datum>>> {
        let Some(plan) = self.plan(sql, parameters)? else { return Ok(Vec::new()) };
        self.cx.txn.set_reads_announced(false);
        self.cx.rows(row::authorize(&plan, Principal::Server)?, parameters).await
    }

    /// Runs a statement as a volatile function does. Without the tables, it does nothing.
    pub(crate) async fn run(self, sql: &'static str, parameters: &[Datum]) -> Result<Vec<Vec<Datum>>> {
        let run = self.cx.run_context();
        let options = NestedOptions { is_volatile: true, max_rows: None };
        let mut retries = if self.cx.txn.options().isolation == Isolation::ReadCommitted { MAX_ATTEMPTS } else { 0 };
        loop {
            let Some(plan) = self.plan(sql, parameters)? else { return Ok(Vec::new()) };
            let plan = row::authorize(&plan, Principal::Server)?;
            match row::run_nested(plan, &run, parameters, options).await {
                Err(error) if error.is_before_any_effect() && retries > 0 => retries -= 1,
                result => return result.and_then(|outcome| row::load_rows(outcome.rows)),
            }
        }
    }

    pub(crate) async fn find(self, id: u32) -> Result<LargeObject> {
        let rows = self.run("SELECT size, version, access FROM @objects WHERE id = $1", &[key(id)]).await?;
        LargeObject::from_row(id, rows.first())
    }

    pub(crate) async fn lock(self, id: u32) -> Result<LargeObject> {
        let rows = self.run("SELECT size, version, access FROM @objects WHERE id = $1 FOR UPDATE", &[key(id)]).await?;
        LargeObject::from_row(id, rows.first())
    }

    /// Checks the privileges on an object that is not locked. They are the latest ones, however old its row is.
    pub(crate) async fn authorize(self, object: &LargeObject, required: Privileges) -> Result<()> {
        let cx = self.cx;
        if cx.txn.options().isolation == Isolation::ReadCommitted
            || cx.authorization().current().roles().is_superuser(&cx.identity().current_user)
        {
            return object.check_privileges(cx, required);
        }
        match Box::pin(self.committed_access(object.id)).await? {
            Some(access) if access == object.access => object.check_privileges(cx, required),
            // The difference may be the transaction's own change. Otherwise the lock fails.
            Some(_) if cx.txn.has_writes() => self.lock(object.id).await?.check_privileges(cx, required),
            Some(access) => LargeObject { access, ..*object }.check_privileges(cx, required),
            None if cx.txn.has_earlier_snapshot() && !cx.txn.has_writes() => Err(missing_object(object.id)),
            None if cx.txn.has_earlier_snapshot() => self.lock(object.id).await?.check_privileges(cx, required),
            // As in PostgreSQL, a transaction's own snapshot keeps the objects that others delete.
            None => object.check_privileges(cx, required),
        }
    }

    /// Reads an object's owner and privileges in a transaction of its own.
    async fn committed_access(self, id: u32) -> Result<Option<LargeObjectAccess>> {
        let options =
            BranchOptions { isolation: Isolation::ReadCommitted, read_only: true, ..BranchOptions::default() };
        let txn = self.cx.shared.cluster.begin(options);
        txn.begin_statement().await?;
        txn.set_reads_announced(false);
        let cx = StatementContext::new(SessionView { txn, ..SessionView::clone(&self.cx.view) });
        let parameters = [key(id)];
        let store = LargeObjectStore { cx: &cx, database: self.database };
        let Some(plan) = store.plan("SELECT access FROM @objects WHERE id = $1", &parameters)? else { return Ok(None) };
        // The running statements belong to the other transaction.
        let run = RunContext { nesting: Arc::default(), ..cx.run_context() };
        let plan = row::authorize(&plan, Principal::Server)?;
        let rows = row::query_rows(plan, &run, &parameters).await?;
        rows.first().map(|row| decode_access(&row[0])).transpose()
    }

    /// Creates an empty object for the current role, unless the ID is in use.
    pub(crate) async fn insert(self, id: u32) -> Result<Option<LargeObject>> {
        let access = LargeObjectAccess { owner: self.cx.identity().current_user.to_string(), list: None };
        let sql = "INSERT INTO @objects VALUES ($1, 0, 0, $2) ON CONFLICT DO NOTHING RETURNING id";
        let rows = self.run(sql, &[key(id), encode_access(&access)?]).await?;
        // The write's table lock keeps the role from being dropped or renamed from now on.
        self.cx.txn.latest_catalog().roles().require(&access.owner)?;
        Ok((!rows.is_empty()).then_some(LargeObject { id, size: 0, version: 0, access }))
    }

    pub(crate) async fn delete(self, key: Datum) -> Result<()> {
        let key = [key];
        self.run("DELETE FROM @objects WHERE id = $1", &key).await?;
        self.run("DELETE FROM @pages WHERE id = $1", &key).await?;
        self.run("DELETE FROM @comments WHERE id = $1", &key).await.map(drop)
    }

    /// Returns an object and at most `length` of its bytes, from one snapshot.
    pub(crate) async fn read(self, id: u32, start: i64, length: i64) -> Result<(LargeObject, Vec<u8>)> {
        let end = start + length.min(MAX_VALUE_BYTES as i64 + 1);
        let sql = "SELECT size, version, access, NULL FROM @objects WHERE id = $1 UNION ALL \
                   SELECT page, NULL, NULL, data FROM @pages WHERE id = $1 AND page >= $2 AND page <= $3";
        let rows = self.run(sql, &[key(id), (start / PAGE_BYTES).into(), ((end - 1) / PAGE_BYTES).into()]).await?;
        let object = LargeObject::from_row(id, rows.iter().find(|row| row[3].is_null()))?;
        let length = (end.min(object.size) - start).max(0) as usize;
        check_value_size(length)?;
        let mut bytes = vec![0; length];
        for row in rows.iter().filter(|row| !row[3].is_null()) {
            let offset = row[0].get::<i64>()? * PAGE_BYTES - start;
            let source = row[3].get::<&[u8]>()?.get((-offset).max(0) as usize..).unwrap_or_default();
            let target = bytes.get_mut(offset.max(0) as usize..).unwrap_or_default();
            let count = source.len().min(target.len());
            target[..count].copy_from_slice(&source[..count]);
        }
        Ok((object, bytes))
    }

    /// Overwrites or extends a locked object.
    pub(crate) async fn write(self, object: &LargeObject, start: i64, data: &[u8]) -> Result<()> {
        let end = start + data.len() as i64;
        if end > MAX_OBJECT_BYTES {
            let message = format!("invalid large object write request size: {}", data.len());
            return Err(Error::new(ErrorKind::InvalidParameterValue, message));
        }
        if data.is_empty() {
            return Ok(());
        }
        let mut bytes = self.page_before(object, start).await?;
        bytes.extend_from_slice(data);
        if end < object.size && end % PAGE_BYTES != 0 {
            bytes.extend(self.read(object.id, end, PAGE_BYTES - end % PAGE_BYTES).await?.1);
        }
        self.store_pages(object, start / PAGE_BYTES, bytes, object.size.max(end)).await
    }

    /// Shortens or extends a locked object.
    pub(crate) async fn truncate(self, object: &LargeObject, size: i64) -> Result<()> {
        let page = size / PAGE_BYTES;
        let bytes = self.page_before(object, size).await?;
        self.run("DELETE FROM @pages WHERE id = $1 AND page > $2", &[object.key(), page.into()]).await?;
        self.store_pages(object, page, bytes, size).await
    }

    /// Returns the bytes between the start of a position's page and the position.
    async fn page_before(self, object: &LargeObject, position: i64) -> Result<Vec<u8>> {
        let length = position % PAGE_BYTES;
        let mut bytes = if length > 0 { self.read(object.id, position - length, length).await?.1 } else { Vec::new() };
        bytes.resize(length as usize, 0);
        Ok(bytes)
    }

    async fn store_pages(self, object: &LargeObject, first: i64, bytes: Vec<u8>, size: i64) -> Result<()> {
        let sql = "INSERT INTO @pages SELECT $1, $2 + n, substr($3, (n * $4 + 1)::integer, $4::integer) \
                   FROM generate_series(0, (length($3) - 1) / $4) n \
                   ON CONFLICT (id, page) DO UPDATE SET data = excluded.data";
        self.run(sql, &[object.key(), first.into(), bytes.into(), PAGE_BYTES.into()]).await?;
        // A counter would repeat after a rollback, or when an object is created again.
        let values = [object.key(), size.into(), Datum::Int8(rand::random())];
        self.run("UPDATE @objects SET size = $2, version = $3 WHERE id = $1", &values).await.map(drop)
    }
}
