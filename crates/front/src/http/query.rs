//! `POST /query`: SQL in, JSON out.
//!
//! Invariant: a request is one implicit transaction: it has committed when `success` is true. A request whose client goes away
//! or whose time is up is cancelled, and its session is dropped only when the engine has let go of it.

use super::FIRST_PROCESS_ID;
use super::auth::Guard;
use super::carried::{Achieved, Carried};
use super::json::{self, Given};
use super::once::{self, Once};
use super::trace::{Trace, Tracer};
use super::{Failure, body};
use crate::cells::{Cell, columns_of};
use crate::client::Client;
use crate::config::Limits;
use crate::metrics::{Kind, StatementMetrics};
use atoll_model::{Error, ErrorKind, Result, Returns, SqlType, Value, Zone};
use atoll_ports::session::{Canceller, Database, Execution, ResultColumn, Session, Startup, TransactionStatus};
use axum::Json;
use axum::extract::{Extension, Request, State};
use axum::http::HeaderValue;
use axum::response::Response;
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};
use utoipa::ToSchema;

/// Time for a cancelled statement to end.
const CANCEL_TIME: Duration = Duration::from_secs(10);

/// What the handlers of queries share.
pub(super) struct Queries {
    pub(super) guard: Arc<Guard>,
    pub(super) limits: Limits,
    pub(super) metrics: StatementMetrics,
    pub(super) database_name: String,
    pub(super) tracer: Tracer,
}

/// A statement with its parameters.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct QueryRequest {
    /// The SQL text; several statements, separated by `;`, run as one transaction.
    #[schema(example = "SELECT uid, name FROM users WHERE region = $1")]
    query: String,
    /// Values of `$1`, `$2` …; with one statement only. Text is taken for every type, in PostgreSQL's form.
    #[serde(default)]
    #[schema(value_type = Vec<Object>)]
    params: Vec<Box<RawValue>>,
}

/// The answer to a statement that ran.
#[derive(Serialize, ToSchema)]
pub(super) struct QueryAnswer {
    /// Always true here.
    success: bool,
    /// The command tag: `SELECT 3`, `UPDATE 1` …
    pub(super) message: String,
    /// The rows, each an object with the columns' names.
    #[schema(value_type = Vec<Object>)]
    pub(super) data: Box<RawValue>,
    /// Names and types of the columns, in order. A name that comes again has `_2`, `_3` … appended.
    pub(super) columns: Vec<AnswerColumn>,
    /// Rows returned, inserted, updated or deleted.
    pub(super) rows_affected: u64,
    /// The sites that were read or written, if any. For a replica group it is the leader, or the group itself where a follower may have answered.
    #[serde(skip_serializing_if = "Option::is_none")]
    executed_on: Option<Vec<String>>,
    /// Of a request that has written: one as `/timestamp` gives them, if there is one to be had.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) timestamp: Option<u64>,
    /// Of a request that has written to a leaderless table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) achieved: Option<Achieved>,
    /// Whether rows beyond the limit were left out of `data`.
    pub(super) truncated: bool,
    /// Notices and warnings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notices: Vec<String>,
    /// It was given to the same request before.
    #[serde(skip)]
    pub(super) is_repeated: bool,
    /// What all statements of the request have used.
    #[serde(skip)]
    trace: Trace,
}

impl QueryAnswer {
    /// One that was kept for a request that comes again.
    pub(super) fn given_before(columns: Vec<AnswerColumn>, data: Box<RawValue>) -> Self {
        QueryAnswer {
            success: true,
            message: String::new(),
            data,
            columns,
            rows_affected: 0,
            executed_on: None,
            timestamp: None,
            achieved: None,
            truncated: false,
            notices: vec![],
            is_repeated: true,
            trace: Trace::default(),
        }
    }

    /// Whether it is all that an endpoint returns.
    ///
    /// # Errors
    /// P0002 without a row where there has to be one, 21000 for several, 54000 for more rows than an answer has.
    fn check(&self, returns: Returns) -> Result<()> {
        match self.rows_affected {
            0 if returns != Returns::Rows => return Err(Error::new(ErrorKind::NoRow, "there is no such row")),
            2.. if returns != Returns::Rows => {
                return Err(Error::new(ErrorKind::Cardinality, "more than one row, where the endpoint returns one"));
            }
            _ => {}
        }
        if self.truncated {
            return Err(Error::new(ErrorKind::ProgramLimit, "there are more rows than an answer can have")
                .hint("Give the endpoint's query a LIMIT, and a parameter for where to go on."));
        }
        Ok(())
    }
}

