//! Installs all objects of a backup in an empty catalog.
//!
//! Invariant: the objects keep their IDs, so stored OIDs stay valid. The target keeps its sites, repositories and
//! cluster settings. It also keeps its roles and host rules, so a restore locks no operator out.

use super::sites;
use crate::catalog::apply::services::changefeeds;
use crate::{
    Catalog, DEFAULT_REGION_SETTING, DatabaseId, Error, ErrorKind, PersistentMap, Result, SchemaId, Securable,
    SessionDefault, SiteEngine, SiteMapping, Table, new_role_key,
};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Adapts the objects of `source` other than tables to the target.
pub(super) fn prepare(
    source: &mut Catalog,
    target: &Catalog,
    mapping: &SiteMapping,
    warnings: &mut BTreeSet<String>,
) -> Result<()> {
    check_empty(target, None)?;
    if !source.changefeeds.is_empty() {
        warnings.insert("changefeeds are not restored".to_owned());
        changefeeds::remove_changefeeds(source);
    }
    let lacks_region = |own: &SessionDefault| {
        own.name == DEFAULT_REGION_SETTING
            && !own.value.is_empty()
            && !target.sites.regions().contains(own.value.as_str())
    };
    if source.session_defaults.iter().any(lacks_region) {
        warnings.insert(format!("{DEFAULT_REGION_SETTING} is not restored where it names a missing region"));
        source.session_defaults.retain(|own| !lacks_region(own));
    }
    for topic in source.topics.values_mut().filter_map(|topic| topic.broker.as_mut()) {
        let name = mapping.target_of(&topic.site).unwrap_or(&topic.site);
        let site = target.services.named(name).filter(|site| site.engine == SiteEngine::Kafka);
        topic.site = site.ok_or_else(|| sites::missing_site(&topic.site, SiteEngine::Kafka))?.name.clone();
    }
    for (name, role) in source.roles.iter_mut() {
        let role = Arc::make_mut(role);
        if let Some(existing) = target.roles.get(name) {
            role.key.clone_from(&existing.key);
        } else if target.roles.with_key(role.key()).is_some() {
            // The target has renamed the role since the backup, so both names will exist.
            role.key = Some(new_role_key(role.key(), target.version.0));
        }
        if target.roles.get(name).is_some_and(|existing| **existing != *role) {
            warnings.insert(format!("role \"{name}\" already exists, and keeps its attributes and password"));
        }
    }
    Ok(())
}

/// Checks that a catalog has no database objects, apart from the schema `staging`.
pub(in crate::catalog::apply) fn check_empty(catalog: &Catalog, staging: Option<SchemaId>) -> Result<()> {
    let databases = catalog.databases.keys().copied().filter(|id| *id != DatabaseId::DEFAULT);
    let schemas = catalog.schemas.keys().copied().filter(|id| *id != SchemaId::PUBLIC && Some(*id) != staging);
    let members = (catalog.tables.keys().chain(catalog.views.keys()).chain(catalog.sequences.keys()))
        .chain(catalog.types.keys().chain(catalog.routines.keys()).chain(catalog.endpoints.keys()))
        .chain(catalog.extensions.keys().chain(catalog.collations.keys()).chain(catalog.publications.keys()))
        .chain(catalog.auxiliaries.keys());
    let mut objects = (databases.map(Securable::Database))
        .chain(schemas.map(Securable::Schema))
        .chain(members.copied().map(Securable::Relation));
    let Some(object) = objects.next() else { return Ok(()) };
    let (kind, name) = catalog.objects().kind_and_name(object);
    let hint = match object {
        Securable::Schema(id) if catalog.schemas.is_temporary(id) => {
            "The schema belongs to a session or to another restore. Retry when that has ended."
        }
        _ => "Restore into a new cluster, or use RESTORE TABLE … AS … to restore one table under a new name.",
    };
    Err(Error::new(ErrorKind::NotInPrerequisiteState, "cannot restore because the target is not empty")
        .detail(format!("It contains {kind} \"{name}\"."))
        .hint(hint))
}

pub(super) fn install(catalog: &mut Catalog, source: &Catalog, tables: Vec<Table>) -> Result<()> {
    check_empty(catalog, None)?;
    let Catalog {
        version, next_id, sites, services, repositories, change_log, roles, access, session_defaults, ..
    } = catalog.clone();
    let cluster_settings = catalog.cluster_settings.clone();
    let host_rules = catalog.host_rules.clone();
    let standby = catalog.standby.clone();
    let tables = tables.into_iter().map(|table| (table.id, Arc::new(table))).collect::<PersistentMap<_, _>>().into();
    *catalog = Catalog { version, next_id, sites, services, repositories, change_log, tables, ..source.clone() };
    catalog.cluster_settings = cluster_settings;
    catalog.host_rules = host_rules;
    catalog.standby = standby;
    catalog.roles.extend(roles.iter().map(|(name, role)| (name.clone(), role.clone())));
    for (role, members) in access.members {
        for (member, membership) in members {
            // The backup has no membership in a role that it does not know, so these cannot form a cycle.
            if source.roles.named(&member).is_none() {
                catalog.access.members.entry(role.clone()).or_default().insert(member, membership);
            }
        }
    }
    let is_restored = |own: &SessionDefault| {
        let mut restored = source.session_defaults.iter();
        restored.any(|other| (other.database, &other.role, &other.name) == (own.database, &own.role, &own.name))
    };
    catalog.session_defaults.extend(session_defaults.into_iter().filter(|own| !is_restored(own)));
    Ok(())
}
