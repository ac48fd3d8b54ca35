//! The interface between the listeners (wire protocol, HTTP) and the SQL engine: a [`Database`] that opens
//! [`Session`]s.
//!
//! Transactions follow PostgreSQL's rules. Without an explicit BEGIN, the statements between two [`Session::sync`]
//! calls form an implicit transaction, which `sync` commits if none failed and rolls back otherwise. After an error in
//! an explicit transaction, every statement except ROLLBACK, ROLLBACK TO and COMMIT fails with 25P02.

use crate::audit::{Login, RequestedElection};
use crate::calls::{CallAnswer, CallStatement, SequenceDraws};
use crate::cluster::{ReplicaAccess, Transaction};
pub use crate::codec::{ParameterType, TypeCodec};
use crate::connection::ClientConnection;
use crate::copy::{CopyDestination, CopySource};
use crate::mailbox::Mailbox;
use crate::objects::ObjectStore;
use crate::progress::{Progress, ProgressState};
use crate::replication::OutputStream;
pub use crate::scan::BatchStream;
use crate::scheduler::Owner;
use arrow_array::RecordBatch;
use arrow_schema::SchemaRef;
use atoll_macros::dyn_async;
use atoll_model::{Blob, Catalog, Error, RelationId, Result, Site, SiteId, SqlType, Value, Zone};
use std::any::Any;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

pub use crate::notice::Notice;

/// The listeners' interface to the SQL engine.
#[dyn_async]
pub trait Database: Send + Sync {
    /// Opens a session for an authenticated user. It waits for a transaction that drops or renames the database.
    ///
    /// # Errors
    /// `InvalidCatalog` when there is no such database, `TooManyConnections`, `AdminShutdown`.
    async fn connect(&self, startup: Startup) -> Result<Box<dyn Session>>;

    /// Returns the credentials of `user`, or `None` if the user does not exist. The listener must not reveal that
    /// difference to the client.
    fn credentials(&self, user: &str) -> Option<Credentials>;

    /// Returns the current catalog, which listeners use to look up endpoints and their privileges.
    fn catalog(&self) -> Arc<Catalog>;

    /// Returns true if any role has a password. Otherwise only local connections can log in.
    fn has_password(&self) -> bool;

    /// Runs another node's [shipped call](crate::calls) in a guest transaction at a `group`. Returns the answer,
    /// unless it is declined, and the values that it has drawn from sequences.
    async fn run_call(
        &self,
        txn: Arc<dyn Transaction>,
        group: SiteId,
        statement: &CallStatement,
    ) -> (Option<CallAnswer>, SequenceDraws);

    /// Returns true if [`Database::run_call`] is unlikely to delay the other tasks of its thread.
    fn is_short_call(&self, statement: &CallStatement) -> bool;

