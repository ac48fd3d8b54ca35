//! Applies DDL commands to a catalog.
//!
//! Invariants:
//! - [`Catalog::apply`] is a pure function of the catalog and the command. Nodes that apply the same commands have
//!   identical catalogs, including IDs.
//! - A rejected command changes nothing.
//! - The checks after a command visit only the changed objects and those that refer to them.
//! - Every collection that can grow has a size limit (see [`limits`]).
//! - DDL that PostgreSQL rejects fails with PostgreSQL's SQLSTATE and message. Restrictions that come from
//!   fragmentation, such as those on cross-fragment foreign keys and derived tables, are reported with a reason and an
//!   alternative.

mod adopt;
mod alter;
mod blobs;
mod change_log;
mod changefeeds;
mod create;
mod default_sites;
mod dependencies;
mod endpoints;
mod extensions;
mod foreign_keys;
mod fragments;
mod groups;
mod indexes;
mod key_comparison;
pub(super) mod large_objects;
mod layout;
mod leaderless;
mod limits;
mod losses;
mod materialized;
mod names;
mod namespaces;
mod objects;
mod partition_oids;
mod privileges;
mod rebuild;
mod remove;
mod rename;
mod repartition;
mod repartition_plan;
mod replica_moves;
mod repositories;
mod restart;
mod restore;
mod roles;
mod routines;
mod rules;
#[cfg(test)]
mod tests;
mod topics;
mod type_rules;
mod user_types;

pub use names::choose as choose_name;
pub use restore::{RestorePlan, RestoreScope, RestoreStep, SiteMapping};

