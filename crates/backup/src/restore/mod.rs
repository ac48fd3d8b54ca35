//! Restores a backup, optionally rolled forward with the change log. Many transactions load staging tables in a
//! temporary schema, and one commit then turns them into the restored tables.
//!
//! Invariant: nothing is visible before that commit. After a crash or a cancellation, the staging tables are dropped
//! like the temporary tables of any session that has ended.

pub(crate) mod changes;
mod history;
mod lineage;
mod load;
mod object_ids;
mod source;
pub(crate) mod spool;
mod target;

pub(crate) use load::project;
pub use object_ids::ObjectNamer;
pub use source::{RestoreSource, SourceOptions};
pub use target::{RestoreTarget, StandbyCopy};

use atoll_model::{
    BOOTSTRAP_ROLE, Catalog, CatalogCommand, Column, DatabaseId, Error, ErrorKind, Fragmentation, NamespaceCommand,
    RestorePlan, RestoreScope, RestoreStep, Result, SchemaId, SessionKey, SiteMapping, Table,
};
use atoll_ports::cluster::Transaction;
use load::TableLoader;
use object_ids::NameConversion;
use std::sync::Arc;

/// A restore that is ready to run.
pub struct Restore<'a> {
    /// The state to restore.
    pub source: RestoreSource,
    /// The cluster to restore it into.
    pub target: RestoreTarget,
    /// The objects to restore.
    pub scope: RestoreScope,
    /// The replacements for the backup's sites.
    pub sites: SiteMapping,
    /// The name and the key of a temporary schema that the caller keeps registered.
    pub staging: (String, SessionKey),
    /// Adapts the stored SQL texts of the restored objects to the target.
    pub adapt_texts: &'a TextAdapter<'a>,
    /// Names the objects of the backup.
    pub name_objects: Arc<ObjectNamer>,
}

/// Checks the texts that a plan adds between two catalogs of the target, and returns the command that adapts them.
pub type TextAdapter<'a> = dyn Fn(&RestorePlan, &Catalog, &Catalog) -> Result<CatalogCommand> + Sync + 'a;

/// The result of a restore.
pub struct Restored {
    /// The number of tables.
    pub tables: u64,
    /// The number of rows.
    pub rows: u64,
    /// The ways in which the restored objects differ from the original ones.
    pub warnings: Vec<String>,
    /// The indexes of a single table that the caller must build, because their entries came from object IDs.
    pub omitted_indexes: Vec<String>,
}