    /// Returns the object store for a site or an existing blob.
    ///
    /// # Errors
    /// As [`Services::objects`](crate::services::Services::objects).
    fn objects(&self, store: ObjectStoreRef<'_>) -> Result<Arc<dyn ObjectStore>>;

    /// Records a completed endpoint request, for `atoll.endpoints`.
    fn record_endpoint_request(&self, endpoint: RelationId, elapsed: Duration, failed: bool);

    /// Records a client that was refused while the database was unavailable, for `atoll.history`.
    fn record_refusal(&self);

    /// Records an attempt to log in, if the audit settings ask for it. `error` is what the client is told.
    ///
    /// # Errors
    /// `Io` if a successful login cannot be recorded. The listener must then refuse it.
    fn record_login(&self, login: &Login<'_>, error: Option<&Error>) -> Result<()>;

    /// Returns true if a login would be refused now, because its record cannot be written.
    fn refuses_login(&self, user: &str, database: &str) -> bool;

    /// Counts a login that was admitted without its record.
    fn count_unrecorded_login(&self);

    /// Checks that an election can be recorded, if it needs a record.
    ///
    /// # Errors
    /// `Io`. The election must then not be held.
    fn check_election(&self, user: &str) -> Result<()>;

    /// Records an election and its outcome, if the audit settings ask for it.
    fn record_election(&self, election: RequestedElection<'_>, error: Option<&Error>);

    /// Records an HTTP request that is denied before it has a session, if the audit settings ask for it. `request` has
    /// its method and its route.
    fn record_denied_request(&self, user: &str, address: SocketAddr, request: &str, error: &Error);

    /// Returns the metrics of the changefeeds that run on this node.
    fn changefeed_metrics(&self) -> Vec<crate::changefeed::FeedMetrics>;

    /// Returns the state of each backup repository, or nothing if this node cannot read it promptly.
    async fn repositories(&self) -> Vec<crate::backup::RepositoryStatus>;

    /// Returns the metrics of the consumers that run on this node.
    fn consumer_metrics(&self) -> Vec<ConsumerMetrics>;
}

/// The progress of one consumer.
#[derive(Clone, Debug, Default)]
pub struct ConsumerMetrics {
    /// The consumer's name.
    pub name: String,
    /// The estimated number of pending events, once it is known.
    pub pending: Option<u64>,
    /// The age of the oldest pending event, once it is known.
    pub lag_seconds: Option<f64>,
    /// True while an error keeps the consumer from making progress.
    pub failing: bool,
    /// Events that were processed on this node.
    pub processed: u64,
    /// Events that were dead-lettered on this node.
    pub dead_lettered: u64,
}

/// Selects an object store.
#[derive(Clone, Copy, Debug)]
pub enum ObjectStoreRef<'a> {
    /// The store of the catalog's object store site, or local files for `None`.
    Site(Option<&'a Site>),
    /// The store that holds this blob.
    Blob(&'a Blob),
}

/// The user and settings of a new connection.
#[derive(Clone, Debug, Default)]
pub struct Startup {
    /// The authenticated user.
    pub user: String,
    /// The role whose privileges the session uses, or `None` for the user's own. The caller must have checked that the
    /// user is authorized to run the session's statements.
    pub role: Option<String>,
    /// The requested database.
    pub database: String,
    /// Settings from the startup message (`application_name`, `client_encoding`, `options` …), in the form that `SET`
    /// accepts.
    pub settings: Vec<(String, String)>,
    /// The process ID that the listener reports to clients, also returned by `pg_backend_pid()`.
    pub process_id: i32,
    /// The connection of the client. The server's own sessions have none.
    pub client: Option<ClientConnection>,
    /// True for a replication connection, which also accepts [replication commands](Session::replicate).
    pub is_replication: bool,
    /// True if the session serves one HTTP request.
    pub is_http: bool,
}

/// The credentials that authenticate a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// No password is set, so without host rules only connections from loopback addresses are allowed.
    NoPassword,
    /// A SCRAM-SHA-256 verifier in PostgreSQL's form `SCRAM-SHA-256$<iterations>:<salt>$<StoredKey>:<ServerKey>`.
    Scram(String),
    /// A hash in PostgreSQL's form: `md5`, and the hexadecimal digest of the password and the user's name.
    Md5(String),
}

impl Credentials {
    /// Returns the credentials of a role, or `None` if it cannot log in with a password or without one.
    pub fn stored_for(catalog: &Catalog, user: &str) -> Option<Credentials> {
        let role = catalog.roles().get(user).filter(|role| role.login)?;
        // Treat the user as unknown, so that the client cannot learn whether the expired password was correct.
        if role.password.is_some() && role.valid_until.is_some_and(|until| until <= atoll_model::clock::now()) {
            return None;
        }
        Some(match role.password.clone() {
            None => Credentials::NoPassword,
            Some(hash) if role.has_md5_password() => Credentials::Md5(hash),
            Some(verifier) => Credentials::Scram(verifier),
        })
    }
}

/// The state that ReadyForQuery reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransactionStatus {
    /// No explicit transaction.
    Idle,
    /// In a transaction block.
    InTransaction,
    /// In a failed transaction block.
    Failed,
}

/// The stack size, in bytes, of threads that call sessions. Planning recurses to the nesting depth of a statement, and
/// this suffices for the deepest statement that the parser accepts. Untouched stack pages use no memory.
pub const STACK_BYTES: usize = 64 << 20;

/// A client's session. Calls are never concurrent.
#[dyn_async]
pub trait Session: Send {
    /// Parses the text of a simple query into statements. An empty text yields none.
    ///
    /// # Errors
    /// `Syntax`, with the position in `sql`.
    fn parse(&mut self, sql: &str) -> Result<Vec<Parsed>>;

    /// Returns the cached result of [`Session::prepare`], if there is one and calling that method would only return the
    /// same result, with nothing else to report to the client.
    fn cached_prepared(&self, statement: &Parsed, param_types: &[Option<ParameterType>]) -> Option<Arc<Prepared>>;

    /// Returns true if [`Session::prepare`] needs neither planning nor waiting. Otherwise the caller should run it
    /// where it does not block other connections.
    fn can_prepare_inline(&self, statement: &Parsed) -> bool;

    /// Like [`Session::can_prepare_inline`], for [`Session::execute`]. Returns true if execution may wait but uses only
    /// microseconds of CPU time and spawns no longer-running tasks.
    fn can_execute_inline(&self, prepared: &Prepared) -> bool;

    /// Binds names and types. `param_types[i]` is the type that the client declared for `$(i+1)`, if any.
    ///
    /// # Errors
    /// Any error in the statement.
    async fn prepare(&mut self, statement: Parsed, param_types: &[Option<ParameterType>]) -> Result<Arc<Prepared>>;

    /// Gives a statement of the client protocol an unused name, which SQL statements can refer to. `None` stands for an
    /// empty query string.
    fn name_statement(&mut self, name: &str, prepared: Option<&Arc<Prepared>>);

    /// Removes the statement with this name, if there is one. It may have been created by PREPARE.
    fn close_statement(&mut self, name: &str);

    /// Returns a statement that PREPARE has created.
    fn sql_statement(&self, name: &str) -> Option<Arc<Prepared>>;

    /// Returns the name that the last DEALLOCATE has removed, once.
    fn take_deallocated(&mut self) -> Option<String>;

    /// Declares that [`Session::sync`] will follow the next [`Session::execute`], and that the caller will not fail the
    /// statement once it has a result. A statement that is alone in its transaction may then commit at once.
    fn expect_sync(&mut self);

    /// Declares that the caller takes the columns of the next [`Session::execute`] from its result. They can differ
    /// from [`Prepared::columns`] if DDL has committed meanwhile, which otherwise fails the statement.
    fn accept_any_columns(&mut self);

    /// Takes the remaining rows of the last statement, if the caller may execute others before it reads them. Returns a
    /// stream of the same rows, which those statements do not affect.
    fn suspend_result(&mut self, prepared: &Prepared, rows: BatchStream) -> BatchStream;

    /// Reports a statement as active again, because the caller continues to read its result after a pause. As in
    /// PostgreSQL, this restarts `statement_timeout`.
    ///
    /// # Errors
    /// `InFailedTransaction`. The result can still be read after a rollback to a later savepoint.
    fn resume_statement(&mut self, prepared: &Prepared) -> Result<()>;

    /// Executes a prepared statement. `params[i]` is NULL or has the type `prepared.param_types[i]`.
    ///
    /// # Errors
    /// Any execution error. The caller must then skip to `sync`, as the protocol requires.
    async fn execute(&mut self, prepared: &Arc<Prepared>, params: Vec<Value>) -> Result<Execution>;

    /// Discards the rows of a COPY with [`CopyIn::spread_after`], spreads its table and starts it again. The caller drops
    /// the old sink first, and pushes all batches to the new one.
    ///
    /// # Errors
    /// As [`Session::execute`].
    async fn restart_copy(&mut self) -> Result<Box<dyn RowSink>>;

    /// Runs a simple query of a replication connection. Returns `None` if it is SQL, and has run nothing then.
    ///
    /// # Errors
    /// `Syntax`, and those of the command.
    async fn replicate(&mut self, text: &str) -> Result<Option<ReplicationReply>>;

    /// Ends an implicit transaction by committing it, or by rolling it back if `failed`.
    ///
    /// # Errors
    /// Any error from COMMIT, such as `SerializationFailure` or `StatementCompletionUnknown`.
    async fn sync(&mut self, failed: bool) -> Result<()>;

    /// Returns true if a request with this SQL text writes, so that an idempotency key requires
    /// [`Session::store_response`].
    ///
    /// # Errors
    /// `Syntax`, or `NotSupported` if its writes would not commit atomically with the stored response.
    fn needs_stored_response(&self, sql: &str) -> Result<bool>;

    /// Looks up the stored response for `key` in the open transaction. Concurrent lookups of the same key wait until
    /// that transaction ends. Returns `None` for a new request.
    ///
    /// # Errors
    /// Any locking error.
    async fn find_stored_response(&mut self, key: &RequestKey) -> Result<Option<StoredResponse>>;

    /// Stores a response as part of the open transaction. This must be the transaction's last operation.
    ///
    /// # Errors
    /// Any write error.
    async fn store_response(&mut self, key: &RequestKey, response: StoredResponse) -> Result<()>;

    /// Inserts a blob's row as part of the open transaction. `site` is the object store's definition at the time that
    /// the content was written.
    ///
    /// If a blob with the same content exists, returns it and writes nothing. The exception is if the caller passes
    /// that blob as `lost`, because its object is missing. Its row is then updated to refer to the new object.
    async fn add_blob(&mut self, blob: &Blob, site: Option<&Site>, lost: Option<&Blob>) -> Result<Option<Blob>>;

    /// Looks up a blob by ID.
    ///
    /// # Errors
    /// Any read error.
    async fn find_blob(&mut self, id: &str) -> Result<Option<Blob>>;

    /// Reports that a result stream or COPY has failed or was abandoned by the client, which aborts an explicit
    /// transaction.
    fn fail(&mut self);

    /// Returns the transaction status for ReadyForQuery.
    fn status(&self) -> TransactionStatus;

    /// Returns how long the client may be idle in the current [status](Session::status), if that is limited.
    fn idle_timeout(&self) -> Option<Duration>;

    /// Returns the session's time zone.
    fn zone(&self) -> Zone;

    /// Returns a setting's value as `SHOW` would, or `None` if the setting does not exist.
    fn setting(&self, name: &str) -> Option<String>;

    /// Changes a setting as `SET` would, without parsing and caching a statement for each value.
    ///
    /// # Errors
    /// `UndefinedObject`, `InvalidParameterValue`.
    fn set_setting(&mut self, name: &str, value: &str) -> Result<()>;

    /// Returns all settings that must be reported to the client after connecting, such as `server_version`,
    /// `client_encoding`, `TimeZone`, `DateStyle`, `standard_conforming_strings`, `application_name` and
    /// `in_hot_standby`.
    fn reported_settings(&self) -> Vec<(String, String)>;

    /// Returns the reported settings that have changed since the last call.
    fn changed_settings(&mut self) -> Vec<(String, String)>;

    /// Returns the notices raised since the last call.
    fn notices(&mut self) -> Vec<Notice>;

    /// Returns and clears the replica usage of the last statement. For a query, it is available once the result stream
    /// has been dropped.
    fn take_usage(&mut self) -> Usage;

    /// Returns the columns of a cursor opened by DECLARE. Clients treat it as a portal and describe it before fetching.
    fn cursor_columns(&self, name: &str) -> Option<Vec<ResultColumn>>;

    /// Returns a handle with which another connection can cancel the running statement.
    fn canceller(&self) -> Arc<Canceller>;

    /// Returns the owner of the session's statements, for [`Work::statement`](crate::scheduler::Work::statement).
    fn owner(&self) -> Arc<dyn Owner>;

    /// Returns the session's asynchronous messages.
    fn mailbox(&self) -> Arc<Mailbox>;
}

/// The replicas that a statement has accessed.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// The replicas that it read or wrote.
    pub replicas: Vec<ReplicaAccess>,
    /// True if it was allowed to read from followers of replica groups.
    pub reads_followers: bool,
}

/// The key under which the response to an idempotent request is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestKey {
    /// The endpoint's name.
    pub endpoint: String,
    /// The user that sent the request.
    pub user: String,
    /// The client's idempotency key.
    pub key: String,
}

