//! The command tags of the statements that fire event triggers.
//!
//! Invariant: as in PostgreSQL, no trigger fires for an object that all databases share, or for an event trigger.

use atoll_model::DdlEvent;
use atoll_sql::syntax::tree::{
    AuxiliaryStatement, BackupAction, ChangeLayout, ChangefeedAction, ClusterOperation, Grant, GrantTarget, ObjectKind,
    Phrase, PublicationAction, Statement,
};

/// The kinds of objects whose CREATE, ALTER and DROP fire event triggers: those of PostgreSQL except subscriptions,
/// and then Atoll's own.
#[rustfmt::skip]
const KINDS: &[&str] = &[
    "ACCESS METHOD", "AGGREGATE", "CAST", "COLLATION", "CONVERSION", "DOMAIN", "EXTENSION", "FOREIGN DATA WRAPPER",
    "FOREIGN TABLE", "FUNCTION", "INDEX", "LANGUAGE", "LARGE OBJECT", "MATERIALIZED VIEW", "OPERATOR", "OPERATOR CLASS",
    "OPERATOR FAMILY", "POLICY", "PROCEDURE", "PUBLICATION", "ROUTINE", "RULE", "SCHEMA", "SEQUENCE", "SERVER",
    "STATISTICS", "TABLE", "TEXT SEARCH CONFIGURATION", "TEXT SEARCH DICTIONARY", "TEXT SEARCH PARSER",
    "TEXT SEARCH TEMPLATE", "TRANSFORM", "TRIGGER", "TYPE", "USER MAPPING", "VIEW",
    "CHANGEFEED", "CONSUMER", "ENDPOINT", "TOPIC",
];

#[rustfmt::skip]
const OTHER_TAGS: &[&str] = &[
    "ALTER DEFAULT PRIVILEGES", "COMMENT", "CREATE TABLE AS", "DROP OWNED", "GRANT", "IMPORT FOREIGN SCHEMA",
    "REFRESH MATERIALIZED VIEW", "REVOKE", "SECURITY LABEL", "SELECT INTO",
];

fn kind_in(tag: &str) -> Option<&str> {
    tag.split_once(' ').filter(|(verb, _)| matches!(*verb, "CREATE" | "ALTER" | "DROP")).map(|(_, kind)| kind)
}

/// Returns true if a trigger for `event` may name a tag.
pub(crate) fn can_fire(tag: &str, event: DdlEvent) -> bool {
    match event {
        DdlEvent::TableRewrite => matches!(tag, "ALTER MATERIALIZED VIEW" | "ALTER TABLE" | "ALTER TYPE"),
        _ => OTHER_TAGS.contains(&tag) || kind_in(tag).is_some_and(|kind| KINDS.contains(&kind)),
    }
}

/// Returns true for the usual tags that no trigger may name.
pub(super) fn is_known(tag: &str) -> bool {
    matches!(kind_in(tag), Some("DATABASE" | "EVENT TRIGGER" | "ROLE" | "SUBSCRIPTION" | "TABLESPACE"))
        || matches!(tag, "DELETE" | "INSERT" | "REINDEX" | "SELECT" | "TRUNCATE TABLE" | "UPDATE")
}

/// Returns the tag of a statement, if it fires event triggers.
pub(crate) fn of(statement: &Statement) -> Option<String> {
    use ObjectKind as O;
    use Statement as S;
    let (verb, kind) = match statement {
        S::CreateTable(create) if create.kind == O::Table && create.query.is_some() => {
            return Some("CREATE TABLE AS".into());
        }
        S::CreateTable(create) => ("CREATE", create.kind),
        S::CreateIndex(_) => ("CREATE", O::Index),
        S::CreateView(_) => ("CREATE", O::View),
        S::CreateSequence(_) => ("CREATE", O::Sequence),
        S::CreateSchema(_) => ("CREATE", O::Schema),
        S::CreateType { .. } => ("CREATE", O::Type),
        S::CreateDomain(_) => ("CREATE", O::Domain),
        S::CreateFunction(create) => ("CREATE", if create.procedure { O::Procedure } else { O::Function }),
        S::CreateAggregate(_) => ("CREATE", O::Aggregate),
        S::CreateOperator { .. } => ("CREATE", O::Operator),
        S::CreateCast(_) => ("CREATE", O::Cast),
        S::CreateTrigger(_) => ("CREATE", O::Trigger),
        S::CreatePolicy { .. } => ("CREATE", O::Policy),
        S::CreateExtension(_) => ("CREATE", O::Extension),
        S::CreateCollation { .. } => ("CREATE", O::Collation),
        S::Publication(_, action) if matches!(**action, PublicationAction::Create { .. }) => ("CREATE", O::Publication),
        S::Publication(..) => ("ALTER", O::Publication),
        S::Auxiliary(own) => of_auxiliary(own),
        S::CreateEndpoint(_) => ("CREATE", O::Endpoint),
        S::CreateConsumer(_) => ("CREATE", O::Consumer),
        S::AlterConsumer { .. } => ("ALTER", O::Consumer),
        S::Changefeed(_, action) => return Some(of_changefeed(action).into()),
        S::AlterTable(alter) => ("ALTER", alter.kind),
        S::AlterSequence { .. } => ("ALTER", O::Sequence),
        S::AlterType { .. } => ("ALTER", O::Type),
        S::AlterDomain { .. } => ("ALTER", O::Domain),
        S::AlterFunction(alter) => ("ALTER", alter.function.kind),
        S::AlterPolicy(_) => ("ALTER", O::Policy),
        S::UpdateExtension { .. } | S::ExtensionMember { .. } => ("ALTER", O::Extension),
        S::AlterObject(alter) => ("ALTER", alter.object.kind),
        S::Drop(drop) => ("DROP", drop.kind),
        S::RefreshMaterializedView { .. } => return Some("REFRESH MATERIALIZED VIEW".into()),
        S::Comment { object, .. } if !matches!(object.kind, O::Database | O::Role | O::EventTrigger) => {
            return Some("COMMENT".into());
        }
        S::Grant(grant) if KINDS.contains(&granted_kind(grant)) => {
            return Some(if grant.change.revoke { "REVOKE" } else { "GRANT" }.into());
        }
        S::AlterDefaultPrivileges { .. } => return Some("ALTER DEFAULT PRIVILEGES".into()),
        S::DropOwned { .. } => return Some("DROP OWNED".into()),
        S::ImportForeignSchema(_) => return Some("IMPORT FOREIGN SCHEMA".into()),
        _ => return None,
    };
    KINDS.contains(&kind.keywords()).then(|| format!("{verb} {}", kind.keywords()))
}

