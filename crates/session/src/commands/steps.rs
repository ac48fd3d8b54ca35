//! Execution of the steps of a bound DDL statement.
//!
//! Invariant: privileges are checked before any lock is taken, and again before the first step. The generated queries
//! and changes are not checked separately, because the role need not be able to read a table that it owns.

use super::{
    blocking, computed, data_steps, deferred, derived_index, event_triggers, extension_members, index_progress,
    large_objects, locks, object_ids, ownership, reindex, row_versions, staging, unreplicated,
};
use crate::ddl::services::publication;
use crate::ddl::{self, Binder, BoundDdl, DdlStep};
use crate::privileges;
use crate::statement::StatementContext;
use atoll_model::{Catalog, CatalogCommand, ObjectCommand, RelationName, Result};
use atoll_ports::cluster::{Attaching, Release};
use atoll_ports::session::Notice;

/// Binds a statement and locks its footprint. Binds it again if other DDL has committed in the meantime.
pub(super) async fn bind_with(
    cx: &StatementContext,
    text: &str,
    bind: &(dyn Fn(&Binder<'_>) -> Result<BoundDdl> + Sync),
) -> Result<BoundDdl> {
    loop {
        // Binding cannot wait. If a constant asks for the transaction's ID, wait for it here and bind again.
        let had_id = cx.txn.has_public_id();
        if had_id {
            cx.txn.public_id().await?;
        }
        let mut bound = match bind_once(cx, text, bind) {
            _ if !had_id && cx.txn.has_public_id() => continue,
            result => result?,
        };
        if Box::pin(data_steps::attaches_empty_shards(cx, &bound.steps)).await? {
            bound = with_exact_binder(cx, text, |binder| bind(&Binder { attaches_empty_table: true, ..*binder }))?;
        }
        if bound.steps.is_empty() && (bound.tag.starts_with("DROP") || bound.tag.starts_with("ALTER")) {
            // The majority may have created the object that IF EXISTS skips.
            cx.shared.cluster.maintenance().check_majority()?;
        }
        if bound.steps.is_empty() || cx.txn.options().read_only {
            return Ok(bound);
        }
        let catalog = cx.catalog();
        privileges::check_steps(&bound.steps, &catalog, cx.identity())?;
        recheck_privileges(cx, &bound.steps, &catalog)?;
        if !Box::pin(locks::lock_steps(cx, &bound.steps)).await? {
            return Ok(bound);
        }
    }
}

/// Binds a statement against the transaction's current catalog.
pub(super) fn bind_once(
    cx: &StatementContext,
    text: &str,
    bind: &dyn Fn(&Binder<'_>) -> Result<BoundDdl>,
) -> Result<BoundDdl> {
    with_exact_binder(cx, text, bind)
}

/// Calls `bind` with the binder of DDL statements.
pub(super) fn with_exact_binder<T>(cx: &StatementContext, text: &str, bind: impl FnOnce(&Binder<'_>) -> T) -> T {
    let definitions = cx.definitions();
    bind(&Binder {
        session: Some(&*cx.view),
        script_of: cx.view.session.extension_script.get(),
        exact_types: true,
        is_upgraded: cx.shared.cluster.maintenance().all_nodes_run(Release::V0_6),
        ..Binder::new(&definitions, cx.identity(), text, &cx.view.session.interrupt)
    })
}

/// Authorizes and executes the steps of a statement. Each step sees the catalog that the previous ones produced.
pub(super) async fn execute(cx: &StatementContext, bound: BoundDdl) -> Result<()> {
    let BoundDdl { steps, notices, tag } = bound;
    let initial_catalog = cx.catalog();
    privileges::check_steps(&steps, &initial_catalog, cx.identity())?;
    recheck_privileges(cx, &steps, &initial_catalog)?;
    notices.into_iter().for_each(|notice| cx.notice(notice));
    Box::pin(event_triggers::before_rewrites(cx, &steps)).await?;
    let enforced = data_steps::enforced_checks(&initial_catalog, &cx.shared.cluster.catalog(), &steps);
    let on_empty_table = steps.iter().position(DdlStep::ends_rekey).unwrap_or(0);
    let blocking_steps =
        steps.iter().enumerate().skip(on_empty_table).filter(|(position, _)| !enforced.contains(position));
    let blocking_steps: Vec<&DdlStep> = blocking_steps.map(|(_, step)| step).collect();
    let staged = Box::pin(staging::choose_partitions(cx, &initial_catalog, &steps)).await;
    Box::pin(blocking::check_steps(cx, &initial_catalog, &blocking_steps, &staged)).await?;
    Box::pin(staging::stage_partitions(cx, &initial_catalog, &staged)).await?;
    for position in &enforced {
        Box::pin(data_steps::check_enforced(cx, &steps[*position])).await?;
    }
    // The steps before a transfer read or write rows, and must not block the partitioned table meanwhile.
    let transfer = steps.iter().position(|step| matches!(step.command(), Some(CatalogCommand::Transfer(_))));
    let locks_together = steps.len() > 1 && (tag == "ALTER TABLE" || tag.starts_with("DROP "));
    let attachment = Box::pin(Attachment::declare(cx, &initial_catalog, &steps)).await;
    let mut versioned: Vec<atoll_model::RelationId> = vec![];
    for (position, step) in steps.iter().enumerate() {
        if locks_together && position == transfer.unwrap_or(0) {
            let commands = steps[position..].iter().filter_map(DdlStep::command).cloned().collect();
            cx.txn.lock_changed_tables(commands).await?;
        }
        match step {
            DdlStep::Check { .. } if enforced.contains(&position) => {}
            DdlStep::Apply(command) | DdlStep::Cascade(command) | DdlStep::Replace(command) => {
                let truncation = (tag == "TRUNCATE TABLE").then_some(command);
                super::triggers::fire_for_truncate(cx, truncation, atoll_model::TriggerTiming::Before).await?;
                let before = cx.catalog();
                let progress = index_progress::start_step(cx, command);
                let owner = (!matches!(step, DdlStep::Replace(_))).then_some(&*cx.identity().current_user);
                if !Box::pin(progress.scope(derived_index::try_step(cx, &steps, position))).await? {
                    Box::pin(progress.scope(ownership::apply_as_owner(&cx.txn, command.clone(), owner))).await?;
                }
                if let Some(renewal) = ddl::renewed_guards(&before, &cx.catalog(), command)? {
                    Box::pin(ownership::apply_as_owner(&cx.txn, renewal, None)).await?;
                }
                ddl::check_part_names(&initial_catalog, &before, &cx.catalog())?;
                if let Some(running) = cx.view.session.running_ddl.lock().last_mut() {
                    running.record(&before, &cx.catalog(), step.keeps_objects());
                }
                Box::pin(large_objects::follow_role(cx, command)).await?;
                cx.shared.external.prepare(&cx.catalog(), command).await?;
                Box::pin(check_new_repository(cx, command)).await?;
                cx.view.session.nesting.check_unused(&before, &cx.catalog(), tag)?;
                deferred::check_no_pending_events(cx, &before, command, tag)?;
                deferred::warn_of_immediate_keys(cx, &before, command);
                if !step.keeps_objects() {
                    warn_if_unpublished(cx, command);
                }
                data_steps::check_mergeable(cx, command)?;
                if let CatalogCommand::Transfer(transfer) = command {
                    let table = |name: &RelationName| before.relation(name).map(|(table, _)| table);
                    // An attached table may have been copied first.
                    let has_versions = table(&transfer.source).is_some_and(|own| own.row_version_position().is_some());
                    let is_versioned = has_versions || !versioned.is_empty();
                    versioned.extend(table(&transfer.target).filter(|_| is_versioned).map(|target| target.id));
                }
                if step.ends_rekey()
                    && let CatalogCommand::AlterTable { table, .. } = command
                {
                    let old = initial_catalog.table(table).filter(|own| own.row_version_position().is_some());
                    versioned.extend(old.map(|own| own.id));
                }
                Box::pin(computed::backfill(cx, &before, command, &progress)).await?;
                cx.view.session.commands.keep_until_commit(progress);
                super::triggers::fire_for_truncate(cx, truncation, atoll_model::TriggerTiming::After).await?;
                if tag == "CREATE TABLE" {
                    unreplicated::notify(cx, command);
                }
            }
            DdlStep::Check { locked_tables, query, owner, error, .. } => {
                data_steps::lock(cx, locked_tables).await?;
                if data_steps::finds_violation(cx, locked_tables, query, owner.as_deref()).await? {
                    return Err(error.clone());
                }
            }
            DdlStep::Run(statement) => data_steps::run(cx, statement).await?,
            DdlStep::CheckBounds { table, bounds, error } => {
                if Box::pin(data_steps::has_row_outside(cx, table, bounds)).await? {
                    return Err(error.clone());
                }
            }
            DdlStep::Copy { source, statement, staging, role } => {
                let used = data_steps::copy(cx, &initial_catalog, source, statement, staging.as_ref(), *role).await?;
                if row_versions::are_stored(&initial_catalog, &used) {
                    versioned.extend(used);
                }
            }
            DdlStep::Drawn { table, column, last } => data_steps::continue_sequence(cx, table, column, *last).await?,
            DdlStep::Restart { sequence, value } => {
                data_steps::restart_sequence(cx, &initial_catalog, sequence, *value).await?
            }
        }
    }
    drop(attachment);
    Box::pin(extension_members::record(cx, &initial_catalog, &steps, tag)).await?;
    if steps.iter().any(renews_oids) {
        Box::pin(object_ids::update_stored(cx, &initial_catalog)).await?;
    }
    Box::pin(reindex::order_new_indexes(cx, &initial_catalog, &rebuilt_tables(&steps))).await?;
    Box::pin(row_versions::add_to_copies(cx, &versioned)).await?;
    for message in cx.catalog().routes().newly_disabled(&initial_catalog) {
        cx.notice(Notice::new("WARNING", "01000", message));
    }
    Ok(())
}

/// Tells a transaction, until it is dropped, to which table the running statement attaches a partition.
struct Attachment<'a>(&'a StatementContext);

impl<'a> Attachment<'a> {
    async fn declare(cx: &'a StatementContext, catalog: &Catalog, steps: &[DdlStep]) -> Option<Self> {
        let commands = || steps.iter().filter_map(DdlStep::command);
        let transfer = commands().find_map(|command| match command {
            CatalogCommand::Transfer(transfer) => Some(transfer),
            _ => None,
        })?;
        let table = commands().find_map(|command| match command {
            CatalogCommand::CreateFragment { table, fragment } if table.sibling(&fragment.name) == transfer.target => {
                catalog.table(table)
            }
            _ => None,
        })?;
        let logged = catalog.table(&transfer.source).filter(|_| catalog.logging().has_changefeed(table.id));
        let logs_many_rows = match logged {
            Some(source) => blocking::is_large(cx, source, 0..source.fragments.len()).await,
            None => false,
        };
        cx.txn.set_attaching(Some(Attaching { table: table.id, logs_many_rows }));
        Some(Attachment(cx))
    }
}

impl Drop for Attachment<'_> {
    fn drop(&mut self) {
        self.0.txn.set_attaching(None);
    }
}

/// Returns true for a step of a statement that can give an existing relation a new OID.
fn renews_oids(step: &DdlStep) -> bool {
    matches!(step, DdlStep::Copy { .. } | DdlStep::Restart { .. } | DdlStep::Replace(CatalogCommand::DropIndex { .. }))
        || step.ends_rekey()
        || matches!(
            step.command(),
            Some(CatalogCommand::Truncate { restart_identity: true, .. } | CatalogCommand::Transfer(_))
        )
}

/// Warns if a command has created a table that the publication of its schema cannot include.
fn warn_if_unpublished(cx: &StatementContext, command: &CatalogCommand) {
    let catalog = cx.catalog();
    if let CatalogCommand::CreateTable(new) = command
        && let Some(table) = catalog.table(&new.name).filter(|table| catalog.publishing().covers_schema_of(table))
        && let Some(warning) = publication::left_out_warning(&catalog, table)
    {
        cx.notice(warning);
    }
}

fn rebuilt_tables(steps: &[DdlStep]) -> Vec<&RelationName> {
    let commands = steps.iter().filter_map(DdlStep::command);
    let tables = commands.filter_map(|command| match command {
        CatalogCommand::Object(ObjectCommand::FinishRebuild { table, .. }) => Some(table),
        _ => None,
    });
    tables.collect()
}

/// Rechecks privileges if the catalog has changed since `checked`.
fn recheck_privileges(cx: &StatementContext, steps: &[DdlStep], checked: &Catalog) -> Result<()> {
    cx.check_roles()?;
    let latest = cx.txn.latest_catalog();
    if latest.version() <= checked.version() { Ok(()) } else { privileges::check_steps(steps, &latest, cx.identity()) }
}

async fn check_new_repository(cx: &StatementContext, command: &CatalogCommand) -> Result<()> {
    if let CatalogCommand::Repository(atoll_model::RepositoryChange::Create { name, .. }) = command
        && let Ok(repository) = cx.catalog().repositories().require(name)
    {
        for notice in crate::backups::access::check_new(&cx.shared, repository).await? {
            cx.notice(notice);
        }
    }
    Ok(())
}