/// The stored response to an idempotent request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredResponse {
    /// A digest of the request.
    pub request: String,
    /// The serialized response.
    pub response: String,
}

/// A parsed statement. Its syntax tree is opaque outside the engine.
#[derive(Clone)]
pub struct Parsed {
    /// The statement's text.
    pub sql: Arc<str>,
    /// The engine's syntax tree.
    pub tree: Arc<dyn Any + Send + Sync>,
}

impl fmt::Debug for Parsed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Parsed").field(&self.sql).finish()
    }
}

/// A column of a result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResultColumn {
    /// The column's name.
    pub name: String,
    /// The column's SQL type. A value that has no other representation, such as an infinite date, is given as its text.
    pub ty: SqlType,
    /// True for a system catalog column that is a `bigint` or `bigint[]` internally but is reported to clients as `oid`
    /// or `oid[]`.
    pub is_oid: bool,
    /// The type that clients see, if `ty` only carries its text format.
    pub codec: Option<Arc<dyn TypeCodec>>,
    /// The column of a table or view, if the result column is a plain reference to one.
    pub origin: Option<ColumnOrigin>,
}

/// A column of a table or view, as `pg_attribute` identifies it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ColumnOrigin {
    /// The relation's OID (`attrelid`).
    pub relation: u32,
    /// The column's number (`attnum`).
    pub number: i16,
}

