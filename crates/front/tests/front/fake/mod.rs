//! A fake database without an engine. Its few statements exercise every code path of the listeners.

#![allow(dead_code, clippy::unwrap_used, reason = "shared by several tests, each of which uses only part of it")]

use arrow_array::{ArrayRef, Int64Array, RecordBatch, StringArray};
use arrow_schema::{Schema, SchemaRef};
use atoll_macros::dyn_async;
use atoll_model::{Blob, Catalog, Error, ErrorKind, RelationId, Result, Site, SiteId, SqlType, Value, Zone};
use atoll_ports::backup::RepositoryStatus;
use atoll_ports::calls::{CallAnswer, CallStatement, SequenceDraws};
use atoll_ports::changefeed::FeedMetrics;
use atoll_ports::cluster::Transaction;
use atoll_ports::mailbox::Mailbox;
use atoll_ports::objects::ObjectStore;
use atoll_ports::progress::ProgressState;
use atoll_ports::scheduler::{Group, Owner, Work};
use atoll_ports::scram;
use atoll_ports::session::{
    BatchStream, Canceller, ConsumerMetrics, CopyFormat, CopyIn, CopyOptions, Credentials, Database, Execution, Notice,
    ObjectStoreRef, ParameterType, Parsed, Prepared, ReplicationReply, RequestKey, ResultColumn, RowSink, Session,
    Startup, StoredResponse, TransactionStatus, Usage,
};
use futures::StreamExt;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The shared state of the fake database.
pub struct Fake {
    /// The batches of completed COPY statements.
    pub copied: Mutex<Vec<RecordBatch>>,
    /// The number of committed INSERTs.
    pub committed: AtomicU64,
    /// The number of open sessions.
    pub sessions: AtomicU64,
    /// The number of `SLEEP` statements started.
    pub sleeping: AtomicU64,
    /// The number of `SLEEP` statements cancelled.
    pub cancelled: AtomicU64,
    /// Set when the stream of `SELECT ENDLESS` is dropped.
    pub dropped: Arc<AtomicBool>,
    /// The verifier of alice's password.
    pub alice: Mutex<String>,
    /// The catalog, which defines the endpoints.
    pub catalog: Mutex<Arc<Catalog>>,
}

impl Fake {
    pub fn new() -> Arc<Fake> {
        let alice = scram::verifier("sécret").unwrap();
        let catalog = Catalog::initial();
        Arc::new(Fake {
            copied: Mutex::default(),
            committed: AtomicU64::new(0),
            sessions: AtomicU64::new(0),
            sleeping: AtomicU64::new(0),
            cancelled: AtomicU64::new(0),
            dropped: Arc::default(),
            alice: Mutex::new(alice),
            catalog: Mutex::new(Arc::new(catalog)),
        })
    }
}

/// Implements `Database` on top of [`Fake`].
pub struct FakeDatabase(pub Arc<Fake>);

#[dyn_async]
impl Database for FakeDatabase {
    async fn connect(&self, startup: Startup) -> Result<Box<dyn Session>> {
        if startup.database == "nowhere" {
            return Err(Error::new(ErrorKind::InvalidCatalog, "database \"nowhere\" does not exist"));
        }
        self.0.sessions.fetch_add(1, Ordering::SeqCst);
        Ok(Box::new(FakeSession {
            fake: self.0.clone(),
            startup,
            status: TransactionStatus::Idle,
            canceller: Arc::default(),
            pending: 0,
            fail_commit: false,
            deallocated: None,
            changed: Vec::new(),
            notices: Vec::new(),
        }))
    }

    fn credentials(&self, user: &str) -> Option<Credentials> {
        match user {
            "atoll" => Some(Credentials::NoPassword),
            "alice" => Some(Credentials::Scram(self.0.alice.lock().clone())),
            _ => None,
        }
    }

    fn catalog(&self) -> Arc<Catalog> {
        self.0.catalog.lock().clone()
    }

    fn has_password(&self) -> bool {
        !self.0.alice.lock().is_empty()
    }

    async fn run_call(
        &self,
        _txn: Arc<dyn Transaction>,
        _group: SiteId,
        _statement: &CallStatement,
    ) -> (Option<CallAnswer>, SequenceDraws) {
        (None, SequenceDraws::new())
    }

    fn is_short_call(&self, _statement: &CallStatement) -> bool {
        false
    }

    fn objects(&self, _store: ObjectStoreRef<'_>) -> Result<Arc<dyn ObjectStore>> {
        Err(Error::unsupported("blobs are not supported"))
    }

