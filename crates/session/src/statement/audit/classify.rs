//! The audit class and the command tag of a statement.
//!
//! Invariant: a statement that no rule names counts as DDL, so that a new kind of statement is recorded by default.

use crate::ddl;
use crate::settings::{AuditClass, is_audit_setting};
use atoll_sql::syntax::tree::{
    BackupAction, ClusterOperation, CopyRelation, DatabaseAction, Dml, FunctionOption, ObjectKind, Phrase, Setting,
    SettingChange, StandbyAction, Statement, TransactionControl,
};
use std::borrow::Cow;

/// Returns true if a statement changes an audit setting, for the session or in the catalog.
pub(crate) fn changes_auditing(statement: &Statement) -> bool {
    let in_options = |options: &[FunctionOption]| {
        options.iter().any(|option| matches!(option, FunctionOption::Setting(change) if is_audit_change(change)))
    };
    match statement {
        Statement::Set { setting, .. } => sets_audit_setting(setting),
        Statement::Reset(Some(name)) => is_audit_setting(name),
        Statement::AlterRoleSetting { change, .. }
        | Statement::AlterDatabase { action: DatabaseAction::Setting(change), .. } => is_audit_change(change),
        Statement::CreateFunction(create) => in_options(&create.options),
        Statement::AlterFunction(alter) => in_options(&alter.options),
        _ => false,
    }
}

fn is_audit_change(change: &SettingChange) -> bool {
    match change {
        SettingChange::Set(setting) => sets_audit_setting(setting),
        SettingChange::Reset(name) => name.as_deref().is_none_or(is_audit_setting),
    }
}

fn sets_audit_setting(setting: &Setting) -> bool {
    match setting {
        Setting::Value { name, .. } | Setting::Default(name) | Setting::FromCurrent(name) => is_audit_setting(name),
        _ => false,
    }
}

/// Returns the class of a statement. A query counts as a write later, if its plan changes rows.
pub(super) fn class_of(statement: &Statement) -> AuditClass {
    use Statement as S;
    let of_dml = |dml: &Dml| if matches!(dml, Dml::Query(_)) { AuditClass::Read } else { AuditClass::Write };
    match statement {
        S::Dml(dml) => of_dml(dml),
        _ if changes_auditing(statement) => AuditClass::Config,
        S::Explain { statement, .. } => class_of(statement),
        S::Copy(copy) => match &copy.relation {
            CopyRelation::Query(dml) => of_dml(dml),
            CopyRelation::Table { .. } if copy.from => AuditClass::Write,
            CopyRelation::Table { .. } => AuditClass::Read,
        },
        S::DeclareCursor(_) | S::Execute(_) | S::ShowCreate(_) => AuditClass::Read,
        S::Truncate { .. } | S::UndoTransaction { .. } => AuditClass::Write,
        S::Do { .. } | S::Call(_) => AuditClass::Function,
        S::Set { .. } | S::Reset(_) => AuditClass::MiscSet,
        S::Transaction(_)
        | S::Show(_)
        | S::Discard(_)
        | S::SetConstraints { .. }
        | S::Prepare(_)
        | S::Deallocate(_)
        | S::Fetch { .. }
        | S::Move { .. }
        | S::CloseCursor(_)
        | S::Listen(_)
        | S::Unlisten(_)
        | S::Notify { .. }
        | S::Lock { .. }
        | S::Vacuum(_)
        | S::Analyze(_)
        | S::Checkpoint => AuditClass::Misc,
        S::CreateRole { .. }
        | S::AlterRole { .. }
        | S::AlterRoleSetting { .. }
        | S::AlterGroup { .. }
        | S::DropRole { .. }
        | S::Grant(_)
        | S::GrantRole { .. }
        | S::AlterDefaultPrivileges { .. } => AuditClass::Role,
        S::AlterObject(alter) if alter.object.kind == ObjectKind::Role => AuditClass::Role,
        S::ClusterOperation(operation) => match **operation {
            ClusterOperation::Backup(..) | ClusterOperation::Standby(_) => AuditClass::Backup,
            ClusterOperation::SetSetting(..) | ClusterOperation::ResetSetting(_) => AuditClass::Config,
            ClusterOperation::Verify(_) | ClusterOperation::ResetFragmentStatistics => AuditClass::Misc,
            _ => AuditClass::Ddl,
        },
        _ => AuditClass::Ddl,
    }
}

/// Returns the command tag of a statement.
pub(super) fn command_of(statement: &Statement) -> Cow<'static, str> {
    use Statement as S;
    use TransactionControl as Control;
    Cow::Borrowed(match statement {
        S::Dml(Dml::Query(_)) => "SELECT",
        S::Dml(Dml::Insert(_)) => "INSERT",
        S::Dml(Dml::Update(_)) => "UPDATE",
        S::Dml(Dml::Delete(_)) => "DELETE",
        S::Dml(Dml::Merge(_)) => "MERGE",
        S::Transaction(Control::Begin(_) | Control::Start(_)) => "BEGIN",
        S::Transaction(Control::Commit { .. }) => "COMMIT",
        S::Transaction(Control::Rollback { .. } | Control::RollbackTo(_)) => "ROLLBACK",
        S::Set { .. } => "SET",
        S::Reset(_) => "RESET",
        S::Show(_) => "SHOW",
        S::Explain { .. } => "EXPLAIN",
        S::Copy(_) => "COPY",
        S::DeclareCursor(_) => "DECLARE CURSOR",
        S::Fetch { .. } => "FETCH",
        S::Move { .. } => "MOVE",
        S::Do { .. } => "DO",
        S::Call(_) => "CALL",
        S::Truncate { .. } => "TRUNCATE TABLE",
        S::CreateRole { .. } => "CREATE ROLE",
        S::AlterRole { .. } | S::AlterRoleSetting { .. } | S::AlterGroup { .. } => "ALTER ROLE",
        S::DropRole { .. } => "DROP ROLE",
        S::Grant(grant) if grant.change.revoke => "REVOKE",
        S::Grant(_) => "GRANT",
        S::GrantRole { change, .. } if change.revoke => "REVOKE ROLE",
        S::GrantRole { .. } => "GRANT ROLE",
        S::Comment { .. } => "COMMENT",
        S::AlterObject(alter) => return format!("ALTER {}", alter.object.kind.keywords()).into(),
        S::Drop(drop) => return format!("DROP {}", drop.kind.keywords()).into(),
        S::ClusterOperation(operation) if let ClusterOperation::Backup(action, _) = &**operation => match action {
            BackupAction::Create(_) => "BACKUP",
            BackupAction::List => "SHOW BACKUPS",
            BackupAction::Verify { .. } => "VERIFY BACKUP",
            BackupAction::Restore(_) => "RESTORE",
        },
        S::ClusterOperation(operation) if let ClusterOperation::Standby(action) = &**operation => match action {
            StandbyAction::Start { .. } => "START STANDBY",
            StandbyAction::Promote { .. } => "PROMOTE",
            StandbyAction::Demote(_) => "DEMOTE",
        },
        S::Unsupported { command, .. } => command,
        _ => return ddl::tags::of(statement).unwrap_or_else(|| first_keywords(&statement.to_string())).into(),
    })
}

/// Returns the first two words of a deparsed statement, as far as they are keywords. Only those are in upper case.
fn first_keywords(deparsed: &str) -> String {
    let is_keyword = |word: &&str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_uppercase());
    deparsed.split(' ').take(2).take_while(is_keyword).collect::<Vec<_>>().join(" ")
}
