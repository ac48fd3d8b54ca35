//! Binds IMPORT FOREIGN SCHEMA, which adopts the tables of an external database as single-fragment tables. Their rows
//! stay in that database.
//!
//! Invariant: either all requested tables are adopted or none. The external database continues to enforce its own CHECK
//! constraints, foreign keys, partial indexes and triggers. If a table requires a feature that Atoll lacks, the error
//! names the table and column.

use super::{Binder, BoundDdl, sequence};
use crate::pg::parse::{self, Chosen};
use atoll_model::{
    CatalogCommand, Error, ErrorKind, NewColumn, NewFragmentation, NewIndex, NewTable, Result, Site, Value,
};
use atoll_ports::site::{SiteColumn, SiteTable};

/// Maximum number of reasons listed in one error.
const MAX_REASONS: usize = 20;

impl Binder<'_> {
    /// Binds IMPORT FOREIGN SCHEMA, given the tables that the site reported for the schema.
    ///
    /// # Errors
    /// `UndefinedTable` if a named table does not exist. `NotSupported`, with a reason for each table that cannot be
    /// imported.
    pub fn import_schema(
        &self,
        site: &Site,
        schema: &str,
        selection: &Chosen,
        tables: &[SiteTable],
    ) -> Result<BoundDdl> {
        let listed_names = match selection {
            Chosen::All => &[][..],
            Chosen::Only(names) | Chosen::AllBut(names) => names,
        };
        if let Some(name) = listed_names.iter().find(|name| !tables.iter().any(|t| t.name == **name)) {
            return Err(Error::new(
                ErrorKind::UndefinedTable,
                format!("table \"{schema}.{name}\" does not exist at site \"{}\"", site.name),
            ));
        }
        let is_selected = |table: &&SiteTable| match selection {
            Chosen::All => true,
            Chosen::Only(names) => names.contains(&table.name),
            Chosen::AllBut(names) => !names.contains(&table.name),
        };
        let mut bound = BoundDdl::empty("IMPORT FOREIGN SCHEMA");
        let (mut reasons, mut rejected) = (vec![], vec![]);
        for table in tables.iter().filter(is_selected) {
            match self.import_table(site, schema, table) {
                Ok(new) => bound.apply(CatalogCommand::CreateTable(Box::new(new))),
                Err(reason) => {
                    reasons.push(format!("{}: {reason}", table.name));
                    rejected.push(super::quoted(&table.name));
                }
            }
        }
        if reasons.is_empty() {
            return Ok(bound);
        }
        let omitted_count = reasons.len().saturating_sub(MAX_REASONS);
        reasons.truncate(MAX_REASONS);
        if omitted_count > 0 {
            reasons.push(format!("and {omitted_count} more"));
        }
        let tables = if rejected.len() == 1 { "table" } else { "tables" };
        Err(Error::unsupported(format!(
            "{} {tables} of schema \"{schema}\" of site \"{}\" cannot be imported",
            rejected.len(),
            site.name
        ))
        .detail(reasons.join("\n"))
        .hint(format!("Use EXCEPT ({}) to skip them.", rejected.join(", "))))
    }

    /// Converts one table, or returns the reason why it cannot be imported.
    fn import_table(&self, site: &Site, schema: &str, table: &SiteTable) -> std::result::Result<NewTable, String> {
        if self.catalog.names.contains_key(&table.name) {
            return Err("relation already exists".into());
        }
        let columns = table.columns.iter().map(|column| {
            self.import_column(table, column).map_err(|reason| format!("column \"{}\" {reason}", column.name))
        });
        let columns = columns.collect::<std::result::Result<Vec<NewColumn>, String>>()?;
        let all_not_null = |names: &Vec<String>| {
            names.iter().all(|name| table.columns.iter().any(|column| column.name == *name && column.not_null))
        };
        let mut unique = table.unique.clone();
        let key = match (&table.key, unique.iter().position(all_not_null)) {
            (Some(key), _) => key.clone(),
            // A unique index on NOT NULL columns can serve as the primary key.
            (None, Some(position)) => unique.remove(position),
            (None, None) => return Err("no primary key or unique index on NOT NULL columns".into()),
        };
        Ok(NewTable {
            primary_key: Some((None, key)),
            uniques: unique
                .into_iter()
                .map(|columns| NewIndex { name: None, columns, unique: true, constraint: true })
                .collect(),
            fragmentation: NewFragmentation::Replicated,
            sites: vec![site.name.clone()],
            adopted: Some(format!("{schema}.{}", table.name)),
            ..NewTable::new(&table.name, columns)
        })
    }

    fn import_column(&self, table: &SiteTable, column: &SiteColumn) -> std::result::Result<NewColumn, String> {
        let Some(ty) = column.ty.clone() else { return Err(format!("has unsupported type {}", column.declared_type)) };
        if let Some(problem) = column.problem {
            return Err(format!("cannot be written: {problem}"));
        }
        let mut new_column = NewColumn {
            name: column.name.clone(),
            ty,
            not_null: column.not_null,
            default: None,
            missing: Value::Null,
            identity: None,
            merge: None,
        };
        if let Some(sequence) = &column.sequence {
            let default_sequence =
                sequence::define_owned(self.catalog, &table.name, &new_column.name, &new_column.ty, &[])
                    .map_err(|e| e.to_string())?;
            new_column.identity =
                Some((false, atoll_model::NewSequence { name: default_sequence.name, ..sequence.clone() }));
        } else if let Some(default) = &column.default {
            let default_sql = parse::parse_expression(default)
                .and_then(|expr| self.validate_default(&new_column.name, &new_column.ty, &expr));
            let default_sql = default_sql.map_err(|e| format!("has unsupported default {default}: {}", e.message()))?;
            new_column.default = (!default_sql.eq_ignore_ascii_case("null")).then_some(default_sql);
        }
        Ok(new_column)
    }
}
