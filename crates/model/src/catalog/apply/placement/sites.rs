//! CREATE, ALTER and DROP SITE.

use crate::catalog::apply::dependencies;
use crate::catalog::apply::dependencies::dependent_objects_error;
use crate::catalog::apply::errors::invalid;
use crate::catalog::objects::{limits, names};
use crate::{Catalog, Error, ErrorKind, GroupOptions, OptionChange, Result, Site, SiteEngine, SiteId};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) fn create_site(
    catalog: &mut Catalog,
    name: &str,
    engine: SiteEngine,
    options: &BTreeMap<String, String>,
) -> Result<()> {
    names::check(name)?;
    if catalog.sites.named(name).is_some() || catalog.services.contains_key(name) {
        return Err(Error::new(ErrorKind::DuplicateObject, format!("site \"{name}\" already exists")));
    }
    limits::check("sites", catalog.sites.len() + catalog.services.len(), limits::MAX_SITES)?;
    check_options(engine, options)?;
    let site = Arc::new(Site { id: SiteId(catalog.fresh_id()?), name: name.into(), engine, options: options.clone() });
    let Some(content) = engine.service_content() else {
        catalog.sites.insert(site.id, site);
        return Ok(());
    };
    if let Some(other) = catalog.services.of_engine(engine).filter(|_| engine != SiteEngine::Kafka) {
        return Err(Error::unsupported(format!("a second site for {content} is not supported"))
            .detail(format!("Site \"{}\" already uses this engine.", other.name)));
    }
    catalog.services.insert(name.into(), site);
    Ok(())
}

pub(crate) fn alter_site(catalog: &mut Catalog, name: &str, changes: &[OptionChange]) -> Result<()> {
    let site = match catalog.services.get_mut(name) {
        Some(site) => site,
        None => {
            let id = catalog.placement().site_named(name)?;
            catalog.sites.get_mut(&id).ok_or_else(|| Error::internal(format!("site {id} does not exist")))?
        }
    };
    if site.engine == SiteEngine::Embedded {
        return Err(invalid("cannot change the options of an embedded site")
            .hint("Use MOVE FRAGMENT … TO … to move its rows to another site."));
    }
    let site = Arc::make_mut(site);
    for change in changes {
        let (option, value) = match change {
            OptionChange::Add(option, value) | OptionChange::Set(option, value) => (option, Some(value)),
            OptionChange::Drop(option) => (option, None),
        };
        if site.engine == SiteEngine::S3 && option == "prefix" {
            return Err(invalid(
                "cannot change option \"prefix\" because it determines the location of stored objects",
            ));
        }
        match (change, site.options.contains_key(option)) {
            (OptionChange::Add(..), true) => {
                return Err(Error::new(
                    ErrorKind::DuplicateObject,
                    format!("option \"{option}\" provided more than once"),
                )
                .hint(format!("Use OPTIONS (SET {option} '…') to change it.")));
            }
            (OptionChange::Set(..) | OptionChange::Drop(_), false) => {
                return Err(Error::new(ErrorKind::UndefinedObject, format!("option \"{option}\" not found")));
            }
            _ => {}
        }
        match value {
            Some(value) => site.options.insert(option.clone(), value.clone()),
            None => site.options.remove(option),
        };
    }
    check_options(site.engine, &site.options)
}

pub(crate) fn drop_site(catalog: &mut Catalog, name: &str) -> Result<()> {
    if catalog.services.remove(name).is_some() {
        return check_no_topics_on(catalog, name);
    }
    let id = catalog.placement().site_named(name)?;
    catalog.sites.check_not_group_member(name)?;
    let stored_fragments: Vec<String> = catalog
        .tables
        .values()
        .flat_map(|t| {
            t.fragments
                .iter()
                .filter(|f| f.all_replicas().any(|replica_site| replica_site == id))
                .map(|f| format!("fragment {}", f.name))
        })
        .collect();
    if !stored_fragments.is_empty() {
        return Err(Error::new(
            ErrorKind::DependentObjects,
            format!("cannot drop site \"{name}\" because it stores fragments"),
        )
        .detail(dependencies::format_dependents(&stored_fragments))
        .hint("Drop these tables or fragments first."));
    }
    if catalog.sites.len() == 1 {
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, "cannot drop the last site"));
    }
    for allocation in catalog.allocations.values_mut() {
        allocation.sites.retain(|s| *s != id);
    }
    catalog.sites.remove(&id);
    Ok(())
}