impl ResultColumn {
    /// Creates a column that is not an OID.
    pub fn new(name: impl Into<String>, ty: SqlType) -> Self {
        ResultColumn { name: name.into(), ty, is_oid: false, codec: None, origin: None }
    }
}

/// A bound statement that can be executed with different parameters. Its plan is opaque outside the engine.
pub struct Prepared {
    /// The statement's text.
    pub sql: Arc<str>,
    /// Types of `$1`, `$2` …
    pub param_types: Vec<SqlType>,
    /// The types that clients see, by zero-based index, for the parameters that are passed as text.
    pub param_codecs: Vec<(usize, Arc<dyn TypeCodec>)>,
    /// The result columns. Empty if the statement returns no rows.
    pub columns: Arc<[ResultColumn]>,
    /// True if the statement returns rows, possibly with no columns.
    pub returns_rows: bool,
    /// The engine's plan.
    pub plan: Arc<dyn Any + Send + Sync>,
}

impl fmt::Debug for Prepared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Prepared").field("sql", &self.sql).finish_non_exhaustive()
    }
}

/// The result of executing a statement.
pub enum Execution {
    /// Rows in Arrow batches. The command tag is `tag` followed by the row count, as in `SELECT 3`, or `INSERT 0 3`
    /// with RETURNING.
    Batches {
        /// The columns, normally as in [`Prepared::columns`]. They correspond to the fields of each batch.
        columns: Arc<[ResultColumn]>,
        /// Arrow schema of every batch. It is empty if the batches can differ, because some hold values as text.
        schema: SchemaRef,
        /// The rows.
        stream: BatchStream,
        /// `SELECT`, `INSERT 0`, `UPDATE`, `DELETE`, `FETCH` …
        tag: &'static str,
    },
    /// A small result that bypasses Arrow, as from a key lookup, SHOW or EXPLAIN.
    Rows {
        /// The columns.
        columns: Arc<[ResultColumn]>,
        /// The rows: one value per column.
        rows: Vec<Vec<Value>>,
        /// As above.
        tag: &'static str,
    },
    /// No rows are returned. The command tag may include a row count, as in `INSERT 0 5` and `UPDATE 5`, or not, as in
    /// `CREATE TABLE`.
    Done {
        /// The command tag without the row count.
        tag: &'static str,
        /// The row count, if the tag has one.
        rows: Option<u64>,
    },
    /// `COPY … FROM STDIN`. The listener decodes the client's data into batches of `schema` and pushes them to the
    /// sink.
    CopyIn(Box<CopyIn>),
    /// `COPY … TO`. The listener encodes the rows.
    CopyOut {
        /// Format and its options.
        options: CopyOptions,
        /// The columns.
        columns: Vec<ResultColumn>,
        /// `None` if the client receives plain rows.
        destination: Option<Box<CopyDestination>>,
        /// The listener updates it, and keeps it until the COPY ends.
        progress: Progress,
        /// The rows.
        stream: BatchStream,
    },
}

