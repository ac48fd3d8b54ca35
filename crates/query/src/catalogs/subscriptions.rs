//! `pg_subscription`, `pg_subscription_rel`, `pg_stat_subscription` and `atoll.subscriptions`.
//!
//! Invariant: only superusers see the address of a publisher, and errors, which may quote a value.

use super::table::{
    Context, Declaration, RowGenerator, async_table, b, database_name, o, optional_float, optional_text, t, texts, time,
};
use crate::rows;
use crate::subscriptions::{self, Failure, JOB, Progress, PublisherStatus, Subscription};
use atoll_model::{Error, NamedObject, RelationId, RelationName, Result, Row, Value, clock};
use atoll_ports::publisher::Lsn;
use atoll_ports::supervisor::JobId;
use atoll_sql::types::Datum;
use futures::FutureExt as _;

pub(super) fn definitions() -> Declaration {
    Declaration {
        name: "pg_subscription",
        columns: "oid:oid subdbid:oid subskiplsn:pg_lsn subname:name subowner:oid subenabled:bool subbinary:bool \
                  substream:bool subtwophasestate:char subdisableonerr:bool subconninfo:text subslotname:name \
                  subsynccommit:text subpublications:text[]",
        rows: RowGenerator::Fallible(|cx| generate(cx, definition_rows).boxed()),
    }
}

pub(super) fn states() -> Vec<Declaration> {
    let tables = Declaration {
        name: "pg_subscription_rel",
        columns: "srsubid:oid srrelid:oid srsubstate:char srsublsn:pg_lsn",
        rows: RowGenerator::Fallible(|cx| generate(cx, table_rows).boxed()),
    };
    let workers = Declaration {
        name: "pg_stat_subscription",
        columns: "subid:oid subname:name pid:int4 relid:oid received_lsn:pg_lsn last_msg_send_time:timestamptz \
                  last_msg_receipt_time:timestamptz latest_end_lsn:pg_lsn latest_end_time:timestamptz",
        rows: RowGenerator::Fallible(|cx| generate(cx, worker_rows).boxed()),
    };
    vec![tables, workers]
}

pub(super) fn atoll_views() -> Vec<Declaration> {
    let columns = "name:text database:text state:text tables:int8 copied_tables:int8 applied_lsn:pg_lsn lag_bytes:int8 \
                   lag_seconds:float8 retained_wal_bytes:int8 last_error:text last_sqlstate:text \
                   run_as_owner:bool";
    vec![async_table("subscriptions", columns, |cx| overview(cx).boxed())]
}

/// A subscription with all its records.
struct Entry {
    id: RelationId,
    name: String,
    subscription: Subscription,
    progress: Progress,
    status: PublisherStatus,
}

async fn read(cx: Context<'_>, id: RelationId, name: String) -> Result<Entry> {
    let subscription = subscriptions::read::<Subscription>(&**cx.cluster, id).await?;
    let progress = subscriptions::read::<Progress>(&**cx.cluster, id).await?;
    let status = subscriptions::read::<PublisherStatus>(&**cx.cluster, id).await?;
    Ok(Entry { id, name, subscription, progress, status })
}

async fn generate(cx: Context<'_>, rows_of: fn(&Context<'_>, &Entry) -> Vec<Row>) -> Result<Vec<Vec<Datum>>> {
    let catalog = cx.cluster.catalog();
    let mut all = vec![];
    for (id, name) in subscriptions::list(&catalog) {
        let entry = read(cx, id, name).await?;
        all.extend(rows_of(&cx, &entry));
    }
    let table = cx.system_tables.get(&cx.oid).ok_or_else(|| Error::internal("system table has an unknown OID"))?;
    all.into_iter().map(|row| table.convert_row(row)).collect()
}

fn lsn(position: Option<Lsn>) -> Value {
    optional_text(position.map(|position| position.to_string()))
}

fn definition_rows(cx: &Context<'_>, Entry { id, name, subscription, .. }: &Entry) -> Vec<Row> {
    vec![vec![
        o(id.0),
        o(subscription.database.0),
        lsn(Some(Lsn(0))),
        t(name),
        o(cx.owner(*id)),
        b(subscription.is_enabled),
        b(false),
        b(false),
        t("d"),
        b(false),
        optional_text(cx.rights.roles().is_superuser(cx.user).then(|| subscription.address.clone())),
        optional_text(subscription.slot.clone()),
        t("on"),
        texts(subscription.publications.clone()),
    ]]
}