/// A result column.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub(super) struct AnswerColumn {
    /// The key in each row.
    name: String,
    /// The SQL type.
    #[serde(rename = "type")]
    #[schema(example = "integer")]
    ty: String,
}

/// Runs SQL.
#[utoipa::path(
    post,
    path = "/query",
    params(
        ("Atoll-Session" = Option<String>, Header, description = "As the last answer had it"),
        ("Idempotency-Key" = Option<String>, Header, description = "A request that writes takes effect only once"),
    ),
    request_body = QueryRequest,
    responses(
        (status = 200, description = "The statement ran and is committed", body = QueryAnswer),
        (status = "4XX", description = "The statement, or the request, is wrong", body = super::ErrorAnswer),
        (status = "5XX", description = "The statement could not run now", body = super::ErrorAnswer),
    ),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn query(
    State(queries): State<Arc<Queries>>,
    Extension(client): Extension<Client>,
    Extension(database): Extension<Arc<dyn Database>>,
    request: Request,
) -> Result<Response, Failure> {
    // Before the body is read: who has no business here may not send megabytes either.
    let user = queries.guard.user(&*database, client, request.headers(), request.uri()).await?;
    let carried = Carried::of(request.headers(), None)?;
    let key = request.headers().get(once::HEADER).cloned();
    let request: QueryRequest = body::required(request).await?;
    let once = key.map(|key| {
        let params = request.params.iter().map(|param| param.get());
        let parts: Vec<&str> = std::iter::once(request.query.as_str()).chain(params).collect();
        Once::of(&key, once::QUERY.to_owned(), &user, &parts)
    });
    let once = once.transpose()?;
    let params = request.params.into_iter().map(Given::Text).collect();
    let step = Step { sql: request.query, declared: vec![], params };
    let startup = queries.startup(user, None);
    let terms = Terms { once, is_stamped: true, carried: carried.clone(), ..Terms::default() };
    let mut answer = queries.clone().ask(&*database, startup, vec![step], terms).await;
    if let Some(answer) = answer.as_mut().ok().filter(|answer| !answer.trace.is_empty()) {
        answer.executed_on = Some(queries.tracer.sites(&answer.trace, &database.catalog()).await);
    }
    let is_replayed = answer.as_ref().is_ok_and(|answer| answer.is_repeated);
    let mut response = carried.onto(answer.map(Json).map_err(Failure::from));
    if is_replayed {
        response.headers_mut().insert(once::REPLAYED, HeaderValue::from_static("true"));
    }
    Ok(response)
}

/// What is promised of an answer.
#[derive(Default)]
pub(super) struct Terms {
    /// What that has to be, or nothing is kept.
    pub(super) returns: Option<Returns>,
    /// The request counts once, however often it comes.
    pub(super) once: Option<Once>,
    /// It has a timestamp, if anything was written.
    pub(super) is_stamped: bool,
    /// What its session begins with, and leaves behind.
    pub(super) carried: Arc<Carried>,
}

/// A text of statements, which may have parameters if it is a single one.
pub(super) struct Step {
    pub(super) sql: String,
    /// Types of the parameters that are known before.
    pub(super) declared: Vec<Option<SqlType>>,
    pub(super) params: Vec<Given>,
}

impl Queries {
    /// Who opens a session, and with whose privileges.
    pub(super) fn startup(&self, user: String, role: Option<String>) -> Startup {
        static REQUESTS: AtomicI32 = AtomicI32::new(0);
        Startup {
            user,
            role,
            database: self.database_name.clone(),
            settings: vec![("application_name".to_string(), "http".to_string())],
            process_id: FIRST_PROCESS_ID + REQUESTS.fetch_add(1, Ordering::Relaxed).rem_euclid(FIRST_PROCESS_ID),
        }
    }

