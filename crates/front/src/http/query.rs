//! `POST /query`: runs SQL and returns the result as JSON.
//!
//! Invariant: a request is one implicit transaction, which has committed if `success` is true. A request is cancelled
//! when its client disconnects or it times out. Its session is dropped only after the engine has finished with it.

use super::auth::Authenticator;
use super::body;
use super::error::HttpError;
use super::idempotency::{self, IdempotentRequest};
use super::json::{self, RawParam};
use super::session_context::{Achieved, SessionContext};
use super::step::{AnswerColumn, QueryAnswer, SqlStep};
use super::trace::{Trace, Tracer};
use crate::cells::{Cell, columns_of};
use crate::client::Client;
use crate::config::Limits;
use crate::login::Login;
use crate::process_ids::ProcessIds;
use crate::statement_metrics::{Entrance, StatementKind, record_error};
use atoll_model::{Error, ErrorKind, Result, Returns, Value, Zone};
use atoll_ports::scheduler::Work;
use atoll_ports::session::{Canceller, Database, Execution, ResultColumn, Session, Startup, TransactionStatus};
use atoll_ports::task;
use axum::Json;
use axum::extract::{Extension, Request, State};
use axum::http::HeaderValue;
use axum::response::Response;
use futures::StreamExt;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use utoipa::ToSchema;

/// Time to wait for a cancelled statement to stop.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
/// The bounds on a body that is read before its client has logged in.
const MAX_UNAUTHENTICATED_BYTES: u64 = 64 << 10;
const UNAUTHENTICATED_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs SQL for the HTTP handlers, and holds the state that they share.
pub(super) struct QueryRunner {
    pub(super) authenticator: Arc<Authenticator>,
    pub(super) limits: Limits,
    pub(super) tracer: Tracer,
    pub(super) process_ids: ProcessIds,
}

/// A statement with its parameters.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct QueryRequest {
    /// The SQL text; several statements, separated by `;`, run as one transaction.
    #[schema(example = "SELECT uid, name FROM users WHERE region = $1")]
    query: String,
    /// The values of `$1`, `$2` and so on. Allowed only with a single statement. A string in PostgreSQL's text format
    /// is accepted for any type.
    #[serde(default)]
    #[schema(value_type = Vec<Object>)]
    params: Vec<Box<RawValue>>,
    /// The database in which the statement runs. The default is `atoll`.
    database: Option<String>,
}

/// Runs SQL.
#[utoipa::path(
    post,
    path = "/query",
    params(
        ("Atoll-Session" = Option<String>, Header, description = "The session clock from the last response"),
        ("Idempotency-Key" = Option<String>, Header, description = "Retries of a write with the same key are applied only once"),
    ),
    request_body = QueryRequest,
    responses(
        (status = 200, description = "The statement succeeded and was committed", body = QueryAnswer),
        (status = "4XX", description = "The statement or request is invalid", body = super::error::ErrorAnswer),
        (status = "5XX", description = "The server could not run the statement", body = super::error::ErrorAnswer),
    ),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn query(
    State(queries): State<Arc<QueryRunner>>,
    Extension(client): Extension<Client>,
    Extension(database): Extension<Arc<dyn Database>>,
    request: Request,
) -> Result<Response, HttpError> {
    let session_context = SessionContext::from_headers(request.headers(), None);
    let key = request.headers().get(idempotency::HEADER).cloned();
    let (login, request) = log_in_and_read(&queries.authenticator, &*database, &client, request).await?;
    let session_context = session_context?;
    let idempotent = key.map(|key| {
        let params = request.params.iter().map(|param| param.get());
        // No parameter looks like this, because it is not JSON.
        let database = request.database.as_ref().map(|name| format!("database {name}"));
        let parts: Vec<&str> =
            std::iter::once(request.query.as_str()).chain(params).chain(database.as_deref()).collect();
        IdempotentRequest::new(&key, idempotency::QUERY_ENDPOINT.to_owned(), &login.role, &parts)
    });
    let idempotent = idempotent.transpose()?;
    let params = request.params.into_iter().map(RawParam::Json).collect();
    let step = SqlStep { sql: request.query, declared: vec![], params };
    let mut startup = queries.startup(&login, None);
    if let Some(name) = request.database {
        startup.database = name;
    }
    let options = ExecutionOptions {
        idempotency: idempotent,
        wants_timestamp: true,
        session_context: session_context.clone(),
        ..ExecutionOptions::default()
    };
    let mut result = queries.clone().execute(&*database, startup, vec![step], options).await;
    if let Some(result) = result.as_mut().ok().filter(|result| !result.trace.is_empty()) {
        result.executed_on = Some(queries.tracer.sites(&result.trace, &database.catalog()).await);
    }
    let is_replayed = result.as_ref().is_ok_and(|result| result.is_repeated);
    let mut response = session_context.response_with_clock(result.map(Json).map_err(HttpError::from));
    if is_replayed {
        response.headers_mut().insert(idempotency::REPLAYED_HEADER, HeaderValue::from_static("true"));
    }
    Ok(response)
}