/// The reply to a replication command.
pub enum ReplicationReply {
    /// An ordinary result.
    Result(Execution),
    /// The reply to `START_REPLICATION`.
    Stream(OutputStream),
}

/// The destination of a `COPY … FROM`.
pub struct CopyIn {
    /// The start of the transaction in microseconds since 1970, which input such as `today` refers to.
    pub now: i64,
    /// `None` if the client sends plain rows.
    pub source: Option<CopySource>,
    /// The options that apply only to input.
    pub input: CopyInput,
    /// Format and its options.
    pub options: CopyOptions,
    /// The table's name, for error messages (`COPY users, line 7`).
    pub table: String,
    /// The columns, in the order in which they appear in the data.
    pub columns: Vec<ResultColumn>,
    /// Arrow schema of the batches to push.
    pub schema: SchemaRef,
    /// The sink that receives the batches.
    pub sink: Box<dyn RowSink>,
    /// The caller updates it, and keeps it until the COPY ends.
    pub progress: Progress,
    /// The table, and the bytes of data after which the caller should use [`Session::restart_copy`].
    pub spread_after: Option<(RelationId, u64)>,
}

/// Receives the rows of a COPY. Dropping the sink without finishing it discards all rows.
#[dyn_async]
pub trait RowSink: Send {
    /// Accepts a batch with the announced schema. Waits if the engine cannot keep up (back-pressure).
    ///
    /// # Errors
    /// The first error in any row, such as a constraint violation. The whole COPY is then discarded.
    async fn push(&mut self, batch: RecordBatch) -> Result<()>;

