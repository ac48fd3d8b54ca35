//! The functions that read and reset the counters of the statistics views.
//!
//! Invariant: as in PostgreSQL, an unknown database or relation has the count 0, and an unknown function has NULL.

use super::context::{Call, CallContext};
use crate::subscriptions;
use crate::system::counters::{event_named, has_entry, index_subject, milliseconds, total};
use crate::system::definitions::is_embedded;
use crate::system::members::{IndexEntry, TableEntry};
use atoll_model::{Catalog, DatabaseId, Error, ErrorKind, RelationId, Result};
use atoll_ports::counters::{Counts, Event, ResetTarget, Subject};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::Datum;

/// What the argument of a function identifies.
#[derive(Clone, Copy)]
enum Kind {
    Database,
    Relation,
    Function,
}

/// A function that returns one counter.
#[derive(Clone, Copy)]
pub(super) struct Getter {
    kind: Kind,
    event: Event,
    is_for_transaction: bool,
}

impl Getter {
    pub(super) fn named(name: &str) -> Option<Getter> {
        let name = name.strip_prefix("pg_stat_get_")?;
        let is_for_transaction = name.starts_with("xact_");
        let name = name.trim_start_matches("xact_");
        let (kind, name) = match name.split_once('_') {
            Some(("db", rest)) => (Kind::Database, rest),
            Some(("function", rest)) => (Kind::Function, rest),
            _ => (Kind::Relation, name),
        };
        Some(Getter { kind, event: event_named(name)?, is_for_transaction })
    }

    pub(super) async fn run(self, cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
        let oid: u32 = call.argument(0)?;
        Ok(match self.counts(cx, oid).await {
            Some(counts) if call.function.result == TypeId::FLOAT8 => Datum::Float8(milliseconds(&counts, self.event)),
            counts => counts.map(|counts| counts.get(self.event).cast_signed()).into(),
        })
    }

    async fn counts(self, cx: &CallContext<'_>, oid: u32) -> Option<Counts> {
        let unknown = (!matches!(self.kind, Kind::Function)).then(Counts::default);
        let Some(subject) = find(cx.catalog, cx.identity.database, self.kind, oid) else {
            return unknown.filter(|_| !(matches!(self.kind, Kind::Relation) && is_of_partition(cx.catalog, oid)));
        };
        if let Subject::Table(id) | Subject::Index(id, _) = subject
            && matches!(self.event, Event::Scan | Event::Read | Event::Fetch)
            && !is_embedded(cx.catalog, cx.catalog.tables().get(&id)?)
        {
            return None;
        }
        if self.is_for_transaction {
            return cx.session.counters().get(subject).or(unknown);
        }
        let monitor = cx.session.monitor();
        let reports = monitor.counters().await;
        total(&reports, subject).filter(|_| has_entry(&reports, subject)).map(|entry| entry.counts)
    }
}

/// Finds a database, or an object of `database` that has counters.
fn find(catalog: &Catalog, database: DatabaseId, kind: Kind, oid: u32) -> Option<Subject> {
    let subject = match kind {
        Kind::Database => return catalog.databases().get(&DatabaseId(oid)).map(|found| Subject::Database(found.id)),
        Kind::Function => Subject::Function(RelationId(oid)),
        Kind::Relation => match IndexEntry::find(catalog, oid) {
            Some(index) => index_subject(&index)?,
            None => Subject::Table(RelationId(oid)),
        },
    };
    (subject.database(catalog) == Some(database)).then_some(subject)
}

/// Returns true for a partition and for its copy of an index. Their counts are unknown.
fn is_of_partition(catalog: &Catalog, oid: u32) -> bool {
    TableEntry::find(catalog, oid).is_some_and(|entry| entry.table.id.0 != oid)
        || IndexEntry::find(catalog, oid).is_some_and(|index| index.parent.is_some())
}

/// Implements `pg_stat_have_stats(kind, database, object)`.
pub(super) async fn have_stats(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    if !cx.session.latest_catalog().security().is_administrator(&cx.identity.current_user) {
        return Err(Error::new(ErrorKind::InsufficientPrivilege, "permission denied for function pg_stat_have_stats"));
    }
    let kind: &str = call.argument(0)?;
    let database: u32 = call.argument(1)?;
    let oid: u32 = call.argument(2)?;
    let subject = match kind.to_ascii_lowercase().as_str() {
        "database" => (oid == 0).then_some(Subject::Database(DatabaseId(database))),
        "relation" => find(cx.catalog, DatabaseId(database), Kind::Relation, oid),
        "function" => find(cx.catalog, DatabaseId(database), Kind::Function, oid),
        "subscription" => {
            return Ok((database == 0 && subscriptions::list(cx.catalog).iter().any(|(id, _)| id.0 == oid)).into());
        }
        "replslot" => None,
        "archiver" | "bgwriter" | "checkpointer" | "slru" | "wal" => return Ok(true.into()),
        _ => return Err(Error::new(ErrorKind::InvalidParameterValue, format!("invalid statistics kind: \"{kind}\""))),
    };
    let Some(subject) = subject else { return Ok(false.into()) };
    let monitor = cx.session.monitor();
    let reports = monitor.counters().await;
    Ok((has_entry(&reports, subject) || cx.session.counters().get(subject).is_some()).into())
}

/// Implements `pg_stat_reset()` and the resets of single objects.
pub(super) async fn reset(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    cx.session.authorize_statistics_reset()?;
    let object = |kind: Kind, oid: u32| find(cx.catalog, cx.identity.database, kind, oid).map(ResetTarget::Subject);
    let target = match (call.function.name, call.argument::<Option<u32>>(0)?) {
        ("pg_stat_reset", _) => object(Kind::Database, cx.identity.database.0),
        ("pg_stat_reset_single_table_counters", Some(oid)) => object(Kind::Relation, oid),
        ("pg_stat_reset_single_function_counters", Some(oid)) => object(Kind::Function, oid),
        (_, Some(0)) => return Err(Error::new(ErrorKind::InvalidParameterValue, "invalid subscription OID 0")),
        (_, Some(oid)) => Some(ResetTarget::Subject(Subject::Subscription(RelationId(oid)))),
        (_, None) => Some(ResetTarget::Subscriptions),
    };
    let Some(target) = target else { return Ok(Datum::Void) };
    let monitor = cx.session.monitor();
    let reports = monitor.reset_counters(target).await;
    if reports.values().any(Result::is_err) {
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, "could not reset the statistics on all nodes")
            .hint("Try again when all nodes are running and upgraded."));
    }
    Ok(Datum::Void)
}
