//! Builds the catalog command for each kind of table: plain tables, topics and materialized views.

use super::{Binder, BoundDdl, options};
use crate::clock;
use crate::pg::parse::{CreateTable, TableKind};
use crate::pg::zones;
use atoll_model::{CatalogCommand, Error, ErrorKind, NewTable, RefreshSettings, Result};

/// Interval options that apply to only one kind of table, in seconds. `Some(None)` means an explicit `none`.
pub(super) struct IntervalOptions {
    pub(super) retention: Option<Option<u64>>,
    pub(super) refresh: Option<Option<u64>>,
}

impl Binder<'_> {
    pub(super) fn create_table_of_kind(
        &self,
        create: &CreateTable,
        table: NewTable,
        intervals: &IntervalOptions,
    ) -> Result<BoundDdl> {
        let invalid_option = match create.kind {
            TableKind::Topic => intervals.refresh.map(|_| ("refresh", "materialized views")),
            TableKind::Materialized => intervals.retention.map(|_| ("retention", "topics")),
            TableKind::Plain => None
                .or(intervals.retention.map(|_| ("retention", "topics")))
                .or(intervals.refresh.map(|_| ("refresh", "materialized views"))),
        };
        if let Some((option, kind)) = invalid_option {
            return Err(Error::new(
                ErrorKind::InvalidParameterValue,
                format!("option \"{option}\" is valid only for {kind}"),
            ));
        }
        let table = Box::new(table);
        Ok(match (create.kind, &create.query) {
            (TableKind::Topic, _) => {
                let retention = intervals.retention.flatten();
                BoundDdl::single("CREATE TOPIC", CatalogCommand::CreateTopic { table, retention, broker: None })
            }
            (TableKind::Materialized, Some(query)) => {
                let query = query.to_string();
                let depends_on = self.referenced_relations(std::iter::once(query.as_str()))?;
                let (refresh, as_of) = (intervals.refresh.flatten(), (!create.no_data).then(clock::now));
                let settings = Some(RefreshSettings::from_zone(zones::of(self.state.config_options())));
                let command = CatalogCommand::CreateMaterialized { table, query, depends_on, refresh, as_of, settings };
                BoundDdl::single("CREATE MATERIALIZED VIEW", command)
            }
            _ => BoundDdl::single("CREATE TABLE", CatalogCommand::CreateTable(table)),
        })
    }

    pub(super) fn alter_materialized(&self, name: &str, changes: &[(String, String)]) -> Result<BoundDdl> {
        let mut bound = BoundDdl::empty("ALTER MATERIALIZED VIEW");
        for (option, value) in changes {
            if option != "refresh" {
                return Err(Error::new(
                    ErrorKind::InvalidParameterValue,
                    format!("unrecognized parameter \"{option}\""),
                )
                .hint("ALTER MATERIALIZED VIEW … SET accepts only refresh. Use ALTER TABLE … SET for table options."));
            }
            let refresh = options::parse_seconds(option, value)?;
            bound.apply(CatalogCommand::SetRefresh { name: name.to_owned(), refresh });
        }
        Ok(bound)
    }
}

/// Returns the command tag for the kind of table being created.
pub(super) fn command_tag(create: &CreateTable) -> &'static str {
    match create.kind {
        TableKind::Plain => "CREATE TABLE",
        TableKind::Topic => "CREATE TOPIC",
        TableKind::Materialized => "CREATE MATERIALIZED VIEW",
    }
}