    fn record_endpoint_request(&self, _endpoint: RelationId, _elapsed: Duration, _failed: bool) {}

    fn record_refusal(&self) {}

    fn record_login(&self, _: &atoll_ports::audit::Login<'_>, _: Option<&Error>) -> Result<()> {
        Ok(())
    }

    fn refuses_login(&self, _: &str, _: &str) -> bool {
        false
    }

    fn count_unrecorded_login(&self) {}

    fn check_election(&self, _: &str) -> Result<()> {
        Ok(())
    }

    fn record_election(&self, _: atoll_ports::audit::RequestedElection<'_>, _: Option<&Error>) {}

    fn record_denied_request(&self, _: &str, _: std::net::SocketAddr, _: &str, _: &Error) {}

    fn changefeed_metrics(&self) -> Vec<FeedMetrics> {
        vec![]
    }

    async fn repositories(&self) -> Vec<RepositoryStatus> {
        vec![]
    }

    fn consumer_metrics(&self) -> Vec<ConsumerMetrics> {
        vec![]
    }
}

struct FakeSession {
    fake: Arc<Fake>,
    startup: Startup,
    status: TransactionStatus,
    canceller: Arc<Canceller>,
    pending: u64,
    fail_commit: bool,
    deallocated: Option<String>,
    changed: Vec<(String, String)>,
    notices: Vec<Notice>,
}

impl Drop for FakeSession {
    fn drop(&mut self) {
        self.fake.sessions.fetch_sub(1, Ordering::SeqCst);
    }
}

pub fn column(name: &str, ty: SqlType) -> ResultColumn {
    ResultColumn::new(name, ty)
}

/// Returns one value of each type, with its text format.
pub fn one_of_each() -> Vec<(ResultColumn, Value, &'static str)> {
    let array = |t: SqlType| SqlType::Array(Box::new(t));
    vec![
        (column("bool", SqlType::Bool), Value::Bool(true), "t"),
        (column("int2", SqlType::Int2), Value::Int2(-7), "-7"),
        (column("int4", SqlType::Int4), Value::Int4(i32::MIN), "-2147483648"),
        (column("int8", SqlType::Int8), Value::Int8(i64::MAX), "9223372036854775807"),
        (column("float4", SqlType::Float4), Value::Float4(0.1), "0.1"),
        (column("float8", SqlType::Float8), Value::Float8(1e15), "1e+15"),
        (column("numeric", SqlType::Numeric(Some((10, 2)))), Value::Numeric(1250, 2), "12.50"),
        (column("numeric_free", SqlType::Numeric(None)), Value::Numeric(125_000_000_000, 10), "12.5"),
        (column("text", SqlType::Text), Value::Text("héllo".into()), "héllo"),
        (column("varchar", SqlType::Varchar(Some(9))), Value::Text("v".into()), "v"),
        (column("char", SqlType::Char(3)), Value::Text("c".into()), "c  "),
        (column("bytea", SqlType::Bytea), Value::Bytea(vec![0, 255]), "\\x00ff"),
        (column("date", SqlType::Date), Value::Date(0), "1970-01-01"),
        (column("time", SqlType::Time(None)), Value::Time(3_661_500_000), "01:01:01.5"),
        (column("timestamp", SqlType::Timestamp(None)), Value::Timestamp(0), "1970-01-01 00:00:00"),
        (column("timestamptz", SqlType::TimestampTz(None)), Value::TimestampTz(1), "1970-01-01 00:00:00.000001+00"),
        (column("interval", SqlType::Interval), Value::Text("1 day 02:00:00".into()), "1 day 02:00:00"),
        (
            column("uuid", SqlType::Uuid),
            Value::Text("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11".into()),
            "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11",
        ),
        (column("json", SqlType::Json), Value::Text("{\"a\":1}".into()), "{\"a\":1}"),
        (column("jsonb", SqlType::Jsonb), Value::Text("{\"a\": 1}".into()), "{\"a\": 1}"),
        (column("ints", array(SqlType::Int4)), Value::Array(vec![Value::Int4(1), Value::Null]), "{1,NULL}"),
        (column("null", SqlType::Text), Value::Null, ""),
    ]
}

/// Returns the columns and schema of `SELECT SERIES` and of the COPY table.
pub fn series_columns() -> (Vec<ResultColumn>, SchemaRef) {
    let columns = vec![column("n", SqlType::Int8), column("t", SqlType::Text)];
    let fields: Vec<_> = columns.iter().map(|c| c.ty.field(&c.name, true)).collect();
    (columns, Arc::new(Schema::new(fields)))
}

pub fn series(from: i64, to: i64) -> RecordBatch {
    let n: ArrayRef = Arc::new(Int64Array::from_iter_values(from..to));
    let t: ArrayRef = Arc::new(StringArray::from_iter((from..to).map(|i| (i % 10 != 0).then(|| format!("row {i}")))));
    RecordBatch::try_new(series_columns().1, vec![n, t]).unwrap()
}

struct SetOnDrop(Arc<AtomicBool>);

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

struct Sink {
    fake: Arc<Fake>,
    batches: Vec<RecordBatch>,
}

#[dyn_async]
impl RowSink for Sink {
    async fn push(&mut self, batch: RecordBatch) -> Result<()> {
        // Yield to other tasks, as a real engine would.
        tokio::task::yield_now().await;
        self.batches.push(batch);
        Ok(())
    }
    fn report(&self, _: &mut ProgressState) {}

