//! Chooses the [format](CATALOG_FORMAT) in which a catalog is written.
//!
//! Invariant: it is the oldest format whose readers discard nothing that the catalog has.

use super::{
    BLOBS_TABLE, CATALOG_FORMAT, CLUSTER_SETTINGS_FORMAT, Catalog, EXACT_TYPES_FORMAT, Index, Replication, Table, Tag,
};

const OLDEST_FORMAT: u32 = 2;

/// Returns the newest of the formats that are needed.
fn newest(formats: &[(u32, bool)]) -> u32 {
    formats.iter().filter(|(_, is_needed)| *is_needed).map(|(format, _)| *format).max().unwrap_or(OLDEST_FORMAT)
}

impl Catalog {
    /// Returns the oldest [format](CATALOG_FORMAT) that can represent this catalog. Older releases can therefore open a
    /// catalog that uses no newer features.
    pub fn written_format(&self) -> u32 {
        let mut defaults = self.session_defaults.iter().map(|default| default.name.as_str());
        let minimum = newest(&[
            (11, self.cluster_settings.need_format_11()),
            (11, self.roles.values().any(|role| role.replication) || self.access.grants_maintain()),
            (11, self.roles.values().any(|role| role.connection_limit.is_some())),
            (11, self.databases.values().any(|database| database.connection_limit.is_some())),
            (11, self.databases.values().any(|database| database.locale.is_some())),
            (11, self.extensions.values().any(|extension| extension.name.as_str() == "vector")),
            (11, self.access.members.values().any(|members| members.values().any(|own| !own.options.are_unset()))),
            (11, self.uses_predefined_roles()),
            (CLUSTER_SETTINGS_FORMAT, !self.cluster_settings.are_unset() || self.default_groups().next().is_some()),
            (11, self.session_defaults.iter().any(|own| own.name == "transaction_timeout" && own.value != "0")),
            (11, self.repositories.values().any(|repository| repository.options.contains_key("encrypted"))),
            (9, !self.repositories.is_empty()),
            (9, defaults.any(|name| matches!(name, "idle_session_timeout" | "log_min_duration_statement"))),
            (8, self.uses_namespaces() || self.uses_namespace_privileges() || !self.session_defaults.is_empty()),
            (8, self.uses_rules() || !self.routines.is_empty()),
            (8, self.uses_extensions_or_collations() || self.uses_declared_types()),
            (4, self.groups().next().is_some()),
            (3, !self.endpoints.is_empty() || !self.topics.is_empty() || !self.materialized.is_empty()),
            (3, !self.cache_ttls.is_empty() || !self.services.is_empty() || self.table(BLOBS_TABLE).is_some()),
        ]);
        (minimum..=CATALOG_FORMAT).rfind(|format| self.has_tagged(Tag::Format(*format))).unwrap_or(minimum)
    }

    /// Returns the oldest format that can represent a table, apart from its collations and declared types.
    pub(super) fn table_format(&self, table: &Table) -> u32 {
        let (allocation, repartitioning) = (self.allocations.get(&table.id), &table.repartitioning);
        newest(&[
            (11, table.columns.iter().any(|column| column.not_null_name.is_some() || column.holds_object_ids())),
            (11, table.has_subpartitions() || table.has_key_expressions()),
            (11, allocation.is_some_and(|allocation| allocation.may_spread)),
            (11, table.row_version_position().is_some()),
            (CLUSTER_SETTINGS_FORMAT, allocation.is_some_and(|allocation| allocation.on_default_groups)),
            (CLUSTER_SETTINGS_FORMAT, table.is_moving_by_repartition()),
            (9, table.target_layout().is_some() || table.indexes.iter().any(Index::needs_format_9)),
            (8, table.has_computed_columns() || !table.indexes.iter().all(Index::is_btree)),
            (8, self.has_constraint_clauses(table)),
            (EXACT_TYPES_FORMAT, table.columns.iter().any(|column| column.ty.is_exact())),
            (6, table.fragments.iter().any(|fragment| fragment.lost)),
            (5, repartitioning.auto || repartitioning.in_progress.is_some() || table.fragments.are_salted()),
            (5, table.leaderless().is_some()),
            (4, table.replication == Replication::Quorum),
        ])
    }
}
