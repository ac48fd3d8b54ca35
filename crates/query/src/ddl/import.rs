//! Binds IMPORT FOREIGN SCHEMA, which adopts a site's tables as single-fragment tables stored at that site.
//!
//! Invariant: either all requested tables are adopted or none. The site continues to enforce its own CHECKs, foreign
//! keys, partial indexes and triggers. Anything that Atoll would have to implement but cannot is rejected, naming the
//! table and column.

use super::{Binder, Bound, sequence};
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
    pub fn import_schema(&self, site: &Site, schema: &str, chosen: &Chosen, tables: &[SiteTable]) -> Result<Bound> {
        let named = match chosen {
            Chosen::All => &[][..],
            Chosen::Only(names) | Chosen::AllBut(names) => names,
        };
        if let Some(name) = named.iter().find(|name| !tables.iter().any(|t| t.name == **name)) {
            return Err(Error::new(
                ErrorKind::UndefinedTable,
                format!("table \"{schema}.{name}\" does not exist at site \"{}\"", site.name),
            ));
        }
        let wanted = |table: &&SiteTable| match chosen {
            Chosen::All => true,
            Chosen::Only(names) => names.contains(&table.name),
            Chosen::AllBut(names) => !names.contains(&table.name),
        };
        let mut bound = Bound::of("IMPORT FOREIGN SCHEMA");
        let (mut reasons, mut refused) = (vec![], vec![]);
        for table in tables.iter().filter(wanted) {
            match self.imported(site, schema, table) {
                Ok(new) => bound.apply(CatalogCommand::CreateTable(Box::new(new))),
                Err(reason) => {
                    reasons.push(format!("{}: {reason}", table.name));
                    refused.push(super::quoted(&table.name));
                }
            }
        }
        if reasons.is_empty() {
            return Ok(bound);
        }
        let more = reasons.len().saturating_sub(MAX_REASONS);
        reasons.truncate(MAX_REASONS);
        if more > 0 {
            reasons.push(format!("and {more} more"));
        }
        let tables = if refused.len() == 1 { "table" } else { "tables" };
        Err(Error::unsupported(format!(
            "{} {tables} of schema \"{schema}\" of site \"{}\" cannot be imported",
            refused.len(),
            site.name
        ))
        .detail(reasons.join("\n"))
        .hint(format!("Use EXCEPT ({}) to skip them.", refused.join(", "))))
    }

    /// Converts one table, or returns the reason why it cannot be imported.
    fn imported(&self, site: &Site, schema: &str, table: &SiteTable) -> std::result::Result<NewTable, String> {
        if self.catalog.names.contains_key(&table.name) {
            return Err("relation already exists".into());
        }
        let columns = table.columns.iter().map(|column| {
            self.imported_column(table, column).map_err(|why| format!("column \"{}\" {why}", column.name))
        });
        let columns = columns.collect::<std::result::Result<Vec<NewColumn>, String>>()?;
        let given = |names: &Vec<String>| {
            names.iter().all(|name| table.columns.iter().any(|column| column.name == *name && column.not_null))
        };
        let mut unique = table.unique.clone();
        let key = match (&table.key, unique.iter().position(given)) {
            (Some(key), _) => key.clone(),
            // A unique index on NOT NULL columns can serve as the primary key.
            (None, Some(at)) => unique.remove(at),
            (None, None) => return Err("no primary key or unique index on NOT NULL columns".into()),
        };
        Ok(NewTable {
            primary_key: Some((None, key)),
            uniques: unique
                .into_iter()
                .map(|columns| NewIndex { name: None, columns, unique: true, constraint: true })
                .collect(),
            fragmentation: NewFragmentation::Copies,
            sites: vec![site.name.clone()],
            adopted: Some(format!("{schema}.{}", table.name)),
            ..NewTable::new(&table.name, columns)
        })
    }

    fn imported_column(&self, table: &SiteTable, column: &SiteColumn) -> std::result::Result<NewColumn, String> {
        let Some(ty) = column.ty.clone() else { return Err(format!("has unsupported type {}", column.declared)) };
        if let Some(problem) = column.problem {
            return Err(format!("cannot be written: {problem}"));
        }
        let mut made = NewColumn {
            name: column.name.clone(),
            ty,
            not_null: column.not_null,
            default: None,
            missing: Value::Null,
            identity: None,
            merge: None,
        };
        if let Some(sequence) = &column.sequence {
            let own =
                sequence::owned(self.catalog, &table.name, &made.name, &made.ty, &[]).map_err(|e| e.to_string())?;
            made.identity = Some((false, atoll_model::NewSequence { name: own.name, ..sequence.clone() }));
        } else if let Some(default) = &column.default {
            let carried = parse::parse_expression(default).and_then(|expr| self.default(&made.name, &made.ty, &expr));
            let carried = carried.map_err(|e| format!("has unsupported default {default}: {}", e.message()))?;
            made.default = (!carried.eq_ignore_ascii_case("null")).then_some(carried);
        }
        Ok(made)
    }
}
