//! Applies DDL commands to a catalog.
//!
//! Invariants:
//! - [`Catalog::apply`] is a pure function of the catalog and the command. Nodes that apply the same commands have
//!   identical catalogs, including IDs.
//! - A rejected command changes nothing.
//! - The checks after a command visit only the changed objects and those that refer to them.
//! - Every collection that can grow has a size limit (see `objects::limits`).
//! - DDL that PostgreSQL rejects fails with PostgreSQL's SQLSTATE and message. Restrictions that come from
//!   fragmentation, such as those on cross-fragment foreign keys and derived tables, are reported with a reason and an
//!   alternative.

mod auxiliaries;
mod change_log;
mod comments;
mod copy;
mod dependencies;
mod errors;
mod extensions;
mod follow;
mod large_objects;
mod namespaces;
mod objects;
mod placement;
mod privileges;
mod publications;
mod remove;
mod rename;
mod repositories;
mod restore;
mod roles;
mod routines;
mod rules;
mod sequences;
mod services;
mod site_mapping;
mod standby;
mod tables;
#[cfg(test)]
mod tests;
mod texts;
mod type_rules;
mod user_types;
mod views;

pub use copy::CopiedIds;
pub use follow::RemovedRows;
pub use large_objects::LargeObjectAccess;
pub use placement::{allocate_to_groups, missing_regional_groups};
pub use site_mapping::SiteMapping;
pub use tables::{check_bounds, check_can_rebuild, check_mergeable, partition_locality, referenced_parent_column};

use crate::{Auxiliary, Catalog, CatalogCommand, CatalogVersion, ClusterSettings, NodeId, Result};
use placement::{global_tables, groups, layout, losses, repartition, replica_moves, sites};
use services::{blobs, changefeeds, endpoints, topics};
use tables::{
    alter, create, fragments, global_indexes, indexes, key_comparison, leaderless, materialized, partition_oids,
};

impl Catalog {
    /// Applies `command` and returns the resulting catalog.
    ///
    /// # Errors
    /// Fails with the SQLSTATE that PostgreSQL reports for the same DDL. The catalog is unchanged.
    pub fn apply(&self, command: &CatalogCommand) -> Result<Catalog> {
        apply_and_check(self, command, self)
    }

    /// Returns this catalog with the settings of a new cluster and its founder's default group, so that even the first
    /// table is a default table.
    ///
    /// # Errors
    /// `ProgramLimit` if there are too many sites.
    pub fn replicated_by_default(mut self, founder: NodeId) -> Result<Catalog> {
        let ClusterSettings { snapshots, slot_disk_limit, split_threshold, copy_rate_limit, .. } =
            self.cluster_settings;
        self.cluster_settings = ClusterSettings {
            snapshots,
            slot_disk_limit,
            split_threshold,
            copy_rate_limit,
            row_id_offset: self.cluster_settings.row_id_offset,
            ..ClusterSettings::NEW_CLUSTER
        };
        self.format = self.written_format();
        let own_site = self.sites.values().find(|site| site.node() == Some(founder)).map(|site| site.id);
        match own_site {
            Some(site) => self.apply(&self.placement().create_default_group(founder, &[site])),
            None => Ok(self),
        }
    }
}

/// Applies a command. The checks skip the objects that the result shares with `checked`, which has passed them.
fn apply_and_check(catalog: &Catalog, command: &CatalogCommand, checked: &Catalog) -> Result<Catalog> {
    let mut next = catalog.clone();
    apply_in_place(&mut next, command)?;
    // The primary has already completed and checked these definitions.
    if matches!(command, CatalogCommand::Follow(_)) {
        return finish(next, catalog);
    }
    indexes::make_needed_keys_immediate(&mut next, checked)?;
    key_comparison::link(&mut next, checked)?;
    global_indexes::reconcile(&mut next, catalog, command);
    if !matches!(command, CatalogCommand::Repartition { .. }) {
        repartition::abort_invalidated_repartitions(&mut next, catalog);
    }
    layout::reconcile(&mut next, catalog, command)?;
    global_tables::reconcile(&mut next, catalog, command)?;
    partition_oids::preserve(&mut next, catalog);
    partition_oids::check(&next, catalog)?;
    losses::check_lost_unchanged(&next, catalog, command)?;
    replica_moves::check_replicas_up_to_date(&next.tables, catalog)?;
    topics::check_broker_topics(&next, catalog)?;
    groups::check_groups(&next, catalog, checked)?;
    tables::regions::check(&next, catalog)?;
    global_indexes::check_placement(&next, catalog)?;
    changefeeds::check(&next, catalog)?;
    leaderless::check_leaderless(&next, catalog)?;
    tables::expiry::check(&next, catalog)?;
    extensions::check_collations(&next, checked)?;
    indexes::check_computed_columns(&next, checked)?;
    indexes::check_unfinished_unique_indexes(&next, catalog)?;
    type_rules::check(&next, catalog, checked)?;
    publications::normalize(&mut next, catalog)?;
    auxiliaries::normalize(&mut next)?;
    comments::remove_orphaned_comments(&mut next, checked);
    extensions::remove_orphaned_members(&mut next, checked);
    extensions::remove_orphaned_dependencies(&mut next);
    namespaces::check_namespaces(&next, checked)?;
    rules::normalize(&mut next, checked)?;
    privileges::remove_orphaned_access(&mut next, checked);
    next.unlogged.retain(|id| next.tables.contains_key(id) || next.sequences.contains_key(id));
    finish(next, catalog)
}