    async fn finish(self: Box<Self>) -> Result<u64> {
        let rows = self.batches.iter().map(|b| b.num_rows() as u64).sum();
        self.fake.copied.lock().extend(self.batches);
        Ok(rows)
    }
}

fn number_in(sql: &str) -> i64 {
    sql.split_ascii_whitespace().last().and_then(|w| w.parse().ok()).unwrap_or(0)
}

fn copy_options(sql: &str) -> CopyOptions {
    let csv = sql.contains("CSV");
    CopyOptions {
        format: if csv { CopyFormat::Csv } else { CopyFormat::Text },
        delimiter: if csv { b',' } else { b'\t' },
        null: if csv { String::new() } else { "\\N".to_string() },
        header: sql.contains("HEADER"),
        quote: b'"',
        escape: b'"',
        force_quote: Vec::new(),
    }
}

#[dyn_async]
impl Session for FakeSession {
    fn parse(&mut self, sql: &str) -> Result<Vec<Parsed>> {
        if let Some(offset) = sql.find("SYNTAX") {
            return Err(Error::new(ErrorKind::Syntax, "syntax error at or near \"SYNTAX\"").position(offset as u32 + 1));
        }
        let statements = sql.split(';').map(str::trim).filter(|s| !s.is_empty());
        Ok(statements.map(|s| Parsed { sql: s.into(), tree: Arc::new(()) }).collect())
    }

    async fn prepare(&mut self, statement: Parsed, declared: &[Option<ParameterType>]) -> Result<Arc<Prepared>> {
        let sql = statement.sql.clone();
        if sql.contains("MISSING") {
            return Err(Error::new(ErrorKind::UndefinedTable, "relation \"missing\" does not exist")
                .position(sql.find("MISSING").unwrap() as u32 + 1));
        }
        let (param_types, columns) = match sql.as_ref() {
            s if s.starts_with("SELECT abalance") => (vec![SqlType::Int4], vec![column("abalance", SqlType::Int4)]),
            s if s.starts_with("ECHO") => {
                let ty = s.strip_prefix("ECHO ").and_then(SqlType::parse);
                let ty = ty.unwrap_or(match declared.first() {
                    Some(Some(ParameterType::Stored(ty))) => ty.clone(),
                    _ => SqlType::Text,
                });
                (vec![ty.clone()], vec![column("echo", ty)])
            }
            "SELECT TYPES" => (vec![], one_of_each().into_iter().map(|(c, _, _)| c).collect()),
            s if s.starts_with("SELECT SERIES") || s.starts_with("SELECT ENDLESS") || s == "SELECT BROKEN" => {
                (vec![], series_columns().0)
            }
            _ => (vec![], vec![]),
        };
        let returns_rows = !columns.is_empty();
        let columns = columns.into();
        Ok(Arc::new(Prepared { sql, param_types, param_codecs: vec![], columns, returns_rows, plan: Arc::new(()) }))
    }