/// Logs in to the database that the body names. Host rules can depend on it, but a client that has not logged in must
/// not make the server buffer a large request.
async fn log_in_and_read(
    authenticator: &Authenticator,
    database: &dyn Database,
    client: &Client,
    request: Request,
) -> Result<(Login, QueryRequest), HttpError> {
    if !database.catalog().has_host_rules() {
        let login = authenticator.login(database, client, request.headers(), request.uri()).await?;
        return Ok((login, body::required(request).await?));
    }
    let headers = request.headers().clone();
    let uri = request.uri().clone();
    let query: QueryRequest = if (1..=MAX_UNAUTHENTICATED_BYTES).contains(&body::content_length(&request)) {
        let read = tokio::time::timeout(UNAUTHENTICATED_READ_TIMEOUT, body::required(request)).await;
        read.map_err(|_| Error::new(ErrorKind::ProtocolViolation, "timed out while reading the request body"))??
    } else {
        // The second login also applies rules that have changed while the body arrived.
        authenticator.login(database, client, &headers, &uri).await?;
        body::required(request).await?
    };
    let name = query.database.as_deref().unwrap_or(&authenticator.database_name);
    let login = authenticator.login_to(name, database, client, &headers, &uri).await?;
    Ok((login, query))
}

/// Options for executing a request.
#[derive(Default)]
pub(super) struct ExecutionOptions {
    /// The required shape of the result. The transaction is rolled back if the result does not match.
    pub(super) returns: Option<Returns>,
    /// The idempotency key, if the request has one.
    pub(super) idempotency: Option<IdempotentRequest>,
    /// True if the response should include a timestamp when the request writes.
    pub(super) wants_timestamp: bool,
    /// The session state to apply before the request and to capture after it.
    pub(super) session_context: Arc<SessionContext>,
}

impl QueryRunner {
    /// Builds the session startup parameters for a login. If `role` is set, the session runs with its privileges.
    pub(super) fn startup(&self, login: &Login, role: Option<String>) -> Startup {
        Startup {
            user: login.role.clone(),
            role,
            database: self.authenticator.database_name.clone(),
            settings: vec![("application_name".to_string(), "http".to_string())],
            process_id: self.process_ids.next(),
            client: Some(login.connection.clone()),
            is_replication: false,
            is_http: true,
        }
    }

    /// Runs statements as one transaction and returns the result of the last one.
    ///
    /// # Errors
    /// Any statement's error, or `QueryCanceled` on timeout. `StatementCompletionUnknown` if the transaction does
    /// not stop then, because it may be committing.
    pub(super) async fn execute(
        self: Arc<Self>,
        database: &dyn Database,
        startup: Startup,
        steps: Vec<SqlStep>,
        options: ExecutionOptions,
    ) -> Result<QueryAnswer> {
        let session = database.connect(startup).await?;
        let canceller = session.canceller();
        canceller.reset();
        let cancel = CancelOnDrop(canceller.clone());
        let http_timeout = self.limits.http_timeout;
        // Run in a separate task. This future is dropped if the client disconnects, and the engine's future must not be
        // dropped mid-statement.
        let work = Work::statement(session.owner());
        let mut task = task::spawn_unboxed(work.run(Box::pin(run(self, session, canceller, steps, options))));
        let result = tokio::select! {
            biased;
            joined = &mut task => joined,
            () = tokio::time::sleep(http_timeout) => {
                cancel.0.cancel();
                match tokio::time::timeout(CANCEL_TIMEOUT, &mut task).await {
                    Ok(joined) => joined,
                    Err(_) => {
                        task.abort();
                        let message = "statement timed out and did not respond to cancellation";
                        return Err(Error::new(ErrorKind::StatementCompletionUnknown, message).indeterminate());
                    }
                }
            }
        };
        result.map_err(task::TaskError::into_error)?
    }
}