fn table_rows(cx: &Context<'_>, Entry { id, subscription, .. }: &Entry) -> Vec<Row> {
    let tables = subscription.tables.values().filter(|_| subscription.database == cx.reader.path.database());
    let rows = tables.filter_map(|table| {
        let name = RelationName::new(cx.catalog.schemas().named(subscription.database, &table.schema)?.id, &table.name);
        let oid = match cx.catalog.names().get(&name)? {
            NamedObject::Table(target) => target.0,
            _ => cx.catalog.fragment(&name).map(|(parent, position)| parent.fragments[position].oid())?,
        };
        let end = table.copied.as_ref().map(|snapshot| snapshot.end);
        Some(vec![o(id.0), o(oid), t(if end.is_some() { "r" } else { "i" }), lsn(end)])
    });
    rows.collect()
}

fn worker_rows(_: &Context<'_>, Entry { id, name, subscription, progress, .. }: &Entry) -> Vec<Row> {
    // The ID of the internal session that applies changes.
    let pid = i32::try_from(id.0).ok().filter(|_| subscription.is_enabled).map_or(Value::Null, |id| Value::Int4(-id));
    let applied = lsn(progress.applied);
    let as_of = time(progress.as_of);
    vec![vec![o(id.0), t(name), pid, Value::Null, applied.clone(), as_of.clone(), Value::Null, applied, as_of]]
}

async fn overview(cx: Context<'_>) -> Vec<Row> {
    let catalog = cx.cluster.catalog();
    let mut all = vec![];
    let listed = subscriptions::list(&catalog);
    if catalog.roles().is_superuser(cx.user) && !listed.is_empty() {
        let jobs = cx.cluster.monitor().coordinator_jobs().await;
        for (id, name) in listed {
            all.push(match read(cx, id, name.clone()).await {
                Ok(entry) => {
                    let error = JobId::of(JOB, id).error_in(&jobs);
                    let sqlstate = sqlstate_of(cx, &entry, error).await;
                    overview_row(&cx, &entry, error, sqlstate)
                }
                Err(error) => {
                    let error = vec![t(error.message()), t(error.sqlstate()), Value::Null];
                    [vec![t(name), Value::Null, t("failing")], vec![Value::Null; 6], error].concat()
                }
            });
        }
    }
    all
}

/// Returns the SQLSTATE of the job's error, unless the subscription has been altered since.
async fn sqlstate_of(cx: Context<'_>, entry: &Entry, error: Option<&str>) -> Option<String> {
    let error = error?;
    let failure = subscriptions::read::<Failure>(&**cx.cluster, entry.id).await.ok()?;
    (failure.version == entry.subscription.version && failure.message == error).then_some(failure.sqlstate)
}

fn overview_row(cx: &Context<'_>, entry: &Entry, error: Option<&str>, sqlstate: Option<String>) -> Row {
    let Entry { name, subscription, progress, status, .. } = entry;
    let copied = subscription.tables.values().filter(|table| table.copied.is_some()).count();
    let state = match () {
        () if !subscription.is_enabled => "disabled",
        () if error.is_some() => "failing",
        () if progress.applied.is_none() || copied < subscription.tables.len() => "copying",
        () => "following",
    };
    let lag_bytes = status.flushed.zip(progress.applied).map(|(flushed, applied)| flushed.0.saturating_sub(applied.0));
    vec![
        t(name),
        database_name(cx.catalog, subscription.database),
        t(state),
        rows::number(subscription.tables.len() as u64),
        rows::number(copied as u64),
        lsn(progress.applied),
        lag_bytes.map_or(Value::Null, rows::number),
        optional_float(if lag_bytes == Some(0) { Some(0.0) } else { progress.as_of.map(clock::seconds_since) }),
        status.retained_bytes.map_or(Value::Null, rows::number),
        error.map_or(Value::Null, t),
        optional_text(sqlstate),
        b(subscription.run_as_owner),
    ]
}
