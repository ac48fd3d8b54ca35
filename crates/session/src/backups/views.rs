//! The rows of the views about backups, and of the statements that list backups.
//!
//! Invariant: a repository that cannot be read appears with its error, never as an empty one.

use super::job::{self, JobRecord};
use super::{access, describe, repository_statuses};
use crate::shared::EngineShared;
use atoll_backup::{BackupSummary, ListedBackup};
use atoll_model::{Result, Row, SqlType, Value};
use atoll_ports::backup::RepositoryStatus;
use atoll_ports::session::ResultColumn;
use atoll_query::access::BackupView;
use atoll_query::rows::number;

pub(crate) async fn rows(engine: &EngineShared, view: BackupView) -> Result<Vec<Row>> {
    let cluster = &*engine.cluster;
    Ok(match view {
        BackupView::Repositories => repository_statuses(cluster).await?.into_iter().map(repository_row).collect(),
        BackupView::Jobs => job::records(cluster).await?.into_iter().map(job_row).collect(),
        BackupView::Backups => all_backups(engine).await,
    })
}

async fn all_backups(engine: &EngineShared) -> Vec<Row> {
    let catalog = engine.cluster.catalog();
    let mut rows = vec![];
    for repository in catalog.repositories().values() {
        let listed = access::list(engine, repository).await.unwrap_or_else(|error| {
            let problem = Some(describe(&error));
            vec![ListedBackup { id: String::new(), summary: None, restorable_until: None, problem }]
        });
        for backup in listed {
            rows.push([vec![Value::Text(repository.name.clone())], backup_row(backup)].concat());
        }
    }
    rows
}

/// Returns the columns of [`backup_row`].
pub(crate) fn backup_columns() -> Vec<ResultColumn> {
    const TIME: SqlType = SqlType::TimestampTz(None);
    let columns = [
        ("backup", SqlType::Text),
        ("taken_at", TIME),
        ("finished_at", TIME),
        ("tables", SqlType::Int8),
        ("rows", SqlType::Int8),
        ("bytes", SqlType::Int8),
        ("written_bytes", SqlType::Int8),
        ("pause_ms", SqlType::Float8),
        ("cluster", SqlType::Text),
        ("salvaged", SqlType::Bool),
        ("restorable_until", TIME),
        ("problem", SqlType::Text),
    ];
    columns.into_iter().map(|(name, ty)| ResultColumn::new(name, ty)).collect()
}

pub(crate) fn backup_row(listed: ListedBackup) -> Row {
    let field = |value: fn(&BackupSummary) -> Value| listed.summary.as_ref().map_or(Value::Null, value);
    vec![
        text(Some(listed.id).filter(|id| !id.is_empty())),
        field(|backup| Value::TimestampTz(backup.taken_at)),
        field(|backup| Value::TimestampTz(backup.finished_at)),
        field(|backup| number(backup.tables)),
        field(|backup| number(backup.rows)),
        field(|backup| number(backup.bytes)),
        field(|backup| number(backup.written_bytes)),
        field(|backup| Value::Float8(backup.pause_micros as f64 / 1000.0)),
        field(|backup| Value::Text(format!("{:016x}", backup.cluster.0))),
        field(|backup| Value::Bool(backup.salvage.is_some())),
        time(listed.restorable_until),
        text(listed.problem),
    ]
}

fn repository_row(status: RepositoryStatus) -> Row {
    let repository = &status.repository;
    vec![
        Value::Text(repository.name.clone()),
        Value::Text(repository.location()),
        text(repository.options.get("every").cloned()),
        text(repository.options.get("keep").cloned()),
        Value::Bool(repository.is_logged()),
        time(status.last_backup_at),
        time(status.next_backup_at),
        text(status.last_error),
        Value::Bool(repository.is_encrypted()),
    ]
}

fn job_row(job: JobRecord) -> Row {
    let state = job.outcome.as_ref().map_or("running", |outcome| if outcome.is_ok() { "done" } else { "failed" });
    let is_done = job.outcome == Some(Ok(()));
    vec![
        Value::Text(job.id),
        Value::Text(job.kind),
        Value::Text(job.repository),
        Value::Text(state.to_owned()),
        text((!is_done).then_some(job.progress.phase)),
        number(job.progress.rows),
        number(if is_done { job.progress.rows } else { job.progress.total_rows }),
        number(job.progress.bytes),
        Value::TimestampTz(job.started_at),
        time(job.outcome.is_some().then_some(job.updated_at)),
        text(job.started_by),
        text(job.outcome.and_then(Result::err)),
    ]
}

fn text(value: Option<String>) -> Value {
    value.map_or(Value::Null, Value::Text)
}

fn time(micros: Option<i64>) -> Value {
    micros.map_or(Value::Null, Value::TimestampTz)
}