use super::{Catalog, CatalogCommand, NamedObject, NewSequence, OptionChange, Sequence, Site, SiteEngine, View};
use crate::{CatalogVersion, ColumnId, Error, ErrorKind, RelationId, RelationName, Result, SiteId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Catalog {
    /// Applies `command` and returns the resulting catalog.
    ///
    /// # Errors
    /// Fails with the SQLSTATE that PostgreSQL reports for the same DDL. The catalog is unchanged.
    pub fn apply(&self, command: &CatalogCommand) -> Result<Catalog> {
        self.apply_and_check(command, self)
    }

    /// Applies a command. The checks skip the objects that the result shares with `checked`, which has passed them.
    fn apply_and_check(&self, command: &CatalogCommand, checked: &Catalog) -> Result<Catalog> {
        let mut next = self.clone();
        next.apply_in_place(command)?;
        next.make_needed_keys_immediate(checked)?;
        key_comparison::link(&mut next, checked)?;
        if !matches!(command, CatalogCommand::Repartition { .. }) {
            next.abort_invalidated_repartitions(self);
        }
        layout::reconcile(&mut next, self, command)?;
        partition_oids::preserve(&mut next, self);
        partition_oids::check(&next, self)?;
        next.check_lost_unchanged(self, command)?;
        next.check_replicas_up_to_date(self)?;
        next.check_broker_topics(self)?;
        next.check_groups(self, checked)?;
        changefeeds::check(&next, self)?;
        next.check_leaderless(self)?;
        extensions::check_collations(&next, checked)?;
        next.check_computed_columns(checked)?;
        type_rules::check(&next, self, checked)?;
        next.remove_orphaned_comments(checked);
        next.check_namespaces(checked)?;
        rules::normalize(&mut next, checked)?;
        next.remove_orphaned_access(checked);
        next.unlogged.retain(|id| next.tables.contains_key(id) || next.sequences.contains_key(id));
        change_log::update(&mut next)?;
        next.format = next.written_format();
        next.version = CatalogVersion(self.version.0 + 1);
        Ok(next)
    }

    fn apply_in_place(&mut self, command: &CatalogCommand) -> Result<()> {
        match command {
            CatalogCommand::SetClusterSettings(settings) => {
                self.cluster_settings = settings.clone();
                Ok(())
            }
            CatalogCommand::CreateSite { name, engine, options } => self.create_site(name, *engine, options),
            CatalogCommand::AlterSite { name, changes } => self.alter_site(name, changes),
            CatalogCommand::DropSite { name } => self.drop_site(name),
            CatalogCommand::Repository(change) => repositories::apply(self, change),
            CatalogCommand::CreateTable(new) => self.create_table(new),
            CatalogCommand::CreateFragment { table, fragment } => self.create_fragment(table, fragment),
            CatalogCommand::DropFragment { name } => self.drop_fragment(name),
            CatalogCommand::DropTable { name, cascade } => self.drop_table(name, *cascade),
            CatalogCommand::Truncate { tables, restart_identity } => self.truncate(tables, *restart_identity),
            CatalogCommand::AlterTable { table, change } => self.alter_table(table, change),
            CatalogCommand::CreateIndex { table, index } => self.create_index(table, index),
            CatalogCommand::BeginMove { table, fragment, from, to } => {
                self.begin_move(table, fragment, from.as_deref(), to)
            }
            CatalogCommand::CancelMove { table, fragment } => self.cancel_move(table, fragment),
            CatalogCommand::PromoteReplica { table, fragment, site } => self.promote_replica(table, fragment, site),
            CatalogCommand::MarkSiteStale { site, lost } => self.mark_site_stale(site, *lost),
            CatalogCommand::Rejoin { site } => self.rejoin(site),
            CatalogCommand::MarkSiteDataLost { site } => self.mark_site_data_lost(site),
            CatalogCommand::RebuildReplica { table, fragment, site } => self.rebuild_replica(table, fragment, site),
            CatalogCommand::AcceptLoss { table, fragment, site } => self.accept_loss(table, fragment, site),
            CatalogCommand::Repartition { table, step } => self.apply_repartition_step(table, step),
            CatalogCommand::Layout { table, step } => layout::apply(self, table, step),
            CatalogCommand::DropIndex { name } => self.drop_index(name),
            CatalogCommand::ReplaceTexts(replacements) => self.replace_texts(replacements),
            CatalogCommand::CreateView { name, columns, query, depends_on, replace } => {
                self.create_view(name, columns, query, depends_on, *replace)
            }
            CatalogCommand::DropView { name, cascade } => self.drop_view(name, *cascade),
            CatalogCommand::CreateSequence(new) => {
                self.create_sequence(new, None)?;
                Ok(())
            }
            CatalogCommand::DropSequence { name } => self.drop_sequence(name),
            CatalogCommand::RestartSequence { name } => self.restart_sequence(name),
            CatalogCommand::Object(command) => self.apply_object_command(command),
            CatalogCommand::Type(command) => user_types::apply(self, command),
            CatalogCommand::CreateExtension(name) => extensions::create_extension(self, name),
            CatalogCommand::CreateCollation(collation) => extensions::create_collation(self, collation),
            CatalogCommand::Restore(plan, step) => restore::apply(self, plan, *step),
            CatalogCommand::CreateBlobs => self.create_blobs(),
            CatalogCommand::CreateResponseTable => self.create_response_table(),
            CatalogCommand::CreateEndpoint { definition, depends_on, replace } => {
                self.create_endpoint(definition, depends_on, *replace)
            }
            CatalogCommand::DropEndpoint { name } => self.drop_endpoint(name),
            CatalogCommand::DefineRoutine { routine, replace } => self.define_routine(routine, *replace),
            CatalogCommand::CreateTopic { table, retention, broker } => {
                self.create_topic(table, *retention, broker.as_deref())
            }
            CatalogCommand::CreateMaterialized { table, query, depends_on, refresh, as_of, settings } => {
                self.create_materialized(table, query, depends_on, *refresh, *as_of, settings.clone())
            }
            CatalogCommand::Refresh { name, as_of } => self.refresh(name, *as_of),
            CatalogCommand::SetRefresh { name, refresh } => self.set_refresh(name, *refresh),
            CatalogCommand::SetUnknownFields { topic, ignored } => self.set_unknown_fields(topic, *ignored),
            CatalogCommand::SetRetention { topic, retention } => self.set_retention(topic, *retention),
            CatalogCommand::CreateConsumer { definition, depends_on, replace } => {
                self.create_consumer(definition, depends_on, *replace)
            }
            CatalogCommand::Changefeed(name, change) => changefeeds::apply(self, name, change),
            CatalogCommand::DropConsumer { name } => self.drop_consumer(name),

            CatalogCommand::CreateRole { name, attributes } => self.create_role(name, attributes),
            CatalogCommand::AlterRole { name, attributes } => self.alter_role(name, attributes),
            CatalogCommand::RenameRole { name, to } => self.rename_role(name, to),
            CatalogCommand::DropRole { name } => self.drop_role(name),
            CatalogCommand::GrantRole { role, member, admin, options, grantor } => {
                self.grant_role(role, member, *admin, *options, grantor)
            }
            CatalogCommand::RevokeRole { role, member, admin_only, options } => {
                self.revoke_role(role, member, *admin_only, *options)
            }
            CatalogCommand::Grant(grant) => self.grant(grant),
            CatalogCommand::Revoke { from, cascade } => self.revoke(from, *cascade),
            CatalogCommand::SetOwner { relation, owner } => self.set_owner(relation, owner),

            CatalogCommand::ReassignOwned { database, from, to } => self.reassign_owned(*database, from, to),
            CatalogCommand::RevokeAll { database, role } => {
                rules::remove_role(self, *database, role);
                self.revoke_all(*database, role)
            }
            CatalogCommand::Rule(relation, change) => rules::change(self, relation, change),
            CatalogCommand::Namespace(command) => self.change_namespace(command),
            CatalogCommand::ChangeOwner { object, owner } => self.change_owner(*object, owner),
            CatalogCommand::InitializeAccess { first_id, owner } => self.initialize_new_objects(*first_id, owner),
        }
    }

    fn create_site(&mut self, name: &str, engine: SiteEngine, options: &BTreeMap<String, String>) -> Result<()> {
        names::check(name)?;
        if self.site(name).is_some() || self.services.contains_key(name) {
            return Err(Error::new(ErrorKind::DuplicateObject, format!("site \"{name}\" already exists")));
        }
        limits::check("sites", self.sites.len() + self.services.len(), limits::MAX_SITES)?;
        check_options(engine, options)?;
        let site = Arc::new(Site { id: SiteId(self.fresh_id()?), name: name.into(), engine, options: options.clone() });
        let Some(content) = engine.service_content() else {
            self.sites.insert(site.id, site);
            return Ok(());
        };
        if let Some(other) = self.service_of(engine).filter(|_| engine != SiteEngine::Kafka) {
            return Err(Error::unsupported(format!("a second site for {content} is not supported"))
                .detail(format!("Site \"{}\" already uses this engine.", other.name)));
        }
        self.services.insert(name.into(), site);
        Ok(())
    }

    fn alter_site(&mut self, name: &str, changes: &[OptionChange]) -> Result<()> {
        let site = match self.services.get_mut(name) {
            Some(site) => site,
            None => {
                let id = self.site_named(name)?;
                self.sites.get_mut(&id).ok_or_else(|| Error::internal(format!("site {id} does not exist")))?
            }
        };
        if site.engine == SiteEngine::Embedded {
            return Err(Error::new(ErrorKind::InvalidParameterValue, "cannot change the options of an embedded site")
                .hint("Use MOVE FRAGMENT … TO … to move its rows to another site."));
        }
        let site = Arc::make_mut(site);
        for change in changes {
            let (option, value) = match change {
                OptionChange::Add(option, value) | OptionChange::Set(option, value) => (option, Some(value)),
                OptionChange::Drop(option) => (option, None),
            };
            if site.engine == SiteEngine::S3 && option == "prefix" {
                return Err(Error::new(
                    ErrorKind::InvalidParameterValue,
                    "cannot change option \"prefix\" because it determines the location of stored objects",
                ));
            }
            match (change, site.options.contains_key(option)) {
                (OptionChange::Add(..), true) => {
                    return Err(Error::new(
                        ErrorKind::DuplicateObject,
                        format!("option \"{option}\" provided more than once"),
                    )
                    .hint(format!("Use OPTIONS (SET {option} '…') to change it.")));
                }
                (OptionChange::Set(..) | OptionChange::Drop(_), false) => {
                    return Err(Error::new(ErrorKind::UndefinedObject, format!("option \"{option}\" not found")));
                }
                _ => {}
            }
            match value {
                Some(value) => site.options.insert(option.clone(), value.clone()),
                None => site.options.remove(option),
            };
        }
        check_options(site.engine, &site.options)
    }

    fn drop_site(&mut self, name: &str) -> Result<()> {
        if self.services.remove(name).is_some() {
            return self.check_no_topics_on(name);
        }
        let id = self.site_named(name)?;
        self.check_not_group_member(name)?;
        let stored_fragments: Vec<String> = self
            .tables
            .values()
            .flat_map(|t| {
                t.fragments
                    .iter()
                    .filter(|f| f.all_replicas().any(|replica_site| replica_site == id))
                    .map(|f| format!("fragment {}", f.name))
            })
            .collect();
        if !stored_fragments.is_empty() {
            return Err(Error::new(
                ErrorKind::DependentObjects,
                format!("cannot drop site \"{name}\" because it stores fragments"),
            )
            .detail(dependencies::format_dependents(&stored_fragments))
            .hint("Drop these tables or fragments first."));
        }
        if self.sites.len() == 1 {
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, "cannot drop the last site"));
        }
        for allocation in self.allocations.values_mut() {
            allocation.sites.retain(|s| *s != id);
        }
        self.sites.remove(&id);
        Ok(())
    }

    fn create_view(
        &mut self,
        name: &RelationName,
        columns: &[String],
        query: &str,
        depends_on: &[RelationName],
        replace: bool,
    ) -> Result<()> {
        names::check(name)?;
        let reads = depends_on.iter().map(|name| self.resolve_dependency(name)).collect::<Result<BTreeSet<_>>>()?;
        let id = match self.names.get(name) {
            Some(NamedObject::View(id)) if replace => *id,
            Some(NamedObject::View(_)) | None => {
                self.check_name_unused(name)?;
                limits::check("views", self.views.len(), limits::MAX_RELATIONS)?;
                RelationId(self.fresh_id()?)
            }
            Some(_) if replace => {
                return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a view")));
            }
            Some(_) => return Err(names::duplicate_relation(name)),
        };
        if reads.iter().any(|read| *read == id || self.view_reads(*read, id)) {
            return Err(Error::new(
                ErrorKind::InvalidObjectDefinition,
                format!("infinite recursion detected in rules for relation \"{name}\""),
            ));
        }
        let view = View {
            id,
            name: name.into(),
            columns: columns.to_vec(),
            query: query.into(),
            depends_on: reads.into_iter().collect(),
        };
        self.names.insert(name.into(), NamedObject::View(id));
        self.views.insert(id, Arc::new(view));
        Ok(())
    }

    /// Resolves the name of a relation that a stored statement reads.
    fn resolve_dependency(&self, name: &RelationName) -> Result<RelationId> {
        match self.names.get(name) {
            Some(
                NamedObject::Table(id) | NamedObject::Fragment(id) | NamedObject::View(id) | NamedObject::Sequence(id),
            ) => Ok(*id),
            _ => Err(names::no_relation(name)),
        }
    }

    /// Returns true if the view `from` reads `target`, directly or through other views.
    fn view_reads(&self, from: RelationId, target: RelationId) -> bool {
        // The recursion terminates because `create_view` rejects cycles.
        self.views.get(&from).is_some_and(|v| v.depends_on.iter().any(|d| *d == target || self.view_reads(*d, target)))
    }

    fn create_sequence(&mut self, new: &NewSequence, owned_by: Option<(RelationId, ColumnId)>) -> Result<RelationId> {
        names::check(&new.name)?;
        self.check_name_unused(&new.name)?;
        limits::check("sequences", self.sequences.len(), limits::MAX_RELATIONS)?;
        let invalid = |message: String| Err(Error::new(ErrorKind::InvalidParameterValue, message));
        if new.increment == 0 {
            return invalid("INCREMENT must not be zero".into());
        }
        if new.min >= new.max {
            return invalid(format!("MINVALUE ({}) must be less than MAXVALUE ({})", new.min, new.max));
        }
        if new.start < new.min {
            return invalid(format!("START value ({}) cannot be less than MINVALUE ({})", new.start, new.min));
        }
        if new.start > new.max {
            return invalid(format!("START value ({}) cannot be greater than MAXVALUE ({})", new.start, new.max));
        }
        let id = RelationId(self.fresh_id()?);
        let sequence = Sequence {
            id,
            name: new.name.clone(),
            start: new.start,
            increment: new.increment,
            min: new.min,
            max: new.max,
            cycle: new.cycle,
            traits: new.traits.clone(),
            owned_by,
        };
        self.names.insert(new.name.clone(), NamedObject::Sequence(id));
        self.sequences.insert(id, Arc::new(sequence));
        Ok(id)
    }
}

