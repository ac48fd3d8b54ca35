//! Chooses the [format](CATALOG_FORMAT) in which a catalog is written.
//!
//! Invariant: it is the oldest format whose readers discard nothing that the catalog has.

use crate::catalog::objects::access::roles::is_predefined;
use crate::catalog::objects::namespace::{are_initial_databases, are_initial_schemas};
use crate::catalog::objects::stored_settings::setting_format;
use crate::catalog::queries::tags::newest;
use crate::{
    BLOBS_TABLE, CATALOG_FORMAT, CLUSTER_SETTINGS_FORMAT, Catalog, DatabaseId, PRELOADED_EXTENSIONS, Privileges,
    RelationName, SchemaId, Securable, Tag,
};

impl Catalog {
    /// Returns the oldest [format](CATALOG_FORMAT) that can represent this catalog. Older releases can therefore open a
    /// catalog that uses no newer features.
    pub fn written_format(&self) -> u32 {
        let mut defaults = self.session_defaults.iter().map(|default| default.name.as_str());
        let settings_format =
            self.session_defaults.iter().filter_map(|own| setting_format(&own.name, &own.value)).max();
        let minimum = newest(&[
            (13, settings_format == Some(13)),
            (13, self.cluster_settings.need_format_13()),
            (13, self.host_rules.is_some()),
            (13, self.sites.regional_groups().next().is_some()),
            (13, self.standby.is_some() || self.change_log.as_ref().is_some_and(|log| log.parent.is_some())),
            (13, self.repositories.values().any(|repository| repository.needs_format_13())),
            (13, self.extensions.values().any(|own| own.version.is_some() || own.name.as_str() == "cube")),
            (13, !self.extension_members.is_empty() || !self.annotations.extension_dependencies.is_empty()),
            (12, self.roles.values().any(|role| role.has_md5_password())),
            (12, self.cluster_settings.need_format_12()),
            (12, self.collations.values().any(|collation| collation.builtin)),
            (12, !self.auxiliaries.is_empty()),
            (12, self.databases.values().any(|database| database.is_template)),
            (12, !self.publications.is_empty() || !self.table_publishing.is_empty()),
            (12, settings_format == Some(12)),
            (11, self.cluster_settings.need_format_11()),
            (11, self.roles.values().any(|role| role.replication) || self.access.grants_maintain()),
            (11, self.roles.values().any(|role| role.connection_limit.is_some())),
            (11, self.databases.values().any(|database| database.connection_limit.is_some())),
            (11, self.databases.values().any(|database| database.locale.is_some())),
            (11, self.extensions.values().any(|extension| extension.name.as_str() == "vector")),
            (11, self.access.members.values().any(|members| members.values().any(|own| !own.options.are_unset()))),
            (11, uses_predefined_roles(self)),
            (11, !self.annotations.properties.is_empty()),
            (
                CLUSTER_SETTINGS_FORMAT,
                !self.cluster_settings.are_unset() || self.sites.default_groups().next().is_some(),
            ),
            (11, self.session_defaults.iter().any(|own| own.name == "transaction_timeout" && own.value != "0")),
            (11, self.session_defaults.iter().any(|own| own.name == "track_functions")),
            (11, self.repositories.values().any(|repository| repository.options.contains_key("encrypted"))),
            (12, self.change_log.as_ref().is_some_and(|log| log.needs_format_12())),
            (9, !self.repositories.is_empty()),
            (9, defaults.any(|name| matches!(name, "idle_session_timeout" | "log_min_duration_statement"))),
            (8, uses_namespaces(self) || uses_namespace_privileges(self) || !self.session_defaults.is_empty()),
            (8, uses_rules(self) || !self.routines.is_empty()),
            (8, uses_extensions_or_collations(self) || uses_declared_types(self)),
            (4, self.sites.groups().next().is_some()),
            (3, !self.endpoints.is_empty() || !self.topics.is_empty() || !self.materialized.is_empty()),
            (3, !self.cache_ttls.is_empty() || !self.services.is_empty() || self.table(BLOBS_TABLE).is_some()),
        ]);
        (minimum..=CATALOG_FORMAT).rfind(|format| self.tags().any(Tag::Format(*format))).unwrap_or(minimum)
    }
}

/// Returns true if the catalog has an extension or a collation that format 7 lacks.
fn uses_extensions_or_collations(catalog: &Catalog) -> bool {
    let is_preloaded =
        |name: &RelationName| name.schema() == SchemaId::PUBLIC && PRELOADED_EXTENSIONS.contains(&name.as_str());
    !catalog.collations.is_empty()
        || catalog.extensions.values().any(|extension| !is_preloaded(&extension.name))
        || catalog.tags().any(Tag::Collated)
}

pub(crate) fn uses_namespaces(catalog: &Catalog) -> bool {
    !are_initial_databases(&catalog.databases) || !are_initial_schemas(&catalog.schemas)
}

/// Returns true if a membership, a grant or a policy names a predefined role. Older releases do not know them.
fn uses_predefined_roles(catalog: &Catalog) -> bool {
    let access = &catalog.access;
    let lists = (access.lists.values().chain(&access.schema))
        .chain(access.columns.values().flat_map(|columns| columns.values()))
        .chain(access.defaults.iter().map(|default| &default.entries));
    let members = access.members.values().flatten().flat_map(|(member, own)| [member, &own.grantor]);
    let policies = catalog.row_security.values().flat_map(|security| &security.policies);
    (lists.flatten().flat_map(|entry| &entry.grantee))
        .chain(access.defaults.iter().map(|default| &default.role))
        .chain(access.members.keys().chain(members))
        .chain(policies.flat_map(|policy| &policy.roles))
        .any(|name| is_predefined(name))
}

/// Returns true if any relation has rules.
fn uses_rules(catalog: &Catalog) -> bool {
    !(catalog.triggers.is_empty()
        && catalog.row_security.is_empty()
        && catalog.view_options.is_empty()
        && catalog.unchecked_tables.is_empty())
}

/// Returns true if a reader of an earlier format would discard or fail to enforce some privileges.
fn uses_namespace_privileges(catalog: &Catalog) -> bool {
    let schema = Securable::Schema(SchemaId::PUBLIC);
    let database = Securable::Database(DatabaseId::DEFAULT);
    let mut on_database = catalog.access.stored_acl(database).into_iter().flatten();
    !catalog.access.columns.is_empty()
        || !catalog.access.defaults.is_empty()
        || catalog.roles.values().any(|role| role.bypass_rls)
        || [schema, database].iter().any(|object| catalog.access.owners.contains_key(&object.key()))
        || !catalog.security().privileges_of("public", schema).contains(Privileges::USAGE)
        || catalog.security().privileges_of("public", database) != Privileges::CONNECT.union(Privileges::TEMPORARY)
        || on_database.any(|e| e.privileges.contains(Privileges::CREATE) && e.grantee.as_ref() != Some(&e.grantor))
}

pub(crate) fn uses_declared_types(catalog: &Catalog) -> bool {
    !catalog.types.is_empty() || catalog.tags().any(Tag::DeclaredType)
}