    async fn execute(&mut self, prepared: &Arc<Prepared>, params: Vec<Value>) -> Result<Execution> {
        let sql = prepared.sql.as_ref();
        if self.status == TransactionStatus::Failed && !matches!(sql, "ROLLBACK" | "COMMIT") {
            return Err(Error::new(ErrorKind::InFailedTransaction, "current transaction is aborted"));
        }
        let done = |tag, rows| Ok(Execution::Done { tag, rows });
        let columns = prepared.columns.clone();
        let (_, schema) = series_columns();
        match sql {
            s if s.starts_with("SELECT abalance") => {
                let balance = params.first().and_then(Value::as_i64).unwrap_or(0) as i32;
                Ok(Execution::Rows { columns, rows: vec![vec![Value::Int4(balance)]], tag: "SELECT" })
            }
            s if s.starts_with("ECHO") => Ok(Execution::Rows { columns, rows: vec![params], tag: "SELECT" }),
            "SELECT TYPES" => {
                let row = one_of_each().into_iter().map(|(_, v, _)| v).collect();
                Ok(Execution::Rows { columns, rows: vec![row], tag: "SELECT" })
            }
            s if s.starts_with("SELECT SERIES") => {
                let n = number_in(s);
                let batches = (0..n).step_by(1000).map(move |from| Ok(series(from, (from + 1000).min(n))));
                Ok(Execution::Batches {
                    columns,
                    schema,
                    stream: futures::stream::iter(batches).boxed(),
                    tag: "SELECT",
                })
            }
            "SELECT ENDLESS" => {
                let guard = SetOnDrop(self.fake.dropped.clone());
                let stream = futures::stream::unfold((guard, 0), |(guard, n)| async move {
                    tokio::task::yield_now().await;
                    Some((Ok(series(n, n + 1000)), (guard, n + 1000)))
                });
                Ok(Execution::Batches { columns, schema, stream: stream.boxed(), tag: "SELECT" })
            }
            "SELECT BROKEN" => {
                let items = vec![Ok(series(0, 10)), Err(Error::new(ErrorKind::DivisionByZero, "division by zero"))];
                Ok(Execution::Batches { columns, schema, stream: futures::stream::iter(items).boxed(), tag: "SELECT" })
            }
            "SLEEP" => {
                self.fake.sleeping.fetch_add(1, Ordering::SeqCst);
                self.canceller.cancelled().await;
                self.fake.cancelled.fetch_add(1, Ordering::SeqCst);
                self.fail();
                Err(Error::new(ErrorKind::QueryCanceled, "canceling statement due to user request"))
            }
            "FAIL" => {
                self.fail();
                Err(Error::new(ErrorKind::UniqueViolation, "duplicate key value violates unique constraint \"t_pkey\"")
                    .detail("Key (id)=(1) already exists.")
                    .hint("Use ON CONFLICT.")
                    .constraint("t_pkey")
                    .table("t"))
            }
            "FAIL COMMIT" => {
                self.fail_commit = true;
                done("INSERT 0", Some(1))
            }
            "INSERT" => {
                self.pending += 1;
                done("INSERT 0", Some(1))
            }
            "NOTICE" => {
                let message = "watch out".to_string();
                self.notices.push(Notice::new("WARNING", "01000", message));
                done("DO", None)
            }
            s if s.starts_with("SET ") => {
                self.changed.push(("application_name".to_string(), s[4..].to_string()));
                done("SET", None)
            }
            s if s.starts_with("DEALLOCATE ") => {
                self.deallocated = s.strip_prefix("DEALLOCATE ").map(str::to_owned);
                done("DEALLOCATE", None)
            }
            "BEGIN" | "START TRANSACTION" => {
                self.status = TransactionStatus::InTransaction;
                done("BEGIN", None)
            }
            "COMMIT" if self.status == TransactionStatus::InTransaction => {
                self.status = TransactionStatus::Idle;
                self.fake.committed.fetch_add(std::mem::take(&mut self.pending), Ordering::SeqCst);
                done("COMMIT", None)
            }
            "ROLLBACK" | "COMMIT" => {
                self.status = TransactionStatus::Idle;
                self.pending = 0;
                done("ROLLBACK", None)
            }
            s if s.starts_with("COPY t FROM") => {
                let (columns, schema) = series_columns();
                let sink = Box::new(Sink { fake: self.fake.clone(), batches: Vec::new() });
                Ok(Execution::CopyIn(Box::new(CopyIn {
                    now: 0,
                    input: Default::default(),
                    options: copy_options(s),
                    table: "t".into(),
                    columns,
                    schema,
                    sink,
                    progress: Default::default(),
                    spread_after: None,
                    source: None,
                })))
            }
            s if s.starts_with("COPY t TO") => {
                let (columns, _) = series_columns();
                let stream = futures::stream::iter([Ok(series(0, 25))]).boxed();
                let progress = Default::default();
                Ok(Execution::CopyOut { options: copy_options(s), columns, destination: None, progress, stream })
            }
            other => Err(Error::new(ErrorKind::Syntax, format!("the fake database does not support \"{other}\""))),
        }
    }

    fn take_deallocated(&mut self) -> Option<String> {
        self.deallocated.take()
    }