/// Cancels the running statement when the request is dropped.
struct CancelOnDrop(Arc<Canceller>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

async fn run(
    queries: Arc<QueryRunner>,
    mut session: Box<dyn Session>,
    canceller: Arc<Canceller>,
    steps: Vec<SqlStep>,
    options: ExecutionOptions,
) -> Result<QueryAnswer> {
    options.session_context.apply_to(session.as_mut())?;
    let mut result = run_with_options(&queries, session.as_mut(), &canceller, &steps, &options).await;
    if result.is_err() {
        session.fail();
    }
    let in_block = session.status() != TransactionStatus::Idle;
    if result.is_ok() && in_block {
        result = Err(Error::new(
            ErrorKind::ActiveTransaction,
            "transaction was rolled back because the request left it open",
        )
        .hint(
            "Send the whole transaction in one request. A request without BEGIN already runs as a single transaction.",
        ));
    }
    let synced = session.sync(result.is_err()).await;
    options.session_context.capture_clock(&*session);
    let mut result = result.and_then(|result| synced.map(|()| result)).inspect_err(record_error)?;
    result.achieved = Achieved::from_session(&*session);
    result.notices = session.notices().into_iter().map(|n| format!("{}: {}", n.severity, n.message)).collect();
    Ok(result)
}

/// Runs the statements and applies `options`: idempotency, the write timestamp and the result check.
async fn run_with_options(
    queries: &QueryRunner,
    session: &mut dyn Session,
    canceller: &Canceller,
    steps: &[SqlStep],
    options: &ExecutionOptions,
) -> Result<QueryAnswer> {
    let idempotent = match &options.idempotency {
        Some(idempotent) if idempotent.applies_to(&*session, steps)? => Some(idempotent),
        _ => None,
    };
    if let Some(idempotent) = idempotent
        && let Some(stored) = idempotent.find_response(session).await?
    {
        return Ok(stored);
    }
    let has_later_work = idempotent.is_some() || options.wants_timestamp || options.returns.is_some();
    let mut result = run_statements(queries, session, canceller, steps, has_later_work).await?;
    if options.wants_timestamp {
        // Allocate the timestamp before the commit, while the rows are still locked, so that the next writer gets a
        // greater timestamp.
        result.timestamp = queries.tracer.timestamp(&result.trace).await;
    }
    if let Some(returns) = options.returns {
        result.check(returns)?;
    }
    if let Some(idempotent) = idempotent {
        idempotent.store_response(session, &result).await?;
    }
    Ok(result)
}

async fn run_statements(
    queries: &QueryRunner,
    session: &mut dyn Session,
    canceller: &Canceller,
    steps: &[SqlStep],
    has_later_work: bool,
) -> Result<QueryAnswer> {
    let mut result = JsonRowCollector::default().finish("", None)?;
    let mut trace = Trace::default();
    for step in steps {
        let statements = session.parse(&step.sql)?;
        if statements.len() > 1 && !step.params.is_empty() {
            return Err(Error::new(ErrorKind::Syntax, "cannot use parameters with multiple statements"));
        }
        let is_alone = !has_later_work && steps.len() == 1 && statements.len() == 1;
        for statement in statements {
            let started = Instant::now();
            let prepared = session.prepare(statement, &step.declared).await?;
            if prepared.param_types.len() != step.params.len() {
                return Err(Error::new(
                    ErrorKind::UndefinedParameter,
                    format!(
                        "request supplies {} parameters, but the statement requires {}",
                        step.params.len(),
                        prepared.param_types.len()
                    ),
                ));
            }
            let zone = session.zone();
            let mut budget = atoll_model::TextBudget::default();
            let raw_params = prepared.param_types.iter().zip(&step.params);
            let params = raw_params.map(|(ty, raw_params)| budget.admit(raw_params.value(ty, &zone)?));
            let params = params.collect::<Result<Vec<Value>>>()?;
            // Rows can still exceed the limits of the response.
            if is_alone && !prepared.returns_rows {
                session.expect_sync();
            }
            session.accept_any_columns();
            let execution = session.execute(&prepared, params).await?;
            let (kind, statement_result) = collect(execution, session.zone(), canceller, &queries.limits).await?;
            Entrance::Http.record_statement(kind, started.elapsed());
            trace.add(kind, session.take_usage());
            if !statement_result.columns.is_empty() {
                Entrance::Http.record_rows(statement_result.rows_affected);
            }
            result = statement_result;
        }
    }
    Ok(QueryAnswer { trace, ..result })
}

async fn collect(
    execution: Execution,
    zone: Zone,
    canceller: &Canceller,
    limits: &Limits,
) -> Result<(StatementKind, QueryAnswer)> {
    match execution {
        Execution::Done { tag, rows } => {
            Ok((StatementKind::from_tag(tag), JsonRowCollector::default().finish(tag, rows)?))
        }
        Execution::Rows { columns, rows, tag } => {
            let mut collector = JsonRowCollector::new(columns.to_vec(), zone, limits);
            for row in &rows {
                collector.push(row.iter().map(Cell::from))?;
            }
            let count = Some(collector.count);
            Ok((StatementKind::from_tag(tag), collector.finish(tag, count)?))
        }
        Execution::Batches { columns, mut stream, tag, .. } => {
            let mut collector = JsonRowCollector::new(columns.to_vec(), zone, limits);
            while let Some(batch) = stream.next().await {
                let batch = batch?;
                let cells = columns_of(&batch, &collector.columns)?;
                for row in 0..batch.num_rows() {
                    collector.push(cells.iter().map(|c| c.cell(row)))?;
                }
                // A SELECT can stop early, but a statement that writes must run to completion.
                if collector.truncated && tag == "SELECT" {
                    break;
                }
                if canceller.is_cancelled() {
                    return Err(Error::new(ErrorKind::QueryCanceled, "canceling statement due to timeout"));
                }
            }
            let count = Some(collector.count);
            Ok((StatementKind::from_tag(tag), collector.finish(tag, count)?))
        }
        Execution::CopyIn(_) | Execution::CopyOut { .. } => Err(Error::unsupported("COPY over HTTP is not supported")
            .hint("Use the PostgreSQL wire protocol, or `atoll load`.")),
    }
}

/// Accumulates result rows as JSON.
#[derive(Default)]
struct JsonRowCollector {
    columns: Vec<ResultColumn>,
    zone: Zone,
    /// The JSON-encoded object keys, each followed by its colon.
    keys: Vec<Vec<u8>>,
    names: Vec<String>,
    data: Vec<u8>,
    /// The number of rows that the engine returned. `data` holds the first `included_rows` of them.
    count: u64,
    included_rows: usize,
    max_rows: usize,
    max_bytes: usize,
    truncated: bool,
}

impl JsonRowCollector {
    fn new(columns: Vec<ResultColumn>, zone: Zone, limits: &Limits) -> Self {
        let names = unique_column_names(&columns);
        let keys = names.iter().map(|name| {
            let mut key = Vec::new();
            json::write_string(name, &mut key);
            key.push(b':');
            key
        });
        JsonRowCollector {
            keys: keys.collect(),
            names,
            columns,
            zone,
            max_rows: limits.max_http_rows,
            max_bytes: limits.max_http_response_bytes,
            ..JsonRowCollector::default()
        }
    }

    fn push<'a>(&mut self, cells: impl Iterator<Item = Cell<'a>>) -> Result<()> {
        self.count += 1;
        if self.included_rows >= self.max_rows {
            self.truncated = true;
            return Ok(());
        }
        if self.included_rows > 0 {
            self.data.push(b',');
        }
        self.included_rows += 1;
        self.data.push(b'{');
        for (i, ((cell, column), key)) in cells.zip(&self.columns).zip(&self.keys).enumerate() {
            if i > 0 {
                self.data.push(b',');
            }
            self.data.extend_from_slice(key);
            json::write(&column.ty, cell, &self.zone, &mut self.data);
        }
        self.data.push(b'}');
        if self.data.len() > self.max_bytes {
            return Err(Error::new(
                ErrorKind::ProgramLimit,
                format!("response exceeds the limit of {} bytes", self.max_bytes),
            )
            .hint("Select fewer rows or columns, or use the PostgreSQL wire protocol."));
        }
        Ok(())
    }

    fn finish(self, tag: &str, count: Option<u64>) -> Result<QueryAnswer> {
        let message = match count {
            Some(n) => format!("{tag} {n}"),
            None => tag.to_string(),
        };
        let message = if self.truncated {
            format!("{message}; only the first {} rows are included", self.included_rows)
        } else {
            message
        };
        let data = String::from_utf8([b"[", self.data.as_slice(), b"]"].concat())
            .map_err(|e| e.to_string())
            .and_then(|text| RawValue::from_string(text).map_err(|e| e.to_string()))
            .map_err(|e| Error::internal(format!("query result is not valid JSON: {e}")))?;
        let columns = self.names.into_iter().zip(&self.columns);
        Ok(QueryAnswer {
            success: true,
            message,
            data,
            columns: columns.map(|(name, c)| AnswerColumn { name, ty: c.ty.to_string() }).collect(),
            rows_affected: count.unwrap_or(0),
            executed_on: None,
            timestamp: None,
            achieved: None,
            truncated: self.truncated,
            notices: Vec::new(),
            is_repeated: false,
            trace: Trace::default(),
        })
    }
}

/// Returns the column names with duplicates renamed, because JSON object keys must be unique.
fn unique_column_names(columns: &[ResultColumn]) -> Vec<String> {
    let mut seen: HashSet<String> = HashSet::new();
    let mut names = Vec::with_capacity(columns.len());
    for column in columns {
        let mut name = column.name.clone();
        let mut n = 2;
        while !seen.insert(name.clone()) {
            name = format!("{}_{n}", column.name);
            n += 1;
        }
        names.push(name);
    }
    names
}