/// Validates the options of a site as far as possible without connecting to it. The remaining checks run when the site
/// is opened.
fn check_options(engine: SiteEngine, options: &BTreeMap<String, String>) -> Result<()> {
    match engine {
        SiteEngine::Embedded => {
            for (option, value) in options {
                if option != Site::NODE {
                    return Err(Error::new(
                        ErrorKind::InvalidParameterValue,
                        format!("unrecognized site option \"{option}\""),
                    )
                    .detail(
                        "The only option of an embedded site is \"node\", which names the cluster node that hosts it.",
                    ));
                }
                if value.parse::<u16>().is_err() {
                    return Err(Error::new(ErrorKind::InvalidParameterValue, format!("invalid node ID \"{value}\""))
                        .hint("Use SELECT node FROM atoll.nodes to list the nodes."));
                }
            }
        }
        // The other options are validated when the site is opened.
        SiteEngine::Postgres | SiteEngine::Mysql => {
            if !options.contains_key("url") {
                return Err(Error::new(
                    ErrorKind::InvalidParameterValue,
                    format!("option \"url\" is required for engine {}", engine.name()),
                )
                .hint(format!("Specify OPTIONS (url '{}://user:password@host/database').", engine.name())));
            }
        }
        SiteEngine::Quorum => drop(super::GroupOptions::parse(options)?),
        SiteEngine::S3 => check_s3_options(options)?,
        SiteEngine::Kafka => check_option_names(engine, options, &["url"], &[], "url 'kafka://host:9092'")?,
        SiteEngine::Redis => check_option_names(engine, options, &["url", "prefix"], &[], "url 'redis://host:6379'")?,
    }
    Ok(())
}

