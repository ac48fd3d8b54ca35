//! ANALYZE and VACUUM. VACUUM itself does nothing, because the store collects old versions continuously.
//!
//! Invariant: ANALYZE reads only committed rows and locks no table, so it can run in any transaction. A table that
//! cannot be analyzed causes a warning, not an error.

use crate::ddl;
use crate::settings::Settings;
use crate::shared::EngineShared;
use crate::statement::SessionState;
use atoll_model::{Catalog, Error, ErrorKind, NamedObject, RelationId, Result, Securable};
use atoll_ports::counters;
use atoll_ports::progress::Command;
use atoll_ports::session::Notice;
use atoll_query::access::Identity;
use atoll_query::system::Relations;
use atoll_sql::syntax::tree::{Maintenance, Name, OptionValue};
use std::sync::Arc;

/// PostgreSQL's options. Only `analyze` and `verbose` have an effect.
const ANALYZE_OPTIONS: &str = "buffer_usage_limit skip_locked verbose";
const VACUUM_OPTIONS: &str = "analyze buffer_usage_limit disable_page_skipping freeze full index_cleanup \
    only_database_stats parallel process_main process_toast skip_database_stats skip_locked truncate verbose";

/// The state of the session that runs the statement.
pub(crate) struct Analyzer<'a> {
    pub(crate) shared: &'a EngineShared,
    pub(crate) session: &'a SessionState,
    pub(crate) settings: &'a Settings,
    pub(crate) identity: &'a Identity,
    pub(crate) catalog: Arc<Catalog>,
}

impl Analyzer<'_> {
    fn notice(&self, severity: &'static str, sqlstate: &'static str, message: String) {
        self.session.notice(self.settings, Notice::new(severity, sqlstate, message));
    }

    pub(crate) async fn vacuum(self, arguments: &Maintenance) -> Result<()> {
        check_options(arguments, "VACUUM", VACUUM_OPTIONS)?;
        if is_on(arguments, "analyze") { self.collect(arguments).await } else { self.tables(arguments).map(drop) }
    }

    pub(crate) async fn analyze(self, arguments: &Maintenance) -> Result<()> {
        check_options(arguments, "ANALYZE", ANALYZE_OPTIONS)?;
        self.collect(arguments).await
    }

    /// Collects the statistics of the tables.
    async fn collect(self, arguments: &Maintenance) -> Result<()> {
        let sites = self.shared.cluster.sites();
        for id in self.tables(arguments)? {
            let committed = self.session.committed_catalog();
            let Some(table) = committed.tables().get(&id) else { continue };
            let name = &table.name;
            if !self.may_analyze(id) {
                self.notice("WARNING", "01000", format!("permission denied to analyze \"{name}\", skipping it"));
                continue;
            }
            let _progress = self.session.commands.start(Command::Analyze, id.0);
            if is_on(arguments, "verbose") {
                self.notice("INFO", "00000", format!("analyzing \"{name}\""));
            }
            if let Err(error) = sites.analyze(table).await {
                self.notice("WARNING", "01000", format!("could not analyze \"{name}\": {}", error.message()));
            } else {
                counters::record_analyze(id, counters::Event::Analyze);
            }
        }
        Ok(())
    }

    fn may_analyze(&self, table: RelationId) -> bool {
        let committed = self.session.committed_catalog();
        let catalog = if committed.tables().contains_key(&table) { &committed } else { &self.catalog };
        let role = &*self.identity.current_user;
        let database_owner = catalog.security().owner(Securable::Database(self.identity.database));
        catalog.security().is_administrator(role)
            || catalog.security().may_maintain(role, table)
            || catalog.security().has_privileges_of_role(role, database_owner)
    }

    /// Returns the named tables, or else the permanent tables of the database that the role may analyze.
    fn tables(&self, arguments: &Maintenance) -> Result<Vec<RelationId>> {
        let catalog = &self.catalog;
        if arguments.tables.is_empty() {
            let is_included = |schema| {
                catalog.schemas().database_of(schema) == self.identity.database
                    && !catalog.schemas().is_temporary(schema)
            };
            let tables = catalog.tables().values().filter(|table| is_included(table.name.schema()));
            return Ok(tables.map(|table| table.id).filter(|id| self.may_analyze(*id)).collect());
        }
        let definitions = self.shared.definitions(catalog);
        let binder = ddl::Binder::new(&definitions, self.identity, "", &self.session.interrupt);
        let mut tables = vec![];
        for (name, columns) in &arguments.tables {
            let schema = name.qualifiers.last().map_or("pg_catalog", |schema| schema.as_str());
            if definitions.system_oid(schema, &name.name).is_none() {
                let name = binder.relation_name(name)?;
                let object = catalog.names().get(&name).ok_or_else(|| ddl::undefined_table(&name))?;
                if let NamedObject::Table(id) | NamedObject::Fragment(id) = object {
                    // All columns are analyzed together.
                    let is_missing = |column: &&Name| {
                        catalog.tables().get(id).is_some_and(|table| table.position_of(column).is_none())
                    };
                    if let Some(column) = columns.iter().find(is_missing) {
                        let message = format!("column \"{column}\" of relation \"{name}\" does not exist");
                        return Err(Error::new(ErrorKind::UndefinedColumn, message));
                    }
                    tables.push(*id);
                }
            }
        }
        Ok(tables)
    }
}

/// Rejects an option that is not one of the words in `known`.
fn check_options(arguments: &Maintenance, command: &str, known: &str) -> Result<()> {
    for option in &arguments.options {
        let name = option.name.as_str();
        if !known.split_whitespace().any(|word| word == name) {
            return Err(Error::new(ErrorKind::Syntax, format!("unrecognized {command} option \"{name}\"")));
        }
    }
    Ok(())
}

fn is_on(arguments: &Maintenance, name: &str) -> bool {
    arguments.options.iter().rfind(|option| option.name == name).is_some_and(|option| match &option.value {
        Some(OptionValue::String(text)) => !matches!(text.to_ascii_lowercase().as_str(), "false" | "off"),
        Some(OptionValue::Integer(number)) => *number != 0,
        _ => true,
    })
}
