//! ALTER CLUSTER for the host rules and the user name maps.
//!
//! Invariant: the stored texts parse, and admitted the session that stored them. Both are checked under the catalog
//! lock, so two concurrent changes cannot lock a session out together.

use super::context::ClusterContext;
use crate::privileges;
use atoll_hba::{MAPS_SETTING, Policy, RULES_SETTING};
use atoll_model::{Catalog, CatalogCommand, Result};
use atoll_ports::monitor::{LocalMonitor, SessionDetails};
use atoll_ports::session::{Credentials, Notice};
use atoll_ports::site::BranchOptions;

/// Returns true if a name in ALTER CLUSTER is that of the rules or the maps.
pub(super) fn is_setting(name: &str) -> bool {
    name == RULES_SETTING || name == MAPS_SETTING
}

/// Replaces the rules or the maps. Without a value, removes them.
pub(super) async fn change(
    cx: &ClusterContext<'_>,
    name: &str,
    value: Option<&str>,
    notices: &mut Vec<Notice>,
) -> Result<()> {
    let cluster = &cx.shared.cluster;
    let action = format!("change {name}");
    privileges::check_superuser(&cluster.catalog(), &cx.identity.current_user, &action)?;
    let txn = cluster.begin(BranchOptions::default());
    txn.lock_definitions(&[]).await?;
    let catalog = txn.catalog();
    let mut texts = catalog.host_rules().as_deref().cloned().unwrap_or_default();
    let text = if name == RULES_SETTING { &mut texts.rules } else { &mut texts.maps };
    *text = value.map(str::to_owned);
    let policy = Policy::parse(&texts)?;
    check_no_lockout(cx, &catalog, &policy)?;
    txn.apply(CatalogCommand::SetHostRules(texts)).await?;
    txn.commit().await?;
    notices.extend(policy.warnings().into_iter().map(|warning| Notice::new("WARNING", "01000", warning)));
    Ok(())
}

/// Checks the role that has logged in, whatever role the session has switched to since.
fn check_no_lockout(cx: &ClusterContext<'_>, catalog: &Catalog, policy: &Policy) -> Result<()> {
    let sessions = LocalMonitor::session_details(&**cx.shared);
    let own = sessions.into_iter().find(|session| session.process_id == cx.ddl.process_id);
    // The server's own sessions do not log in.
    let Some(SessionDetails { user, database, client: Some(connection), .. }) = own else { return Ok(()) };
    let stored = Credentials::stored_for(catalog, &user);
    policy.check_no_lockout(catalog, &connection, catalog.databases().name_of(database), &user, stored.as_ref())
}
