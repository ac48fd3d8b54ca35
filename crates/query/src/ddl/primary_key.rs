//! Binds ADD PRIMARY KEY. Rows are stored in key order, so the table is rebuilt: in one transaction, a new table with
//! the key is created, filled from the old one and swapped in. `pgbench -i` adds its keys this way.

use super::create::column_names;
use super::{Binder, BoundDdl, DdlStep, quoted};
use atoll_model::{
    CatalogCommand, Error, ErrorKind, FragmentBounds, Fragmentation, NewColumn, NewFragmentation, NewIndex, NewTable,
    Result, Table, Value,
};

impl Binder<'_> {
    pub(super) fn add_primary_key(
        &self,
        table: &Table,
        name: Option<String>,
        columns: Vec<String>,
        bound: &mut BoundDdl,
    ) -> Result<()> {
        if table.primary_key.is_some() {
            return Err(Error::new(
                ErrorKind::InvalidTableDefinition,
                format!("multiple primary keys for table \"{}\" are not allowed", table.name),
            ));
        }
        for column in &columns {
            if !table.columns.iter().any(|c| c.name == *column && !c.hidden) {
                return Err(Error::new(
                    ErrorKind::UndefinedColumn,
                    format!("column \"{column}\" of relation \"{}\" does not exist", table.name),
                ));
            }
        }
        let reject = |reason: &str| {
            Error::unsupported(format!("cannot add a primary key to table \"{}\" because {reason}", table.name))
                .hint("Create a new table with the key, and copy the rows with INSERT … SELECT.")
        };
        if self.catalog.endpoints.values().any(|e| e.depends_on.contains(&table.id)) {
            return Err(reject("endpoints depend on it"));
        }
        let is_child = |t: &Table| {
            t.foreign_keys.iter().any(|k| k.parent == table.id)
                || matches!(&t.fragmentation, Fragmentation::Derived { parent, .. } if *parent == table.id)
        };
        if !table.foreign_keys.is_empty() || self.catalog.tables.values().any(|t| is_child(t)) {
            return Err(reject("it is involved in a foreign key or co-location"));
        }
        if table.fragments.are_salted() {
            return Err(reject("it has a salted key"));
        }
        let mut sites: Vec<String> = vec![];
        for id in table.fragments.iter().flat_map(|f| &f.replicas) {
            if let Some(site) = self.catalog.sites.get(id)
                && !sites.contains(&site.name)
            {
                sites.push(site.name.clone());
            }
        }
        let implicit_hash =
            table.fragments.iter().all(|f| matches!(f.bounds, FragmentBounds::Hash { .. } | FragmentBounds::All));
        let (fragmentation, fragments) = match &table.fragmentation {
            Fragmentation::None if table.fragments.iter().all(|f| f.replicas.len() > 1) => {
                (NewFragmentation::Replicated, None)
            }
            Fragmentation::None => (NewFragmentation::Default, Some(1)),
            Fragmentation::Hash(hash_columns) if implicit_hash => {
                let hash_columns = column_names(table, hash_columns);
                let count = u32::try_from(table.fragments.len()).unwrap_or(u32::MAX);
                // Hashing by the hidden row ID is the default for a table without a key, so the new table gets the
                // default fragmentation for its key.
                if hash_columns.iter().any(|c| c == atoll_model::ROW_ID_COLUMN) {
                    (NewFragmentation::Default, Some(count))
                } else {
                    (NewFragmentation::Hash(hash_columns), Some(count))
                }
            }
            _ => return Err(reject("its fragments were declared explicitly")),
        };
        let free_name =
            |label| atoll_model::choose_name(&table.name, "", label, |name| self.catalog.names.contains_key(name));
        let temporary = free_name("with_key");
        let visible_columns: Vec<_> = table.columns.iter().filter(|c| !c.hidden).collect();
        let new_table = NewTable {
            name: temporary.clone(),
            columns: visible_columns
                .iter()
                .map(|c| NewColumn {
                    name: c.name.clone(),
                    ty: c.ty.clone(),
                    not_null: c.not_null || columns.contains(&c.name),
                    default: c.default.clone(),
                    missing: Value::Null,
                    identity: None,
                    merge: None,
                })
                .collect(),
            primary_key: Some((Some(name.unwrap_or_else(|| free_name("pkey"))), columns.clone())),
            uniques: vec![],
            checks: table.checks.iter().map(|c| (c.name.clone(), c.expression.clone())).collect(),
            foreign_keys: vec![],
            fragmentation,
            sites,
            fragments,
            replicas: table.fragments.first().map_or(1, |f| u32::try_from(f.replicas.len()).unwrap_or(1)),
            replication: table.replication.clone(),
            group: Default::default(),
            read_balance: table.read_balance,
            on_replica_down: table.on_replica_down,
            auto_split: table.repartitioning.auto,
            cache_ttl: self.catalog.cache_ttls.get(&table.id).copied(),
            adopted: None,
        };
        for column in &columns {
            bound.steps.push(DdlStep::Check {
                locked_tables: vec![table.name.clone()],
                sql: format!("SELECT 1 FROM {} WHERE {} IS NULL LIMIT 1", quoted(&table.name), quoted(column)),
                error: Error::new(
                    ErrorKind::NotNullViolation,
                    format!("column \"{column}\" of relation \"{}\" contains null values", table.name),
                )
                .table(table.name.clone()),
            });
        }
        let column_list: Vec<String> = visible_columns.iter().map(|c| quoted(&c.name)).collect();
        let column_list = column_list.join(", ");
        bound.apply(CatalogCommand::CreateTable(Box::new(new_table)));
        bound.apply(CatalogCommand::CopyAccess { relation: temporary.clone(), from: table.name.clone() });
        bound.steps.push(DdlStep::Run(format!(
            "INSERT INTO {} ({column_list}) SELECT {column_list} FROM {}",
            quoted(&temporary),
            quoted(&table.name)
        )));
        bound.apply(CatalogCommand::ReplaceTable { table: temporary, from: table.name.clone() });
        for index in &table.indexes {
            bound.apply(CatalogCommand::CreateIndex {
                table: table.name.clone(),
                index: NewIndex {
                    name: Some(index.name.clone()),
                    columns: column_names(table, &index.columns),
                    unique: index.unique,
                    constraint: index.constraint,
                },
            });
        }
        Ok(())
    }
}
