//! Builds the catalog command for each kind of table: plain tables, topics and materialized views.

use super::{Binder, BoundDdl, options};
use crate::clock;
use crate::pg::parse::{CreateTable, TableKind};
use crate::pg::zones;
use atoll_model::{CatalogCommand, Error, ErrorKind, NewTable, RefreshSettings, Result};

/// Interval options that apply to only one kind of table, in seconds. `Some(None)` means an explicit `none`.
pub(super) struct Periods {
    pub(super) retention: Option<Option<u64>>,
    pub(super) refresh: Option<Option<u64>>,
}

impl Binder<'_> {
    pub(super) fn create_kind(&self, create: &CreateTable, table: NewTable, periods: &Periods) -> Result<BoundDdl> {
        let misplaced = match create.kind {
            TableKind::Topic => periods.refresh.map(|_| ("refresh", "materialized views")),
            TableKind::Materialized => periods.retention.map(|_| ("retention", "topics")),
            TableKind::Plain => None
                .or(periods.retention.map(|_| ("retention", "topics")))
                .or(periods.refresh.map(|_| ("refresh", "materialized views"))),
        };
        if let Some((option, kind)) = misplaced {
            return Err(Error::new(
                ErrorKind::InvalidParameterValue,
                format!("option \"{option}\" is valid only for {kind}"),
            ));
        }
        let table = Box::new(table);
        Ok(match (create.kind, &create.query) {
            (TableKind::Topic, _) => {
                let retention = periods.retention.flatten();
                BoundDdl::single("CREATE TOPIC", CatalogCommand::CreateTopic { table, retention, broker: None })
            }
            (TableKind::Materialized, Some(query)) => {
                let query = query.to_string();
                let depends_on = self.relations_named(std::iter::once(query.as_str()))?;
                let (refresh, as_of) = (periods.refresh.flatten(), (!create.no_data).then(clock::now));
                let settings = Some(RefreshSettings::of(zones::of(self.state.config_options())));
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
            let refresh = options::period(option, value)?;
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
