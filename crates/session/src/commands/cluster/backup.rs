//! BACKUP, SHOW BACKUPS and VERIFY BACKUP, and the part of RESTORE that they have in common.
//!
//! Invariant: only superusers run them, because they expose all rows and password verifiers, and access any path or
//! address as the server.

use super::context::ClusterContext;
use super::restore;
use crate::backups::views::{backup_columns, backup_row};
use crate::backups::{BackupFlags, Job, access, back_up};
use atoll_backup::{Progress, Verified, backups_to_verify, verify_backups};
use atoll_model::{Error, Repository, Result, Row, SqlType, Value, text};
use atoll_ports::scheduler::{Group, Work};
use atoll_ports::session::{Execution, Notice, ResultColumn};
use atoll_ports::task;
use atoll_query::interrupt::Interrupt;
use atoll_query::rows::number;
use atoll_sql::syntax::tree::{BackupAction, BackupLocation, Name};
use std::sync::Arc;

pub(super) fn columns(action: &BackupAction) -> Vec<ResultColumn> {
    let count = |name: &str| ResultColumn::new(name, SqlType::Int8);
    match action {
        BackupAction::Create(_) | BackupAction::List => backup_columns(),
        BackupAction::Verify { .. } => {
            vec![ResultColumn::new("backup", SqlType::Text), count("objects"), count("rows"), count("bytes")]
        }
        BackupAction::Restore(_) => restore::columns(),
    }
}

/// Returns the command tag, and the action that a permission error reports.
pub(super) fn describe(action: &BackupAction) -> (&'static str, &'static str) {
    match action {
        BackupAction::Create(_) => ("BACKUP", "take a backup"),
        BackupAction::List => ("SHOW BACKUPS", "list backups"),
        BackupAction::Verify { .. } => ("VERIFY BACKUP", "verify a backup"),
        BackupAction::Restore(_) => ("RESTORE", "restore a backup"),
    }
}

pub(super) async fn run(
    cx: &ClusterContext<'_>,
    action: &BackupAction,
    location: &BackupLocation,
    notices: &mut Vec<Notice>,
) -> Result<Execution> {
    let request = Request::bind(cx, action.clone(), location)?;
    let kind = match action {
        BackupAction::List => return request.execute(cx, &Arc::default(), notices).await,
        BackupAction::Create(_) => "backup",
        BackupAction::Verify { .. } => "verify",
        BackupAction::Restore(_) => "restore",
    };
    let job = Job::start(&cx.shared.cluster, kind, &request.repository.name, Some(&cx.identity.current_user)).await;
    if request.wait {
        let result = request.execute_job(cx, &job.progress, notices).await;
        return job.finish(result).await;
    }
    let shared = cx.shared.clone();
    let identity = cx.identity.clone();
    // The job must not stop with a later statement of the session.
    let mut ddl = cx.ddl.clone();
    ddl.interrupt = Interrupt::new(Arc::default());
    task::spawn(Work::anonymous(Group::BACKGROUND).run(Box::pin(async move {
        let cx = ClusterContext { shared: &shared, identity: &identity, is_in_block: false, txn: None, ddl };
        let mut notices = vec![];
        let result = request.execute_job(&cx, &job.progress, &mut notices).await.map(drop);
        notices.iter().for_each(|notice| tracing::warn!(kind, "{}", notice.message));
        if let Err(error) = job.finish(result).await {
            tracing::warn!(kind, %error, "job failed");
        }
    })));
    Ok(execution(action, vec![]))
}

/// A statement with its repository and options.
struct Request {
    /// The action, without the options below.
    action: BackupAction,
    repository: Repository,
    wait: bool,
    flags: BackupFlags,
}

impl Request {
    fn bind(cx: &ClusterContext<'_>, mut action: BackupAction, location: &BackupLocation) -> Result<Request> {
        let repository = match location {
            BackupLocation::Repository(name) => {
                Repository::clone(cx.shared.cluster.catalog().repositories().require(name)?)
            }
            BackupLocation::Url(url, options) => {
                let options = options.iter().map(|option| (option.name.to_string(), option.value.0.to_string()));
                Repository::at(&url.0, options.collect())?
            }
        };
        let mut flags = BackupFlags::default();
        let wait = match &mut action {
            BackupAction::List => None,
            BackupAction::Create(options) => {
                flags.full = take_flag(options, "full")?.unwrap_or(false);
                flags.take_over = take_flag(options, "take_over")?.unwrap_or(false);
                take_flag(options, "wait")?
            }
            BackupAction::Verify { options, .. } => take_flag(options, "wait")?,
            BackupAction::Restore(restore) => take_flag(&mut restore.options, "wait")?,
        };
        if let BackupAction::Create(options) | BackupAction::Verify { options, .. } = &action
            && let Some((name, _)) = options.first()
        {
            return Err(Error::invalid_value(format!("unrecognized {} option \"{name}\"", describe(&action).0)));
        }
        Ok(Request { action, repository, wait: wait.unwrap_or(true), flags })
    }

    /// Executes the request until its job is cancelled. A backup notices that itself, in order to record it.
    async fn execute_job(
        &self,
        cx: &ClusterContext<'_>,
        progress: &Arc<Progress>,
        notices: &mut Vec<Notice>,
    ) -> Result<Execution> {
        let work = Box::pin(self.execute(cx, progress, notices));
        if matches!(self.action, BackupAction::Create(_)) { work.await } else { progress.unless_cancelled(work).await }
    }

    async fn execute(
        &self,
        cx: &ClusterContext<'_>,
        progress: &Arc<Progress>,
        notices: &mut Vec<Notice>,
    ) -> Result<Execution> {
        // A backup makes this check itself, in order to record its failure.
        if !matches!(self.action, BackupAction::Create(_)) {
            cx.shared.check_repository(&self.repository).await?;
        }
        let rows = match &self.action {
            BackupAction::Create(_) => {
                let backup = Box::pin(back_up(cx.shared, &self.repository, self.flags, progress, notices)).await?;
                vec![backup_row(backup.into())]
            }
            BackupAction::List => {
                access::list(cx.shared, &self.repository).await?.into_iter().map(backup_row).collect()
            }
            BackupAction::Verify { id, all, .. } => {
                let store = cx.shared.repository(&self.repository).await?;
                let backups = backups_to_verify(&store, id.as_deref(), *all).await?;
                verify_backups(&store, backups, progress).await?.into_iter().map(verified_row).collect()
            }
            BackupAction::Restore(statement) => {
                let store = cx.shared.repository(&self.repository).await?;
                return Box::pin(restore::run(cx, &store, statement, progress, notices)).await;
            }
        };
        Ok(execution(&self.action, rows))
    }
}

/// Removes a Boolean option and returns its last value.
pub(super) fn take_flag(options: &mut Vec<(Name, String)>, name: &str) -> Result<Option<bool>> {
    let invalid = |_| Error::invalid_value(format!("option \"{name}\" requires a Boolean value"));
    let last = options.extract_if(.., |option| option.0 == name).last();
    last.map(|(_, value)| text::parse_bool(&value).map_err(invalid)).transpose()
}

fn execution(action: &BackupAction, rows: Vec<Row>) -> Execution {
    Execution::Rows { columns: columns(action).into(), rows, tag: describe(action).0 }
}

fn verified_row(Verified { backup, objects }: Verified) -> Row {
    vec![Value::Text(backup.id), number(objects), number(backup.rows), number(backup.bytes)]
}
