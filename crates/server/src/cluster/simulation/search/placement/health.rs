//! Checks that a cluster without faults comes to rest by itself, and that its replicas then agree.

use atoll_model::{Catalog, Row, Value};

use super::catalog;
use crate::cluster::simulation::search::workload::{Context, Failure, Verdict, ensure, expects_disk_errors};
use crate::cluster::simulation::world;

/// Describes everything that the catalog does not show, and that recovery must still finish.
const UNSETTLED: &str = "\
    SELECT format('node %s is %s', node, state) FROM atoll.nodes WHERE state <> 'alive' \
    UNION ALL SELECT format('%s is in doubt at %s: %s', transaction_name, site, problem) FROM atoll.in_doubt \
    UNION ALL SELECT format('group %s has leader %L and problem %L', name, leader, problem) FROM atoll.groups \
        WHERE leader IS NULL OR problem IS NOT NULL \
    UNION ALL SELECT format('%s is %s in group %s: %s', member, role, group_name, problem) FROM atoll.group_members \
        WHERE role NOT IN ('leader', 'follower')";

/// The position of `kind` in the result of `VERIFY`.
const KIND: usize = 3;

/// Checks that every group accepts commits. One that is confined to a small region does not survive the loss of a node,
/// so after a loss only [`check_settled`] checks those, once the operator has removed the node.
pub async fn check_groups(cx: &mut Context) -> Verdict {
    let mut problems =
        cx.client.query("SELECT name, problem FROM atoll.groups WHERE leader IS NULL OR problem IS NOT NULL").await?;
    if cx.roster.has_dismissed_any() {
        let catalog = catalog(cx).await?;
        let is_confined =
            |name: &str| catalog.sites().named(name).is_some_and(|own| catalog.sites().is_confined(own.id));
        problems.retain(|row| !matches!(&row[0], Value::Text(name) if is_confined(name)));
    }
    if !problems.is_empty() {
        return Err(Failure::Pending(format!("some groups are unavailable: {problems:?}")));
    }
    Ok(())
}

/// Checks that every group accepts commits, and that the rows of every shared table can be locked. It changes nothing,
/// and does not wait for the rows of prepared transactions.
pub async fn check_available(cx: &mut Context) -> Verdict {
    check_groups(cx).await?;
    for table in cx.tables.iter() {
        cx.client.query(&format!("SELECT 1 FROM {} FOR KEY SHARE SKIP LOCKED", table.name)).await?;
    }
    Ok(())
}

/// Returns [`Failure::Pending`] while anything is in doubt, stale, moving, being built or without a leader.
pub async fn check_settled(cx: &mut Context) -> Verdict {
    if let Some(change) = unfinished_change(&*catalog(cx).await?) {
        return Err(Failure::Pending(change));
    }
    let problems = cx.client.query(UNSETTLED).await?;
    if problems.is_empty() { Ok(()) } else { Err(Failure::Pending(format!("{problems:?}"))) }
}

fn unfinished_change(catalog: &Catalog) -> Option<String> {
    for table in catalog.tables().values() {
        if table.change_id().is_some() {
            return Some(format!("the fragments of table {} are changing", table.name));
        }
        if table.preparation.is_some() {
            return Some(format!("table {} has the hidden parts of a schema change", table.name));
        }
        for fragment in &table.fragments {
            if fragment.lost || !fragment.joining.is_empty() || !fragment.stale_replicas.is_empty() {
                return Some(format!("not all replicas serve in {fragment:?}"));
            }
        }
    }
    let building = catalog.global_indexes().all().into_iter().find(|entries| !entries.state.is_complete);
    building.map(|entries| format!("global index {} is being built", entries.name()))
}

/// Checks that no lock of an ended transaction remains on the shared tables, and that all their fragments can commit.
pub async fn check_writable(cx: &mut Context) -> Verdict {
    let mut statements = vec![];
    for table in cx.tables.iter() {
        let name = &table.name;
        let column = table.indexable.last().unwrap_or(&table.key);
        statements.push(format!("SELECT 1 FROM {name} FOR UPDATE"));
        statements.push(format!("UPDATE {name} SET {column} = {column}; LOCK {name} IN ACCESS EXCLUSIVE MODE"));
    }
    if !statements.is_empty() {
        cx.client.query(&format!("BEGIN; {}; COMMIT", statements.join("; "))).await?;
    }
    Ok(())
}

/// Returns true if a finding of `VERIFY` only passes on the error of a read that a disk was made to fail.
fn has_met_damage(finding: &Row) -> bool {
    let is_read_error = |value: &Value| matches!(value, Value::Text(text) if text.contains("(os error 5)"));
    // An unreadable segment is discarded like a damaged one, and the finding omits the error.
    let is_segment = |value: &Value| matches!(value, Value::Text(text) if text.contains("column segments"));
    world::has_failed_reads() && finding.iter().any(|value| is_read_error(value) || is_segment(value))
}

/// Returns true if a finding of `VERIFY` only passes on the error of a node whose disk was made to reject a write.
fn has_met_stopped_store(finding: &Row) -> bool {
    let is_write_error = |value: &Value| matches!(value, Value::Text(text) if text.contains("writes are disabled"));
    expects_disk_errors() && finding.iter().any(is_write_error)
}

/// Checks that the replicas and indexes of `ALL` tables or of a `TABLE t` agree.
/// Returns [`Failure::Pending`] for findings that a fault explains.
pub async fn verify(cx: &mut Context, scope: &str) -> Verdict {
    let report = cx.client.query(&format!("VERIFY {scope}")).await?;
    let has_kind = |row: &Row, kind: &str| matches!(&row[KIND], Value::Text(own) if own == kind);
    ensure(!report.is_empty(), || format!("VERIFY {scope} has checked no table"))?;
    let findings = report.iter().filter(|row| !has_kind(row, "summary"));
    // A commit that a fault delays for a second counts as orphaned until it ends.
    let is_outage = |row: &&Row| {
        has_kind(row, "unavailable") || has_kind(row, "orphaned") || has_met_damage(row) || has_met_stopped_store(row)
    };
    let (outages, defects): (Vec<&Row>, Vec<&Row>) = findings.partition(is_outage);
    ensure(defects.is_empty(), || format!("VERIFY has found {defects:?}"))?;
    if outages.is_empty() { Ok(()) } else { Err(Failure::Pending(format!("VERIFY has found {outages:?}"))) }
}
