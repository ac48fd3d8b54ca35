//! Adoption of existing tables in external databases as fragment replicas.
//!
//! Invariant: an external table backs at most one replica of one fragment. Atoll's metadata about its rows therefore
//! stays valid as long as only Atoll writes to it.

use crate::catalog::objects::names;
use crate::{Catalog, Error, ErrorKind, Result, SiteEngine, SiteId, Table};
use std::collections::BTreeMap;

/// The maximum length of `schema.name` in bytes: two PostgreSQL identifiers and a dot.
const MAX_QUALIFIED_NAME_BYTES: usize = 127;

/// Validates an adoption and returns the value of [`Fragment::adopted`](crate::Fragment::adopted) for a new
/// fragment with replicas on `sites`. The definition of `table` must be complete except for that fragment.
pub(super) fn resolve_adoption(
    catalog: &Catalog,
    table: &Table,
    name: Option<&str>,
    sites: &[SiteId],
    foreign_keys: bool,
) -> Result<BTreeMap<SiteId, String>> {
    let Some(name) = name else { return Ok(BTreeMap::new()) };
    let [site] = sites else {
        return Err(Error::new(ErrorKind::InvalidParameterValue, "adopting a table requires exactly one site")
            .hint("Specify the site with TABLESPACE site OPTIONS (table 'schema.name')."));
    };
    let Some(site_definition) = catalog.sites.get(site) else {
        return Err(Error::internal(format!("site {site} does not exist")));
    };
    let member = catalog.sites.storage_sites(*site).first().and_then(|member| catalog.sites.get(member));
    let engine = member.map_or(site_definition.engine, |member| member.engine);
    if engine == SiteEngine::Embedded {
        return Err(Error::new(
            ErrorKind::InvalidParameterValue,
            format!("cannot adopt a table from embedded site \"{}\"", site_definition.name),
        ));
    }
    if table.has_hidden_key() {
        return Err(Error::new(
            ErrorKind::InvalidTableDefinition,
            format!("table \"{}\" must have a primary key to adopt an external table", table.name),
        )
        .hint("Declare the columns of one of the external table's unique indexes as the PRIMARY KEY."));
    }
    if foreign_keys {
        return Err(Error::unsupported(format!(
            "cannot adopt rows into table \"{}\" because it has foreign keys",
            table.name
        ))
        .hint("Adopt the table first, then use ALTER TABLE … ADD FOREIGN KEY, which validates the rows."));
    }
    let full_name = qualified_name(engine, name)?;
    if let Some(other) = adopting_fragment(catalog, *site, &full_name) {
        return Err(Error::new(
            ErrorKind::DuplicateTable,
            format!("table {full_name} of site \"{}\" is already adopted by \"{other}\"", site_definition.name),
        ));
    }
    Ok([(*site, full_name)].into())
}

/// Returns the name of the fragment that has adopted the external table `full_name`, if any.
fn adopting_fragment<'a>(catalog: &'a Catalog, site: SiteId, full_name: &str) -> Option<&'a str> {
    let mut fragments = catalog.tables.values().flat_map(|t| &t.fragments);
    let storage_sites = catalog.sites.storage_sites(site);
    let is_same_table = |(adopted_site, name): (&SiteId, &String)| {
        name == full_name && catalog.sites.storage_sites(*adopted_site).iter().any(|s| storage_sites.contains(s))
    };
    fragments.find(|f| f.adopted.iter().any(is_same_table)).map(|f| f.name.as_str())
}

/// Validates the name of an external table and, for PostgreSQL, adds the default schema if it has none. Case is
/// preserved.
fn qualified_name(engine: SiteEngine, name: &str) -> Result<String> {
    let (schema, table) = name.split_once('.').unwrap_or(("-", name));
    if schema.is_empty() || table.is_empty() || name.contains('\0') || name.len() > MAX_QUALIFIED_NAME_BYTES {
        return Err(Error::new(ErrorKind::InvalidParameterValue, format!("invalid external table name {name:?}"))
            .hint(
                "Specify OPTIONS (table 'schema.name'), with both names spelled exactly as in the external database.",
            ));
    }
    names::check(table)?;
    // In other engines, an unqualified name refers to a table in the site's own database.
    let needs_default_schema = engine == SiteEngine::Postgres && !name.contains('.');
    Ok(if needs_default_schema { format!("public.{name}") } else { name.to_owned() })
}