    /// Runs statements as one transaction, and answers with what the last one gives.
    ///
    /// # Errors
    /// Theirs; `QueryCanceled` when the time is up.
    pub(super) async fn ask(
        self: Arc<Self>,
        database: &dyn Database,
        startup: Startup,
        steps: Vec<Step>,
        terms: Terms,
    ) -> Result<QueryAnswer> {
        let session = database.connect(startup).await?;
        let canceller = session.canceller();
        canceller.reset();
        let cancel = CancelOnDrop(canceller.clone());
        let http_timeout = self.limits.http_timeout;
        // A task of its own: when the client goes away, this future is dropped in the middle, and the engine must not be.
        let mut work = tokio::spawn(run(self, session, canceller, steps, terms));
        let answer = tokio::select! {
            biased;
            done = &mut work => done,
            () = tokio::time::sleep(http_timeout) => {
                cancel.0.cancel();
                match tokio::time::timeout(CANCEL_TIME, &mut work).await {
                    Ok(done) => done,
                    Err(_) => {
                        work.abort();
                        let message = "the statement did not end in time, nor when it was cancelled";
                        return Err(Error::new(ErrorKind::QueryCanceled, message).indeterminate());
                    }
                }
            }
        };
        answer.map_err(|e| Error::internal(format!("running a query failed: {e}")))?
    }
}

