//! Resolves the value of `default_text_search_config`, which is the only setting that names an object of a schema.

use atoll_model::{Auxiliary, Catalog, Error, Result};
use atoll_query::access::Identity;
use atoll_query::names::SearchPath;
use atoll_query::system::auxiliaries;
use atoll_sql::syntax::build;
use atoll_sql::types::Language;
use std::sync::Arc;

/// Returns the qualified name of the user-defined text search configuration that a new value of a setting names.
pub(crate) fn qualified(
    setting: &str,
    value: Option<&str>,
    identity: &Identity,
    catalog: impl FnOnce() -> Arc<Catalog>,
) -> Result<Option<String>> {
    let value = value.filter(|_| setting.eq_ignore_ascii_case("default_text_search_config"));
    let Some(value) = value.filter(|value| Language::of_configuration(value).is_err()) else { return Ok(None) };
    let catalog = catalog();
    let found = auxiliaries::defined_configuration(&catalog, &SearchPath::new(&catalog, identity), value);
    let invalid = || Error::invalid_value(format!("invalid value for parameter \"{setting}\": \"{value}\""));
    let name = found.and_then(Auxiliary::qualified_name).ok_or_else(invalid)?;
    Ok(Some(build::qualified_name(catalog.schemas().name_of(name.schema()), &name).to_string()))
}
