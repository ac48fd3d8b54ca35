//! Runs the command of a job.
//!
//! Invariant: the command has the session that a client of the job's role would have. It cannot return to another role,
//! and the role's limits and the audit log apply to it.

use crate::privileges;
use crate::session::SqlSession;
use crate::shared::EngineShared;
use atoll_model::{Catalog, Error, ErrorKind, Result, clock};
use atoll_ports::mailbox::Mailbox;
use atoll_ports::scheduler::{self, Work};
use atoll_ports::session::{Canceller, Execution, Session as _, TransactionStatus};
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryStreamExt as _};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The process IDs of runs follow those of the listeners.
const FIRST_PROCESS_ID: u32 = 2_100_000_000;
const PROCESS_IDS: u32 = 40_000_000;
const MAX_MESSAGE_CHARS: usize = 2000;

/// A run whose time has been claimed.
pub(super) struct Claim {
    pub(super) job: i64,
    /// The ID of the run, if the history has it.
    pub(super) run: Option<i64>,
    pub(super) process_id: i32,
    pub(super) role: String,
    pub(super) database: String,
    pub(super) command: String,
    /// The host that the job names.
    pub(super) host: String,
}

/// The result of a run.
pub(super) struct Outcome {
    pub(super) job: i64,
    pub(super) run: Option<i64>,
    pub(super) has_succeeded: bool,
    pub(super) message: String,
    pub(super) ended_at: i64,
}

/// A run in progress.
pub(super) struct RunHandle {
    pub(super) run: Option<i64>,
    signals: Option<(Arc<Mailbox>, Arc<Canceller>)>,
}

impl RunHandle {
    /// Cancels the current statement and those after it.
    pub(super) fn cancel(&self) {
        if let Some((mailbox, canceller)) = &self.signals {
            mailbox.close(Error::new(ErrorKind::AdminShutdown, "job canceled"));
            canceller.cancel();
        }
    }
}

pub(super) fn next_process_id() -> i32 {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    (FIRST_PROCESS_ID + COUNT.fetch_add(1, Ordering::Relaxed) % PROCESS_IDS).cast_signed()
}

/// Opens the session of a run, if its role could log in.
pub(super) fn connect(
    engine: &Arc<EngineShared>,
    catalog: &Catalog,
    claim: &Claim,
    allows_superusers: bool,
) -> Result<SqlSession> {
    let Claim { role: name, host, .. } = claim;
    // A job that a dump has brought may be meant for another server. A path names a local socket.
    if !matches!(host.as_str(), "" | "localhost" | "127.0.0.1" | "::1") && !host.starts_with('/') {
        return Err(Error::unsupported(format!("running a job on host \"{host}\" is not supported")));
    }
    let refusal = |reason: &str| Error::new(ErrorKind::InvalidAuthorization, format!("role \"{name}\" {reason}"));
    let role = catalog.roles().get(name).ok_or_else(|| refusal("does not exist, so the job was deactivated"))?;
    if !role.login {
        return Err(refusal("is not permitted to log in"));
    }
    if role.superuser && !allows_superusers {
        return Err(refusal("is a superuser, and cron.enable_superuser_jobs is off"));
    }
    let database = privileges::check_connect(catalog, name, &claim.database)?;
    let mut settings = engine.default_settings(name, role.superuser);
    settings.set_database(database);
    if let Some(own) = catalog.databases().get(&database) {
        settings.set_locale(own.locale_names());
    }
    settings.apply_defaults(catalog)?;
    settings.set("application_name", Some("pg_cron"))?;
    settings.save_as_defaults();
    Ok(SqlSession::new(engine, claim.process_id, Arc::new(settings), vec![]))
}

/// Returns the handle of a run, and the future that performs it.
pub(super) fn start(session: Result<SqlSession>, claim: Claim) -> (RunHandle, BoxFuture<'static, Outcome>) {
    let Claim { job, run, command, .. } = claim;
    let signals = session.as_ref().ok().map(|session| (session.mailbox(), session.canceller()));
    let work = session.as_ref().map_or_else(|_| Work::job(), |session| Work::statement(session.owner()));
    let running = async move {
        let mut session = session?;
        // The command can take any time.
        scheduler::pace(Duration::ZERO).await;
        run_command(&mut session, &command).await
    };
    let reporting = async move {
        let result = AssertUnwindSafe(work.run(running.boxed())).catch_unwind().await;
        let result = result.unwrap_or_else(|_| Err(Error::panicked("the job has panicked".to_owned())));
        let has_succeeded = result.is_ok();
        let message = result.unwrap_or_else(|error| describe(&error));
        let message = message.chars().take(MAX_MESSAGE_CHARS).collect();
        Outcome { job, run, has_succeeded, message, ended_at: clock::now() }
    };
    (RunHandle { run, signals }, reporting.boxed())
}

fn describe(error: &Error) -> String {
    format!("ERROR:  {}", error.message())
}

/// Runs a command like a simple query, and describes the result of its last statement.
async fn run_command(session: &mut SqlSession, command: &str) -> Result<String> {
    let result = run_statements(session, command).await;
    let ended = session.sync(result.is_err()).await;
    // The reason for a cancellation says more than its error.
    let message = result.map_err(|error| session.mailbox().check_open().err().unwrap_or(error))?;
    ended?;
    if session.status() != TransactionStatus::Idle {
        return Err(Error::new(ErrorKind::ActiveTransaction, "the command has left a transaction open"));
    }
    Ok(message)
}

async fn run_statements(session: &mut SqlSession, command: &str) -> Result<String> {
    let mut message = String::new();
    for statement in session.parse(command)? {
        session.mailbox().check_open()?;
        let prepared = session.prepare(statement, &[]).await?;
        if !prepared.param_types.is_empty() {
            return Err(Error::new(ErrorKind::UndefinedParameter, "there is no parameter $1"));
        }
        session.accept_any_columns();
        let execution = session.execute(&prepared, vec![]).await?;
        message = discard_rows(execution).await.inspect_err(|_| session.fail())?;
        session.notices();
    }
    Ok(message)
}

async fn discard_rows(execution: Execution) -> Result<String> {
    let count = match execution {
        Execution::Done { tag, rows: Some(rows) } => return Ok(format!("{tag} {rows}")),
        Execution::Done { tag, rows: None } => return Ok(tag.to_owned()),
        Execution::Rows { rows, .. } => rows.len(),
        Execution::Batches { mut stream, .. } => {
            let mut count = 0;
            while let Some(batch) = stream.try_next().await? {
                count += batch.num_rows();
            }
            count
        }
        Execution::CopyIn(_) | Execution::CopyOut { .. } => {
            return Err(Error::unsupported("COPY is not supported in a job"));
        }
    };
    Ok(format!("{count} {}", if count == 1 { "row" } else { "rows" }))
}