/// Returns the tag of a cluster operation that creates a table or chooses its layout. Repairs, cancellations and the
/// administration of nodes fire no event triggers, so that no trigger can stand in the way of a recovery.
pub(crate) fn of_operation(operation: &ClusterOperation) -> Option<&'static str> {
    use ClusterOperation as Op;
    match operation {
        Op::ChangeLayout(change) => Some(of_layout_change(change)),
        Op::MoveFragment { .. }
        | Op::SplitFragment { .. }
        | Op::SplitHotFragments(_)
        | Op::MergeFragments { .. }
        | Op::SaltKey { .. }
        | Op::UnsaltKey { .. } => Some("ALTER TABLE"),
        Op::Backup(BackupAction::Restore(restore), _) if restore.table.is_some() => Some("CREATE TABLE"),
        Op::CancelLayoutChange(_)
        | Op::CancelMove(_)
        | Op::RebuildFragment { .. }
        | Op::AcceptDataLoss(_)
        | Op::ReopenSite { .. }
        | Op::ResetFragmentStatistics
        | Op::AddNode(_)
        | Op::DrainNode { .. }
        | Op::RemoveNode { .. }
        | Op::Rebalance { .. }
        | Op::SetSetting(..)
        | Op::ResetSetting(_)
        | Op::Verify(_)
        | Op::Standby(_)
        | Op::Backup(..) => None,
    }
}

/// Returns the tag of a layout change.
pub(crate) fn of_layout_change(change: &ChangeLayout) -> &'static str {
    match change.kind {
        ObjectKind::Topic => "ALTER TOPIC",
        ObjectKind::MaterializedView => "ALTER MATERIALIZED VIEW",
        _ => "ALTER TABLE",
    }
}

fn of_changefeed(action: &ChangefeedAction) -> &'static str {
    match action {
        ChangefeedAction::Create(_) => "CREATE CHANGEFEED",
        ChangefeedAction::Drop { .. } => "DROP CHANGEFEED",
        _ => "ALTER CHANGEFEED",
    }
}

/// Returns the kind of the objects whose privileges a statement changes.
pub(crate) fn granted_kind(grant: &Grant) -> &'static str {
    match &grant.target {
        GrantTarget::Objects { kind, .. } => kind.keywords(),
        GrantTarget::AllInSchemas { class, .. } => class.keywords().trim_end_matches('S'),
        GrantTarget::Future(class) => class.keywords(),
    }
}

fn of_auxiliary(statement: &AuxiliaryStatement) -> (&'static str, ObjectKind) {
    match statement {
        AuxiliaryStatement::CreateStatistics(_) => ("CREATE", ObjectKind::Statistics),
        AuxiliaryStatement::AlterStatistics { .. } => ("ALTER", ObjectKind::Statistics),
        AuxiliaryStatement::CreateEventTrigger(_) => ("CREATE", ObjectKind::EventTrigger),
        AuxiliaryStatement::AlterEventTrigger { .. } => ("ALTER", ObjectKind::EventTrigger),
        AuxiliaryStatement::CreateConfiguration { .. } => ("CREATE", ObjectKind::TextSearchConfiguration),
        AuxiliaryStatement::AlterConfiguration { .. } => ("ALTER", ObjectKind::TextSearchConfiguration),
        AuxiliaryStatement::CreateDictionary { .. } => ("CREATE", ObjectKind::TextSearchDictionary),
        AuxiliaryStatement::AlterDictionary { .. } => ("ALTER", ObjectKind::TextSearchDictionary),
    }
}
