//! Decides whether the settings select an access to tables.

use crate::settings::{AuditClass, AuditLevel, Settings};
use crate::statement::state::SessionState;
use atoll_model::Catalog;
use atoll_query::row::{RowPlan, UsedObject};

/// Returns the class of the accesses that a plan makes.
pub(super) fn class_of_plan(plan: &RowPlan) -> AuditClass {
    if plan.writes() { AuditClass::Write } else { AuditClass::Read }
}

/// Returns true if `pgaudit.log` or `log_statement` selects a plan.
pub(super) fn is_selected_by_class(settings: &Settings, level: AuditLevel, plan: &RowPlan) -> bool {
    let policy = settings.audit();
    if !policy.covers(class_of_plan(plan), level) {
        return false;
    }
    match plan.used_objects() {
        // A routine runs its expressions as queries.
        [] => level == AuditLevel::Client,
        objects => policy.logs_catalog || objects.iter().any(|object| !object.is_catalog),
    }
}

/// Returns true if `pgaudit.role` selects any of these objects. `catalog` is that of the transaction. The latest one
/// counts as well, so that an old snapshot does not escape a new grant.
pub(super) fn is_selected_by_role(
    session: &SessionState,
    settings: &Settings,
    catalog: &Catalog,
    objects: &[UsedObject],
) -> bool {
    if !settings.audit().has_role || objects.is_empty() {
        return false;
    }
    let role = settings.audit_role();
    let is_selected = |catalog: &Catalog| objects.iter().any(|object| object.is_audited_by(role, catalog));
    let latest = session.shared.cluster.catalog();
    is_selected(catalog) || (!std::ptr::eq(catalog, &*latest) && is_selected(&latest))
}

/// Like [`is_selected_by_role`], for the objects of a plan.
pub(super) fn is_plan_selected_by_role(session: &SessionState, settings: &Settings, plan: &RowPlan) -> bool {
    settings.audit().has_role && is_selected_by_role(session, settings, plan.definitions.catalog(), plan.used_objects())
}