/// Cancels the statement when the request is given up.
struct CancelOnDrop(Arc<Canceller>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

async fn run(
    queries: Arc<Queries>,
    mut session: Box<dyn Session>,
    canceller: Arc<Canceller>,
    steps: Vec<Step>,
    terms: Terms,
) -> Result<QueryAnswer> {
    terms.carried.enter(session.as_mut())?;
    let mut answer = agreed(&queries, session.as_mut(), &canceller, &steps, &terms).await;
    if answer.is_err() {
        session.fail();
    }
    let in_block = session.status() != TransactionStatus::Idle;
    if answer.is_ok() && in_block {
        answer =
            Err(Error::new(ErrorKind::ActiveTransaction, "the request leaves a transaction open: it is rolled back")
                .hint("Send the whole transaction in one request; without BEGIN it is one already."));
    }
    let synced = session.sync(answer.is_err()).await;
    terms.carried.leave(&*session);
    let mut answer =
        answer.and_then(|answer| synced.map(|()| answer)).inspect_err(|error| queries.metrics.error(error))?;
    answer.achieved = Achieved::of(&*session);
    answer.notices = session.notices().into_iter().map(|n| format!("{}: {}", n.severity, n.message)).collect();
    Ok(answer)
}

/// The answer as it was promised.
async fn agreed(
    queries: &Queries,
    session: &mut dyn Session,
    canceller: &Canceller,
    steps: &[Step],
    terms: &Terms,
) -> Result<QueryAnswer> {
    let once = match &terms.once {
        Some(once) if once.applies_to(&*session, steps)? => Some(once),
        _ => None,
    };
    if let Some(once) = once
        && let Some(before) = once.before(session).await?
    {
        return Ok(before);
    }
    let mut answer = statements(queries, session, canceller, steps).await?;
    if terms.is_stamped {
        // Before the commit, while the rows are locked: who writes them next gets a greater one.
        answer.timestamp = queries.tracer.timestamp(&answer.trace).await;
    }
    if let Some(returns) = terms.returns {
        answer.check(returns)?;
    }
    if let Some(once) = once {
        once.keep(session, &answer).await?;
    }
    Ok(answer)
}

async fn statements(
    queries: &Queries,
    session: &mut dyn Session,
    canceller: &Canceller,
    steps: &[Step],
) -> Result<QueryAnswer> {
    let mut answer = Rows::default().answer("", None)?;
    let mut trace = Trace::default();
    for step in steps {
        let statements = session.parse(&step.sql)?;
        if statements.len() > 1 && !step.params.is_empty() {
            return Err(Error::new(ErrorKind::Syntax, "parameters go with a single statement"));
        }
        for statement in statements {
            let started = Instant::now();
            let prepared = session.prepare(statement, &step.declared).await?;
            if prepared.param_types.len() != step.params.len() {
                return Err(Error::new(
                    ErrorKind::UndefinedParameter,
                    format!(
                        "{} parameters were given where the statement has {}",
                        step.params.len(),
                        prepared.param_types.len()
                    ),
                ));
            }
            let zone = session.zone();
            let mut budget = atoll_model::TextBudget::default();
            let given = prepared.param_types.iter().zip(&step.params);
            let params = given.map(|(ty, given)| budget.admit(given.value(ty, &zone)?));
            let params = params.collect::<Result<Vec<Value>>>()?;
            let execution = session.execute(&prepared, params).await?;
            let (kind, next) = collect(execution, session.zone(), canceller, &queries.limits).await?;
            queries.metrics.statement(kind, started.elapsed());
            trace.add(kind, session.take_usage());
            if !next.columns.is_empty() {
                queries.metrics.rows(next.rows_affected);
            }
            answer = next;
        }
    }
    Ok(QueryAnswer { trace, ..answer })
}

async fn collect(
    execution: Execution,
    zone: Zone,
    canceller: &Canceller,
    limits: &Limits,
) -> Result<(Kind, QueryAnswer)> {
    match execution {
        Execution::Empty => Ok((Kind::Other, Rows::default().answer("", None)?)),
        Execution::Done { tag, rows } => Ok((Kind::of(tag), Rows::default().answer(tag, rows)?)),
        Execution::Rows { columns, rows, tag } => {
            let mut collected = Rows::new(columns, zone, limits);
            for row in &rows {
                collected.push(row.iter().map(Cell::from))?;
            }
            let count = Some(collected.count);
            Ok((Kind::of(tag), collected.answer(tag, count)?))
        }
        Execution::Batches { columns, mut stream, tag, .. } => {
            let mut collected = Rows::new(columns, zone, limits);
            while let Some(batch) = stream.next().await {
                let batch = batch?;
                let cells = columns_of(&batch, &collected.columns)?;
                for row in 0..batch.num_rows() {
                    collected.push(cells.iter().map(|c| c.cell(row)))?;
                }
                // A SELECT need not be run to its end; a writing statement must be.
                if collected.truncated && tag == "SELECT" {
                    break;
                }
                if canceller.is_cancelled() {
                    return Err(Error::new(ErrorKind::QueryCanceled, "canceling statement due to timeout"));
                }
            }
            let count = Some(collected.count);
            Ok((Kind::of(tag), collected.answer(tag, count)?))
        }
        Execution::CopyIn(_) | Execution::CopyOut { .. } => Err(Error::unsupported("COPY over HTTP is not supported")
            .hint("Use the PostgreSQL wire protocol, or `atoll load`.")),
    }
}

/// Rows as they are collected.
#[derive(Default)]
struct Rows {
    columns: Vec<ResultColumn>,
    zone: Zone,
    /// The keys, each with its colon, as JSON.
    keys: Vec<Vec<u8>>,
    names: Vec<String>,
    data: Vec<u8>,
    /// Rows given by the engine, and how many of them are in `data`.
    count: u64,
    kept: usize,
    max_rows: usize,
    max_bytes: usize,
    truncated: bool,
}

impl Rows {
    fn new(columns: Vec<ResultColumn>, zone: Zone, limits: &Limits) -> Self {
        let names = distinct(&columns);
        let keys = names.iter().map(|name| {
            let mut key = Vec::new();
            json::write_string(name, &mut key);
            key.push(b':');
            key
        });
        Rows {
            keys: keys.collect(),
            names,
            columns,
            zone,
            max_rows: limits.max_http_rows,
            max_bytes: limits.max_http_answer_bytes,
            ..Rows::default()
        }
    }

    fn push<'a>(&mut self, cells: impl Iterator<Item = Cell<'a>>) -> Result<()> {
        self.count += 1;
        if self.kept >= self.max_rows {
            self.truncated = true;
            return Ok(());
        }
        if self.kept > 0 {
            self.data.push(b',');
        }
        self.kept += 1;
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
                format!("the answer is larger than {} bytes", self.max_bytes),
            )
            .hint("Ask for fewer rows or columns, or use the PostgreSQL wire protocol."));
        }
        Ok(())
    }

    fn answer(self, tag: &str, count: Option<u64>) -> Result<QueryAnswer> {
        let message = match count {
            Some(n) => format!("{tag} {n}"),
            None => tag.to_string(),
        };
        let message = if self.truncated {
            format!("{message}; only the first {} rows are in this answer", self.kept)
        } else {
            message
        };
        let data = String::from_utf8([b"[", self.data.as_slice(), b"]"].concat())
            .map_err(|e| e.to_string())
            .and_then(|text| RawValue::from_string(text).map_err(|e| e.to_string()))
            .map_err(|e| Error::internal(format!("the answer is not JSON: {e}")))?;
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

/// The columns' names, made distinct: an object has each key once.
fn distinct(columns: &[ResultColumn]) -> Vec<String> {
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