impl Restore<'_> {
    /// Runs the restore.
    ///
    /// # Errors
    /// Any error of the plan, the repository or a site. Unless it is indeterminate, the target is unchanged.
    pub async fn run(mut self) -> Result<Restored> {
        let plan = self.plan(&self.target.cluster.catalog())?;
        let mut warnings: Vec<String> = plan.warnings.iter().cloned().collect();
        for table in plan.tables() {
            warnings.extend(self.source.check_table(&self.with_source_columns(table))?);
        }
        warnings.extend(self.name_conversion().iter().flat_map(NameConversion::warnings));
        self.target.progress.set_total(plan.tables().map(|table| self.source.estimated_rows(table.id)).sum());
        let mut new_groups = vec![];
        let result = Box::pin(self.load_and_publish(&mut new_groups)).await;
        if result.is_err()
            && let Err(error) = self.clean_up(&plan, &new_groups).await
        {
            tracing::warn!(%error, "could not clean up after a failed restore; its tables are dropped later");
        }
        let omitted_indexes = self.name_conversion().iter().flat_map(NameConversion::omitted_indexes).collect();
        Ok(Restored { tables: plan.tables().count() as u64, rows: result?, warnings, omitted_indexes })
    }

    /// Returns the conversion for a single table whose object IDs would name other objects in the target.
    fn name_conversion(&self) -> Option<NameConversion> {
        let RestoreScope::Table(id, _) = &self.scope else { return None };
        let table = self.source.catalog.tables().get(id)?;
        let is_foreign = self.source.backup.cluster != self.target.cluster.backups().cluster();
        (is_foreign && table.columns.iter().any(Column::holds_object_ids))
            .then(|| NameConversion { table: table.clone(), namer: self.name_objects.clone() })
    }

    /// Returns a table of the plan as its rows are read, before any conversion.
    fn with_source_columns(&self, table: &Arc<Table>) -> Arc<Table> {
        let Some(conversion) = self.name_conversion() else { return table.clone() };
        let columns = conversion.table.columns.iter().filter(|own| table.position(own.id).is_some()).cloned().collect();
        Arc::new(Table { columns, ..Table::clone(table) })
    }

    fn plan(&self, target: &Catalog) -> Result<Arc<RestorePlan>> {
        let mut source = self.source.catalog.clone();
        if let Some(conversion) = self.name_conversion() {
            let mut tables = source.tables().clone();
            tables.insert(conversion.table.id, Arc::new(conversion.definition()?));
            source = source.with_tables(tables);
        }
        RestorePlan::new(source, self.scope.clone(), target, &self.sites).map(Arc::new)
    }

    /// Returns a plan whose replica groups exist, and a transaction whose lock keeps its sites from being dropped.
    /// Adds the commands that have created groups to `new_groups`.
    async fn lock_and_plan(
        &self,
        new_groups: &mut Vec<CatalogCommand>,
    ) -> Result<(Arc<dyn Transaction>, Arc<RestorePlan>)> {
        loop {
            let txn = self.target.begin();
            txn.lock_definitions(&[]).await?;
            let plan = self.plan(&txn.catalog())?;
            if plan.new_groups.is_empty() {
                return Ok((txn, plan));
            }
            for command in &plan.new_groups {
                txn.apply(command.clone()).await?;
            }
            txn.commit().await?;
            new_groups.extend_from_slice(&plan.new_groups);
        }
    }

    async fn load_and_publish(&mut self, new_groups: &mut Vec<CatalogCommand>) -> Result<u64> {
        self.target.progress.set_phase("creating tables");
        let (txn, plan) = self.lock_and_plan(new_groups).await?;
        let schema = self.stage(txn, &plan).await?;
        let mut tables: Vec<Arc<Table>> = plan.tables().cloned().collect();
        let mut rows: u64 = 0;
        // A co-located row is placed by looking up its parent.
        tables.sort_by_key(|table| ancestors(&self.source.catalog, table));
        for table in tables {
            let name = self.source.catalog.display_name(&table.name);
            self.target.progress.set_phase(format!("loading {name}"));
            let staging = RestorePlan::staging_name(schema, table.id);
            let table = self.with_source_columns(&table);
            let conversion = self.name_conversion();
            let (input, changes) = self.source.take_table(table);
            let loaded = TableLoader { target: self.target.clone(), input, staging, conversion }.run(changes).await;
            rows += loaded.map_err(|error| error.within(format!("restoring table \"{name}\"")))?;
        }
        self.target.progress.set_phase("committing");
        self.publish(&plan, schema).await.map(|()| rows)
    }

    fn staging_schema(&self, catalog: &Catalog) -> Option<SchemaId> {
        catalog.schemas().named(DatabaseId::DEFAULT, &self.staging.0).map(|schema| schema.id)
    }

    /// Creates the staging tables, and checks that they could be published.
    async fn stage(&self, txn: Arc<dyn Transaction>, plan: &Arc<RestorePlan>) -> Result<SchemaId> {
        let step = |step| CatalogCommand::Restore(plan.clone(), step);
        let create = NamespaceCommand::CreateSchema {
            database: DatabaseId::DEFAULT,
            name: self.staging.0.clone(),
            owner: BOOTSTRAP_ROLE.to_owned(),
            temporary: Some(self.staging.1),
        };
        txn.apply(step(RestoreStep::ReserveIds)).await?;
        txn.apply(CatalogCommand::Namespace(create)).await?;
        let before = txn.catalog();
        let schema = self.staging_schema(&before).ok_or_else(|| Error::internal("staging schema is missing"))?;
        let staged = before.apply(&step(RestoreStep::Stage(schema)))?;
        (self.adapt_texts)(plan, &before, &staged.apply(&step(RestoreStep::Publish(schema)))?)?;
        txn.apply(step(RestoreStep::Stage(schema))).await.map_err(|error| self.name_table(plan, schema, error))?;
        txn.commit().await.map(|_| schema)
    }

    /// Adds the name of the restored table to an error that names its staging table.
    fn name_table(&self, plan: &RestorePlan, schema: SchemaId, error: Error) -> Error {
        // Any site may have raised the error. Whole words are compared, because one name can begin another.
        let has_word =
            |name: &str| error.message().split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == name);
        match plan.tables().find(|table| has_word(&RestorePlan::staging_name(schema, table.id))) {
            Some(table) => {
                error.within(format!("restoring table \"{}\"", self.source.catalog.display_name(&table.name)))
            }
            None => error,
        }
    }

    async fn publish(&self, plan: &Arc<RestorePlan>, schema: SchemaId) -> Result<()> {
        let txn = self.target.begin();
        txn.lock_definitions(&[]).await?;
        let before = txn.catalog();
        txn.apply(CatalogCommand::Restore(plan.clone(), RestoreStep::Publish(schema))).await?;
        let after = txn.catalog();
        txn.apply((self.adapt_texts)(plan, &before, &after)?).await?;
        let created: Vec<_> =
            after.sequences().values().filter(|new| !before.sequences().contains_key(&new.id)).collect();
        for (old, new) in plan.sequences().into_iter().zip(created) {
            let (value, is_called) = self.source.sequence_position(old).ok_or_else(|| {
                Error::new(ErrorKind::DataCorrupted, format!("backup has no position for sequence \"{}\"", new.name))
            })?;
            self.target.cluster.sequences().set_sequence(new.id, value, is_called).await?;
        }
        match &self.target.standby {
            Some(copy) => copy.commit(&*txn).await,
            None => txn.commit().await.map(drop),
        }
    }

    /// Drops the staging tables, and the replica groups that `new_groups` have created.
    async fn clean_up(&self, plan: &Arc<RestorePlan>, new_groups: &[CatalogCommand]) -> Result<()> {
        let schema = self.staging_schema(&self.target.cluster.catalog());
        let mut commands = vec![];
        commands.extend(schema.map(|schema| CatalogCommand::Restore(plan.clone(), RestoreStep::Discard(schema))));
        for group in new_groups {
            if let CatalogCommand::CreateSite { name, .. } = group {
                commands.push(CatalogCommand::DropSite { name: name.clone() });
            }
        }
        self.target.commit(commands).await
    }
}

/// Counts the tables from which a table's fragmentation is derived.
pub(crate) fn ancestors(catalog: &Catalog, table: &Table) -> usize {
    let Fragmentation::Derived { parent, .. } = &table.fragmentation else { return 0 };
    catalog.tables().get(parent).map_or(0, |parent| 1 + ancestors(catalog, parent))
}