/// Validates the options of a site as far as possible without connecting to it. The remaining checks run when the site
/// is opened.
fn check_options(engine: SiteEngine, options: &BTreeMap<String, String>) -> Result<()> {
    match engine {
        SiteEngine::Embedded => {
            for (option, value) in options {
                if option != Site::NODE {
                    return Err(invalid(format!("unrecognized site option \"{option}\"")).detail(
                        "The only option of an embedded site is \"node\", which names the cluster node that hosts it.",
                    ));
                }
                if value.parse::<u16>().is_err() {
                    return Err(invalid(format!("invalid node ID \"{value}\""))
                        .hint("Use SELECT node FROM atoll.nodes to list the nodes."));
                }
            }
        }
        // The other options are validated when the site is opened.
        SiteEngine::Postgres | SiteEngine::Mysql => {
            if !options.contains_key("url") {
                return Err(invalid(format!("option \"url\" is required for engine {}", engine.name()))
                    .hint(format!("Specify OPTIONS (url '{}://user:password@host/database').", engine.name())));
            }
        }
        SiteEngine::Quorum => {
            GroupOptions::parse(options)?;
            GroupOptions::check_locality_options(options)?;
        }
        SiteEngine::S3 => check_s3_options(options)?,
        SiteEngine::Kafka => check_option_names(engine, options, &["url"], &[], "url 'kafka://host:9092'")?,
        SiteEngine::Redis => check_option_names(engine, options, &["url", "prefix"], &[], "url 'redis://host:6379'")?,
    }
    Ok(())
}

/// Validates the options of an S3 site, which needs either access keys or the address of an instance metadata service.
fn check_s3_options(options: &BTreeMap<String, String>) -> Result<()> {
    let example = "url 'https://host/bucket', access_key '…', secret_key '…'";
    let optional = ["session_token", "metadata_endpoint", "region", "url_style", "timeout"];
    if !options.contains_key("metadata_endpoint") {
        return check_option_names(
            SiteEngine::S3,
            options,
            &["url", "access_key", "secret_key", "prefix"],
            &optional,
            example,
        );
    }
    if let Some(key) = ["access_key", "secret_key", "session_token"].iter().find(|key| options.contains_key(**key)) {
        let message = format!("options \"metadata_endpoint\" and \"{key}\" cannot be used together");
        return Err(invalid(message));
    }
    check_option_names(SiteEngine::S3, options, &["url", "prefix"], &optional, example)
}

fn check_option_names(
    engine: SiteEngine,
    options: &BTreeMap<String, String>,
    required: &[&str],
    optional: &[&str],
    example: &str,
) -> Result<()> {
    let engine = engine.name();
    let valid_options = [required, optional].concat();
    if let Some(option) = options.keys().find(|option| !valid_options.contains(&option.as_str())) {
        return Err(invalid(format!("unrecognized site option \"{option}\""))
            .detail(format!("Valid options for engine {engine} are: {}.", valid_options.join(", "))));
    }
    match required.iter().find(|option| !options.contains_key(**option)) {
        Some(option) => Err(invalid(format!("option \"{option}\" is required for engine {engine}"))
            .hint(format!("Specify OPTIONS ({example})."))),
        None => Ok(()),
    }
}

fn check_no_topics_on(catalog: &Catalog, site: &str) -> Result<()> {
    let on_site = catalog
        .tables
        .values()
        .filter(|table| catalog.topics.broker_topic(table.id).is_some_and(|broker_topic| broker_topic.site == site));
    let lines: Vec<String> = on_site.map(|table| format!("topic {} depends on site {site}", table.name)).collect();
    if lines.is_empty() {
        Ok(())
    } else {
        Err(dependent_objects_error(&format!("site {site}"), &lines).hint("Drop these topics first."))
    }
}