    /// Sets the numbers of rows that have been accepted and excluded so far.
    fn report(&self, state: &mut ProgressState);

    /// Completes the COPY and returns the number of rows.
    ///
    /// # Errors
    /// As `push`.
    async fn finish(self: Box<Self>) -> Result<u64>;
}

/// The options that only COPY FROM has.
#[derive(Clone, Debug, Default)]
pub struct CopyInput {
    /// For `ON_ERROR ignore`, the number of rows with invalid values that may be skipped. Otherwise zero.
    pub reject_limit: u64,
    /// True if the client is told how many rows were skipped.
    pub reports_count: bool,
    /// True if the client is told which rows were skipped.
    pub reports_rows: bool,
    /// csv: the indexes of the columns in which even a quoted field can be NULL.
    pub force_null: Vec<usize>,
    /// csv: the indexes of the columns in which an unquoted field is never NULL.
    pub force_not_null: Vec<usize>,
    /// True if the header line must have the names of the columns, in their order.
    pub matches_header: bool,
    /// The field that stands for a column's default.
    pub default_marker: Option<String>,
    /// The indexes of the columns that accept `default_marker`, in ascending order. A batch ends with a Boolean column
    /// for each of them, which is true where the field was the marker.
    pub defaulted_columns: Vec<usize>,
}

/// The options of COPY, as PostgreSQL documents them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CopyOptions {
    /// The format.
    pub format: CopyFormat,
    /// One byte: TAB for text, `,` for csv.
    pub delimiter: u8,
    /// The string that represents NULL: `\N` for text, empty for csv.
    pub null: String,
    /// For csv, true if the first line holds the column names.
    pub header: bool,
    /// csv: the quoting character.
    pub quote: u8,
    /// csv: the escape character within quotes.
    pub escape: u8,
    /// csv output: the indexes of the columns in which every value but NULL is quoted, in ascending order.
    pub force_quote: Vec<usize>,
}

/// The formats of COPY.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyFormat {
    /// Tab-separated with backslash escapes.
    Text,
    /// Comma-separated values.
    Csv,
    /// PostgreSQL's binary format.
    Binary,
    /// Apache Parquet.
    Parquet,
}

/// The time from which the deadlines of statements are counted.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Cancels a session's running statement from another task, and keeps its deadline.
#[derive(Debug, Default)]
pub struct Canceller {
    requested: AtomicBool,
    /// In microseconds since `ORIGIN`, or zero without a timeout.
    deadline: AtomicU64,
    notify: Notify,
}

impl Canceller {
    /// Requests that the running statement stop with SQLSTATE 57014. Has no lasting effect if no statement is running.
    pub fn cancel(&self) {
        self.requested.store(true, Ordering::Release);
        self.notify.notify_waiters();
    }

    /// Clears any earlier request and timeout. Called when a statement starts.
    pub fn reset(&self) {
        self.requested.store(false, Ordering::Release);
        self.set_timeout(Duration::ZERO);
    }

    /// Starts the timeout of a statement. Zero disables it.
    pub fn set_timeout(&self, timeout: Duration) {
        let deadline = if timeout.is_zero() { 0 } else { (ORIGIN.elapsed() + timeout).as_micros() as u64 };
        self.deadline.store(deadline, Ordering::Relaxed);
    }

    /// Returns the time at which the timeout expires, if one is running.
    pub fn deadline(&self) -> Option<Instant> {
        let deadline = self.deadline.load(Ordering::Relaxed);
        (deadline != 0).then(|| *ORIGIN + Duration::from_micros(deadline))
    }

    /// Returns true if the timeout has expired by `now`. Its expiry wakes no task.
    pub fn has_timed_out(&self, now: Instant) -> bool {
        self.deadline().is_some_and(|deadline| now >= deadline)
    }

    /// Returns true if cancellation has been requested.
    pub fn is_cancelled(&self) -> bool {
        self.requested.load(Ordering::Acquire)
    }

    /// Waits until cancellation is requested.
    pub async fn cancelled(&self) {
        loop {
            let notified = self.notify.notified();
            if self.is_cancelled() {
                return;
            }
            notified.await;
        }
    }
}
