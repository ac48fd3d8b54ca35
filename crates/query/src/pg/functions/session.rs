//! Functions that depend on the session: identity, time, settings and sequences.

use super::advisory::{self, AdvisoryCall};
use super::scalar::{Call, Scalar, integer, text};
use crate::clock;
use crate::pg::uuids;
use crate::privileges::Identity;
use crate::session::{StatementTotals, Totals};
use atoll_model::{
    Catalog, Error, ErrorKind, FragmentId, RelationId, Result, Row, Sequence, SiteId, SqlType, Table, Value,
};
use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion::logical_expr::{Expr, LogicalPlan};
use futures::future::BoxFuture;
use std::fmt;
use std::sync::Arc;

/// The interface through which functions and system views access the current session.
pub trait SessionAccess: Send + Sync + fmt::Debug {
    /// Implements `pg_backend_pid()`.
    fn process_id(&self) -> i32;
    /// Implements `txid_current()`.
    fn transaction_id(&self) -> u64;
    /// Implements `now()`: returns the transaction start time in microseconds since the Unix epoch.
    fn transaction_start(&self) -> i64;
    /// Implements `current_setting(…)`. Returns `None` for an unknown setting.
    fn setting(&self, name: &str) -> Option<String>;
    /// Implements `set_config(…)`. Returns the new value.
    ///
    /// # Errors
    /// `UndefinedObject` or `InvalidParameterValue`.
    fn set_setting(&self, name: &str, value: &str, local: bool) -> Result<String>;
    /// Returns all settings and their values.
    fn settings(&self) -> Vec<(&'static str, String)>;
    /// Returns true if the session's role may read a table.
    fn may_select(&self, _table: RelationId) -> bool {
        false
    }
    /// Returns the rows of `pg_prepared_statements`.
    fn prepared_statements(&self) -> Vec<Row>;
    /// Returns the rows of `pg_cursors`.
    fn cursors(&self) -> Vec<Row>;
    /// Returns one row per session on this node: process ID, user, application, session start, transaction start,
    /// statement start, last state change, state, transaction ID and statement.
    fn sessions(&self) -> Vec<Row>;
    /// Implements `pg_cancel_backend(…)`. Returns true if the session exists.
    ///
    /// # Errors
    /// `InsufficientPrivilege`.
    fn cancel(&self, process_id: i32) -> Result<bool>;
    /// Returns the rows of `atoll.statements`.
    fn statements(&self) -> Vec<StatementTotals>;
    /// Returns the rows of `atoll.history`.
    fn history(&self) -> Vec<Row>;
    /// Returns this node's request statistics for an endpoint.
    fn endpoint_stats(&self, endpoint: RelationId) -> Totals;
    /// Returns the numbers of statements on this node that have read and written a replica.
    fn replica_usage(&self, fragment: FragmentId, site: SiteId) -> [u64; 2];
    /// Returns the rows of `atoll.cached_answers`.
    fn cached_results(&self) -> Vec<Row>;
    /// Implements `atoll.locate(…)`. May block.
    fn locate(&self, table: &str, key: &[&str]) -> Result<Option<String>>;
    /// Implements `pg_stat_statements_reset()`.
    ///
    /// # Errors
    /// `InsufficientPrivilege`.
    fn reset_statement_stats(&self) -> Result<()>;
    /// Returns the row of `atoll.cache`.
    fn cache(&self) -> Row;
    /// Implements `atoll.clear_cache()`.
    ///
    /// # Errors
    /// `InsufficientPrivilege`.
    fn clear_cache(&self) -> Result<()>;
    /// Returns the last error of the job identified by `table`, if this node has recorded one and the session may see
    /// it.
    fn job_error(&self, table: RelationId) -> Option<String>;
    /// Returns the size in bytes of one replica of a fragment.
    fn fragment_bytes(&self, table: &Table, fragment: FragmentId) -> u64;
    /// Implements `nextval(…)`. May block.
    ///
    /// # Errors
    /// `SequenceExhausted`.
    fn next_value(&self, sequence: &Sequence) -> Result<i64>;
    /// Like [`SessionAccess::next_value`], without blocking.
    fn advance_sequence<'a>(&'a self, sequence: &'a Sequence) -> BoxFuture<'a, Result<i64>>;

    /// Like [`SessionAccess::set_value`], without blocking.
    fn position_sequence<'a>(&'a self, sequence: &'a Sequence, value: i64, called: bool) -> BoxFuture<'a, Result<()>>;

    /// Records a value that was drawn from a sequence, for `currval` and `lastval`.
    fn record_sequence_value(&self, sequence: RelationId, value: i64);

    /// Implements `currval(…)`.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`.
    fn current_value(&self, sequence: &Sequence) -> Result<i64>;
    /// Implements `lastval()`.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`.
    fn last_value(&self) -> Result<i64>;
    /// Implements `setval(…)`. May block.
    ///
    /// # Errors
    /// `InvalidParameterValue`.
    fn set_value(&self, sequence: &Sequence, value: i64, called: bool) -> Result<()>;
    /// Implements `atoll.resolve_transaction(…)`. May block.
    ///
    /// # Errors
    /// `InsufficientPrivilege`, or any error from [`Cluster::resolve`](atoll_ports::cluster::Cluster::resolve).
    fn resolve_transaction(&self, name: &str, commit: bool) -> Result<u64>;
    /// Implements `pg_advisory_lock(…)` and related functions. Returns true if the operation succeeded.
    ///
    /// # Errors
    /// `LockTimeout`.
    fn advisory(&self, call: AdvisoryCall) -> BoxFuture<'_, Result<bool>>;
}

/// Passes the session to functions as a DataFusion configuration extension.
#[derive(Clone, Debug, Default)]
pub struct SessionHooks(pub Option<Arc<dyn SessionAccess>>);

crate::config_extension::impl_config_extension!(SessionHooks, "atoll_session");

pub(super) fn hooks<'c>(call: &'c Call<'_>) -> Result<&'c Arc<dyn SessionAccess>> {
    call.options
        .extensions
        .get::<SessionHooks>()
        .and_then(|h| h.0.as_ref())
        .ok_or_else(|| Error::unsupported("session-dependent functions cannot be used in this context"))
}

/// The functions that depend on the session.
const SESSION_FUNCTIONS: [&str; 30] = [
    "pg_cancel_backend",
    "pg_stat_statements_reset",
    "atoll.resolve_transaction",
    "atoll.clear_cache",
    "atoll.locate",
    "pg_table_size",
    "pg_relation_size",
    "pg_total_relation_size",
    "pg_indexes_size",
    "pg_database_size",
    "pg_tablespace_size",
    // A subquery may call a session-dependent function, so the function that evaluates subqueries also counts as
    // session-dependent.
    crate::read::APPLY_FUNCTION,
    "pg_backend_pid",
    "txid_current",
    "pg_current_xact_id",
    "current_setting",
    "set_config",
    "nextval",
    "currval",
    "lastval",
    "setval",
    "now",
    "current_timestamp",
    "transaction_timestamp",
    "statement_timestamp",
    "localtimestamp",
    "current_date",
    "today",
    "timeofday",
    "clock_timestamp",
];

/// The system views whose rows depend on the session.
const SESSION_VIEWS: [&str; 17] = [
    "pg_settings",
    "pg_prepared_statements",
    "pg_cursors",
    "pg_stat_activity",
    "pg_class",
    "pg_stat_statements",
    "statements",
    "cache",
    "cached_answers",
    "history",
    "endpoints",
    "fragments",
    "maps",
    "replica_uses",
    "consumers",
    "materialized_views",
    "lost_updates",
];

/// Returns true if an expression calls a session-dependent function outside its subqueries.
pub fn expression_depends_on_session(expr: &Expr) -> bool {
    expr.exists(|e| {
        Ok(matches!(e, Expr::ScalarFunction(f) if SESSION_FUNCTIONS.contains(&f.name()) || advisory::NAMES.contains(&f.name())))
    })
    .unwrap_or(true)
}

/// Returns true if a plan uses a session-dependent function or system view.
pub fn plan_depends_on_session(plan: &LogicalPlan) -> bool {
    let mut depends = false;
    let walked = plan.apply_with_subqueries(|node| {
        depends |= matches!(node, LogicalPlan::TableScan(s) if SESSION_VIEWS.contains(&s.table_name.table()) && crate::pg::catalogs::scans_system_table(s));
        node.apply_expressions(|expr| {
            depends |= expression_depends_on_session(expr);
            Ok(TreeNodeRecursion::Continue)
        })
    });
    depends || walked.is_err()
}

/// The version string that clients use for feature detection.
pub const VERSION: &str = "PostgreSQL 15.0 (Atoll)";

pub(super) fn functions(catalog: &Arc<Catalog>, identity: &Identity) -> Vec<Scalar> {
    let constant = |name, value: String| {
        Scalar::new(name, 0..=0, SqlType::Text, move |_, _| Ok(Value::Text(value.clone()))).stable()
    };
    let transaction_start_function = |name| {
        Scalar::new(name, 0..=0, SqlType::TimestampTz(None), |call, _| {
            Ok(Value::TimestampTz(hooks(call)?.transaction_start()))
        })
        .stable()
    };
    let date = |name| {
        Scalar::new(name, 0..=0, SqlType::Date, |call, _| {
            let days = call.zone().to_local(hooks(call)?.transaction_start()).div_euclid(86_400_000_000);
            Ok(Value::Date(i32::try_from(days).unwrap_or(i32::MAX)))
        })
        .stable()
    };
    let schemas = SqlType::Array(Box::new(SqlType::Text));
    let mut functions = vec![
        constant("version", VERSION.into()),
        constant("current_user", identity.current_user.to_string()),
        constant("session_user", identity.session_user.to_string()),
        constant("current_database", "atoll".into()),
        constant("current_schema", "public".into()),
        Scalar::new("current_schemas", 1..=1, schemas, |_, args| {
            let mut names = vec![Value::Text("public".into())];
            if args[0] == Value::Bool(true) {
                names.insert(0, Value::Text("pg_catalog".into()));
            }
            Ok(Value::Array(names))
        }),
        Scalar::new("pg_backend_pid", 0..=0, SqlType::Int4, |call, _| Ok(Value::Int4(hooks(call)?.process_id())))
            .stable(),
        Scalar::new("pg_cancel_backend", 1..=1, SqlType::Bool, |call, args| {
            let process_id = i32::try_from(integer(&args[0])).unwrap_or_default();
            Ok(Value::Bool(hooks(call)?.cancel(process_id)?))
        })
        .volatile(),
        Scalar::new("pg_stat_statements_reset", 0..=0, SqlType::Text, |call, _| {
            hooks(call)?.reset_statement_stats()?;
            Ok(Value::Text(String::new()))
        })
        .volatile(),
        Scalar::new("atoll.locate", 2..=33, SqlType::Text, |call, args| {
            let arg_texts = args.iter().zip(call.types.iter()).map(|(value, ty)| atoll_model::text::to_text(ty, value));
            let key: Vec<String> = arg_texts.skip(1).collect();
            let location = hooks(call)?.locate(text(&args[0]), &key.iter().map(String::as_str).collect::<Vec<_>>())?;
            Ok(location.map_or(Value::Null, Value::Text))
        })
        .volatile(),
        Scalar::new("atoll.clear_cache", 0..=0, SqlType::Text, |call, _| {
            hooks(call)?.clear_cache()?;
            Ok(Value::Text(String::new()))
        })
        .volatile(),
        Scalar::new("txid_current", 0..=0, SqlType::Int8, |call, _| {
            Ok(Value::Int8(hooks(call)?.transaction_id() as i64))
        })
        .stable(),
        Scalar::new("pg_current_xact_id", 0..=0, SqlType::Int8, |call, _| {
            Ok(Value::Int8(hooks(call)?.transaction_id() as i64))
        })
        .stable(),
        Scalar::new("pg_is_in_recovery", 0..=0, SqlType::Bool, |_, _| Ok(Value::Bool(false))).stable(),
        Scalar::new("clock_timestamp", 0..=0, SqlType::TimestampTz(None), |_, _| Ok(Value::TimestampTz(clock::now())))
            .volatile(),
        transaction_start_function("now"),
        transaction_start_function("current_timestamp"),
        transaction_start_function("transaction_timestamp"),
        transaction_start_function("statement_timestamp"),
        Scalar::new("localtimestamp", 0..=0, SqlType::Timestamp(None), |call, _| {
            Ok(Value::Timestamp(call.zone().to_local(hooks(call)?.transaction_start())))
        })
        .stable(),
        date("current_date"),
        date("today"),
        Scalar::new("gen_random_uuid", 0..=0, SqlType::Uuid, |_, _| Ok(Value::Text(uuid::Uuid::new_v4().to_string())))
            .volatile(),
        Scalar::new("uuidv7", 0..=0, SqlType::Uuid, |_, _| Ok(Value::Text(uuids::next().to_string()))).volatile(),
        Scalar::new("uuid_extract_timestamp", 1..=1, SqlType::TimestampTz(None), |_, args| {
            Ok(uuids::time_of(text(&args[0])).map_or(Value::Null, Value::TimestampTz))
        }),
        Scalar::new("inet_server_addr", 0..=0, SqlType::Text, |_, _| Ok(Value::Null)).stable(),
        Scalar::new("inet_server_port", 0..=0, SqlType::Int4, |_, _| Ok(Value::Null)).stable(),
        Scalar::new("inet_client_addr", 0..=0, SqlType::Text, |_, _| Ok(Value::Null)).stable(),
        Scalar::new("current_setting", 1..=2, SqlType::Text, |call, args| {
            let name = text(&args[0]).to_lowercase();
            match hooks(call)?.setting(&name) {
                Some(value) => Ok(Value::Text(value)),
                None if args.get(1) == Some(&Value::Bool(true)) => Ok(Value::Null),
                None => Err(Error::new(
                    ErrorKind::UndefinedObject,
                    format!("unrecognized configuration parameter \"{name}\""),
                )),
            }
        })
        .stable(),
        Scalar::new("set_config", 3..=3, SqlType::Text, |call, args| {
            let local = args[2] == Value::Bool(true);
            Ok(Value::Text(hooks(call)?.set_setting(&text(&args[0]).to_lowercase(), text(&args[1]), local)?))
        })
        .volatile(),
        Scalar::new("lastval", 0..=0, SqlType::Int8, |call, _| Ok(Value::Int8(hooks(call)?.last_value()?))).volatile(),
    ];
    functions.push(
        Scalar::new("atoll.resolve_transaction", 2..=2, SqlType::Int8, |call, args| {
            let commit = match text(&args[1]) {
                "commit" => true,
                "rollback" => false,
                other => {
                    return Err(Error::new(
                        ErrorKind::InvalidParameterValue,
                        format!("transaction outcome must be 'commit' or 'rollback', not '{other}'"),
                    ));
                }
            };
            let resolved_count = hooks(call)?.resolve_transaction(text(&args[0]), commit)?;
            Ok(Value::Int8(i64::try_from(resolved_count).unwrap_or(i64::MAX)))
        })
        .volatile(),
    );
    let sequences = |catalog: &Arc<Catalog>| {
        let catalog = catalog.clone();
        move |args: &[Value]| find_sequence(&catalog, &args[0])
    };
    let find = sequences(catalog);
    functions.push(
        Scalar::new("nextval", 1..=1, SqlType::Int8, move |call, args| {
            Ok(Value::Int8(hooks(call)?.next_value(find(args)?.as_ref())?))
        })
        .volatile(),
    );
    let find = sequences(catalog);
    functions.push(
        Scalar::new("currval", 1..=1, SqlType::Int8, move |call, args| {
            Ok(Value::Int8(hooks(call)?.current_value(find(args)?.as_ref())?))
        })
        .volatile(),
    );
    let find = sequences(catalog);
    functions.push(
        Scalar::new("setval", 2..=3, SqlType::Int8, move |call, args| {
            let value = integer(&args[1]);
            hooks(call)?.set_value(find(args)?.as_ref(), value, args.get(2) != Some(&Value::Bool(false)))?;
            Ok(Value::Int8(value))
        })
        .volatile(),
    );
    functions
}

/// Looks up a sequence by name or OID.
fn find_sequence(catalog: &Catalog, value: &Value) -> Result<Arc<Sequence>> {
    let matching_sequence = match value {
        Value::Text(name) => catalog.sequence(&super::definitions::unqualified_name(name)),
        other => {
            other.as_i64().and_then(|id| u32::try_from(id).ok()).and_then(|id| catalog.sequences.get(&RelationId(id)))
        }
    };
    let display_name = match value {
        Value::Text(name) => name.clone(),
        other => integer(other).to_string(),
    };
    matching_sequence.cloned().ok_or_else(|| {
        let relation_exists = catalog.names.contains_key(&super::definitions::unqualified_name(&display_name));
        if relation_exists {
            Error::new(ErrorKind::WrongObjectType, format!("\"{display_name}\" is not a sequence"))
        } else {
            Error::new(ErrorKind::UndefinedTable, format!("relation \"{display_name}\" does not exist"))
        }
    })
}