/// Makes `next` the successor of `catalog`.
fn finish(mut next: Catalog, catalog: &Catalog) -> Result<Catalog> {
    change_log::update(&mut next)?;
    next.format = next.written_format();
    next.version = CatalogVersion(catalog.version.0 + 1);
    Ok(next)
}

fn apply_in_place(catalog: &mut Catalog, command: &CatalogCommand) -> Result<()> {
    match command {
        CatalogCommand::SetClusterSettings(settings) => {
            catalog.cluster_settings = settings.clone();
            Ok(())
        }
        CatalogCommand::SetHostRules(texts) => {
            catalog.host_rules = (texts.rules.is_some() || texts.maps.is_some()).then(|| texts.clone().into());
            Ok(())
        }
        CatalogCommand::CreateSite { name, engine, options } => sites::create_site(catalog, name, *engine, options),
        CatalogCommand::AlterSite { name, changes } => sites::alter_site(catalog, name, changes),
        CatalogCommand::DropSite { name } => sites::drop_site(catalog, name),
        CatalogCommand::Repository(change) => repositories::apply(catalog, change),
        CatalogCommand::Follow(plan) => follow::apply(catalog, plan, command),
        CatalogCommand::Standby(change) => standby::apply(catalog, change),
        CatalogCommand::CreateTable(new) => create::create_table(catalog, new),
        CatalogCommand::CreateFragment { table, fragment } => fragments::create_fragment(catalog, table, fragment),
        CatalogCommand::DropFragment { name } => remove::drop_fragment(catalog, name),
        CatalogCommand::Transfer(transfer) => tables::transfer::transfer(catalog, transfer),
        CatalogCommand::DropTable { name, cascade } => remove::drop_table(catalog, name, *cascade),
        CatalogCommand::Truncate { tables, restart_identity, .. } => {
            remove::truncate(catalog, tables, *restart_identity)
        }
        CatalogCommand::AlterTable { table, change } => alter::alter_table(catalog, table, change),
        CatalogCommand::CreateIndex { table, index } => indexes::create_index(catalog, table, index),
        CatalogCommand::BeginMove { table, fragment, from, to } => {
            replica_moves::begin_move(catalog, table, fragment, from.as_deref(), to)
        }
        CatalogCommand::CancelMove { table, fragment } => replica_moves::cancel_move(catalog, table, fragment),
        CatalogCommand::PromoteReplica { table, fragment, site } => {
            replica_moves::promote_replica(catalog, table, fragment, site)
        }
        CatalogCommand::MarkSiteStale { site, lost } => replica_moves::mark_site_stale(catalog, site, *lost),
        CatalogCommand::Rejoin { site } => replica_moves::rejoin(catalog, site),
        CatalogCommand::MarkSiteDataLost { site } => losses::mark_site_data_lost(catalog, site),
        CatalogCommand::RebuildReplica { table, fragment, site } => {
            losses::rebuild_replica(catalog, table, fragment, site)
        }
        CatalogCommand::AcceptLoss { table, fragment, site } => losses::accept_loss(catalog, table, fragment, site),
        CatalogCommand::Repartition { table, step } => repartition::apply_repartition_step(catalog, table, step),
        CatalogCommand::Layout { table, step } => layout::apply(catalog, table, step),
        CatalogCommand::DropIndex { name } => remove::drop_index(catalog, name),
        CatalogCommand::ReplaceTexts(replacements) => texts::replace_texts(catalog, replacements),
        CatalogCommand::CreateView { name, columns, query, depends_on, replace } => {
            views::create_view(catalog, name, columns, query, depends_on, *replace)
        }
        CatalogCommand::DropView { name, cascade } => views::drop_view(catalog, name, *cascade),
        CatalogCommand::CreateSequence(new) => {
            sequences::create_sequence(catalog, new, None)?;
            Ok(())
        }
        CatalogCommand::DropSequence { name } => remove::drop_sequence(catalog, name),
        CatalogCommand::RestartSequence { name } => sequences::restart_sequence(catalog, name),
        CatalogCommand::Object(command) => objects::apply_object_command(catalog, command),
        CatalogCommand::Type(command) => user_types::apply(catalog, command),
        CatalogCommand::CreateExtension(name) => extensions::create_extension(catalog, name),
        CatalogCommand::CreateCollation(collation) => extensions::create_collation(catalog, collation),
        CatalogCommand::Restore(plan, step) => restore::apply(catalog, plan, *step),
        CatalogCommand::CreateBlobs => blobs::create_blobs(catalog),
        CatalogCommand::CreateResponseTable => endpoints::create_response_table(catalog),
        CatalogCommand::SetStreamScope(scope) => change_log::set_stream_scope(catalog, scope),
        CatalogCommand::CreateEndpoint { definition, depends_on, replace } => {
            endpoints::create_endpoint(catalog, definition, depends_on, *replace)
        }
        CatalogCommand::DropEndpoint { name } => endpoints::drop_endpoint(catalog, name),
        CatalogCommand::DefineRoutine { routine, replace } => routines::define_routine(catalog, routine, *replace),
        CatalogCommand::CreateTopic { table, retention, broker } => {
            topics::create_topic(catalog, table, *retention, broker.as_deref())
        }
        CatalogCommand::CreateMaterialized { table, query, depends_on, refresh, as_of, settings } => {
            materialized::create_materialized(catalog, table, query, depends_on, *refresh, *as_of, settings.clone())
        }
        CatalogCommand::Refresh { name, as_of } => materialized::refresh(catalog, name, *as_of),
        CatalogCommand::SetRefresh { name, refresh } => materialized::set_refresh(catalog, name, *refresh),
        CatalogCommand::SetUnknownFields { topic, ignored } => topics::set_unknown_fields(catalog, topic, *ignored),
        CatalogCommand::SetRetention { topic, retention } => topics::set_retention(catalog, topic, *retention),
        CatalogCommand::CreateConsumer { definition, depends_on, replace } => {
            topics::create_consumer(catalog, definition, depends_on, *replace)
        }
        CatalogCommand::Changefeed(name, change) => changefeeds::apply(catalog, name, change),
        CatalogCommand::DropConsumer { name } => topics::drop_consumer(catalog, name),

        CatalogCommand::CreateRole { name, attributes } => catalog.roles.create(name, attributes),
        CatalogCommand::AlterRole { name, attributes } => catalog.roles.alter(name, attributes),
        CatalogCommand::RenameRole { name, to } => roles::rename_role(catalog, name, to),
        CatalogCommand::DropRole { name } => roles::drop_role(catalog, name),
        CatalogCommand::GrantRole { role, member, admin, options, grantor } => {
            roles::grant_role(catalog, role, member, *admin, *options, grantor)
        }
        CatalogCommand::RevokeRole { role, member, admin_only, options } => {
            roles::revoke_role(catalog, role, member, *admin_only, *options)
        }
        CatalogCommand::Grant(grant) => privileges::grant(catalog, grant),
        CatalogCommand::Revoke { from, cascade } => privileges::revoke(catalog, from, *cascade),
        CatalogCommand::SetOwner { relation, owner } => roles::set_owner(catalog, relation, owner),

        CatalogCommand::ReassignOwned { database, from, to } => roles::reassign_owned(catalog, *database, from, to),
        CatalogCommand::RevokeAll { database, role } => {
            rules::remove_role(catalog, *database, role);
            roles::revoke_all(catalog, *database, role)
        }
        CatalogCommand::Rule(relation, change) => rules::change(catalog, relation, change),
        CatalogCommand::DefineAuxiliary(object) => auxiliaries::define(catalog, Auxiliary::clone(object)),
        CatalogCommand::Publication(command) => publications::apply(catalog, command),
        CatalogCommand::Namespace(command) => namespaces::change_namespace(catalog, command),
        CatalogCommand::CopyDatabase { template, copy } => copy::copy_database(catalog, *template, *copy),
        CatalogCommand::ChangeOwner { object, owner } => roles::change_owner(catalog, *object, owner),
        CatalogCommand::InitializeAccess { first_id, owner } => {
            roles::initialize_new_objects(catalog, *first_id, owner)
        }
    }
}