/// Validates the options of an S3 site, which needs either access keys or the address of an instance metadata service.
fn check_s3_options(options: &BTreeMap<String, String>) -> Result<()> {
    let example = "url 'https://host/bucket', access_key '…', secret_key '…'";
    let optional = ["session_token", "metadata_endpoint", "region", "url_style", "timeout"];
    if !options.contains_key("metadata_endpoint") {
        return check_option_names(
            SiteEngine::S3,
            options,
            &["url", "access_key", "secret_key", "prefix"],
            &optional,
            example,
        );
    }
    if let Some(key) = ["access_key", "secret_key", "session_token"].iter().find(|key| options.contains_key(**key)) {
        let message = format!("options \"metadata_endpoint\" and \"{key}\" cannot be used together");
        return Err(Error::new(ErrorKind::InvalidParameterValue, message));
    }
    check_option_names(SiteEngine::S3, options, &["url", "prefix"], &optional, example)
}

fn check_option_names(
    engine: SiteEngine,
    options: &BTreeMap<String, String>,
    required: &[&str],
    optional: &[&str],
    example: &str,
) -> Result<()> {
    let invalid = |message| Error::new(ErrorKind::InvalidParameterValue, message);
    let (engine, valid_options) = (engine.name(), [required, optional].concat());
    if let Some(option) = options.keys().find(|option| !valid_options.contains(&option.as_str())) {
        return Err(invalid(format!("unrecognized site option \"{option}\""))
            .detail(format!("Valid options for engine {engine} are: {}.", valid_options.join(", "))));
    }
    match required.iter().find(|option| !options.contains_key(**option)) {
        Some(option) => Err(invalid(format!("option \"{option}\" is required for engine {engine}"))
            .hint(format!("Specify OPTIONS ({example})."))),
        None => Ok(()),
    }
}