    async fn sync(&mut self, failed: bool) -> Result<()> {
        if self.status != TransactionStatus::Idle {
            return Ok(());
        }
        let pending = std::mem::take(&mut self.pending);
        if failed {
            self.fail_commit = false;
            return Ok(());
        }
        if std::mem::take(&mut self.fail_commit) {
            return Err(Error::new(ErrorKind::SerializationFailure, "could not serialize access"));
        }
        self.fake.committed.fetch_add(pending, Ordering::SeqCst);
        Ok(())
    }

    fn fail(&mut self) {
        if self.status == TransactionStatus::InTransaction {
            self.status = TransactionStatus::Failed;
        }
    }

    fn status(&self) -> TransactionStatus {
        self.status
    }

    fn reported_settings(&self) -> Vec<(String, String)> {
        let name = self.startup.settings.iter().find(|(n, _)| n == "application_name").map(|(_, v)| v.clone());
        [
            ("server_version", "15.0".to_string()),
            ("client_encoding", "UTF8".to_string()),
            ("DateStyle", "ISO, MDY".to_string()),
            ("TimeZone", "UTC".to_string()),
            ("standard_conforming_strings", "on".to_string()),
            ("application_name", name.unwrap_or_default()),
            ("is_superuser", if self.startup.user == "atoll" { "on" } else { "off" }.to_string()),
        ]
        .map(|(n, v)| (n.to_string(), v))
        .to_vec()
    }

    fn changed_settings(&mut self) -> Vec<(String, String)> {
        std::mem::take(&mut self.changed)
    }

    fn notices(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.notices)
    }

    fn owner(&self) -> Arc<dyn Owner> {
        Work::anonymous(Group::BACKGROUND).owner().clone()
    }

    fn canceller(&self) -> Arc<Canceller> {
        self.canceller.clone()
    }

    fn cached_prepared(&self, _statement: &Parsed, _param_types: &[Option<ParameterType>]) -> Option<Arc<Prepared>> {
        None
    }

    fn can_prepare_inline(&self, _statement: &Parsed) -> bool {
        false
    }

    fn can_execute_inline(&self, _prepared: &Prepared) -> bool {
        false
    }

    fn name_statement(&mut self, _name: &str, _prepared: Option<&Arc<Prepared>>) {}

    fn close_statement(&mut self, _name: &str) {}

    fn sql_statement(&self, _name: &str) -> Option<Arc<Prepared>> {
        None
    }

    fn expect_sync(&mut self) {}

    fn accept_any_columns(&mut self) {}

    fn suspend_result(&mut self, _: &Prepared, rows: BatchStream) -> BatchStream {
        rows
    }

    fn resume_statement(&mut self, _: &Prepared) -> Result<()> {
        Ok(())
    }

    async fn restart_copy(&mut self) -> Result<Box<dyn RowSink>> {
        Err(Error::unsupported("restarting COPY is not supported"))
    }

    async fn replicate(&mut self, _text: &str) -> Result<Option<ReplicationReply>> {
        Err(Error::unsupported("replication connections are not supported"))
    }

    fn needs_stored_response(&self, _sql: &str) -> Result<bool> {
        Ok(true)
    }

    async fn find_stored_response(&mut self, key: &RequestKey) -> Result<Option<StoredResponse>> {
        Err(Error::unsupported(format!("storing responses for {} is not supported", key.endpoint)))
    }

    async fn store_response(&mut self, key: &RequestKey, _response: StoredResponse) -> Result<()> {
        Err(Error::unsupported(format!("storing responses for {} is not supported", key.endpoint)))
    }

    async fn add_blob(&mut self, blob: &Blob, _site: Option<&Site>, _lost: Option<&Blob>) -> Result<Option<Blob>> {
        Err(Error::unsupported(format!("cannot store blob {} because blobs are not supported", blob.id)))
    }

    async fn find_blob(&mut self, _id: &str) -> Result<Option<Blob>> {
        Ok(None)
    }

    fn idle_timeout(&self) -> Option<Duration> {
        None
    }

    fn zone(&self) -> Zone {
        Zone::UTC
    }

    fn setting(&self, _name: &str) -> Option<String> {
        None
    }

    fn set_setting(&mut self, name: &str, _value: &str) -> Result<()> {
        Err(Error::unsupported(format!("setting \"{name}\" is not supported")))
    }

    fn take_usage(&mut self) -> Usage {
        Usage::default()
    }

    fn cursor_columns(&self, _name: &str) -> Option<Vec<ResultColumn>> {
        None
    }

    fn mailbox(&self) -> Arc<Mailbox> {
        Arc::default()
    }
}
