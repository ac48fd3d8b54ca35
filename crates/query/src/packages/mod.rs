//! The extensions that can be installed: those that are built in, and those whose files some node has.
//!
//! Invariants:
//! - A built-in extension hides the files of its name.
//! - All files of a package come from one node. The choice of that node does not depend on the node that asks.

mod control;
mod versions;

pub use control::Control;
pub use versions::Versions;

use crate::cron;
use atoll_model::{Error, NodeId, Result};
use atoll_ports::extensions::ExtensionFiles;
use atoll_ports::monitor::{Monitor, NodeReports};
use atoll_sql::catalog::{self, Extension};
use std::collections::BTreeMap;

/// An extension that can be installed.
#[derive(Debug)]
pub struct Package {
    /// The name of the extension.
    pub name: String,
    /// The parameters of its primary control file.
    pub control: Control,
    /// Its versions.
    pub versions: Versions,
    /// The location of its scripts.
    pub origin: Origin,
    secondary_controls: BTreeMap<String, String>,
}

/// The location of a package's scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The server itself.
    BuiltIn,
    /// The directory of a node, or of a standalone server.
    Files(Option<NodeId>),
}

impl Package {
    /// Returns a built-in extension.
    pub fn built_in(name: &str) -> Option<Package> {
        catalog::available_extensions().find(|own| own.name == name).map(Package::of_built_in)
    }

    /// Looks up an extension, in the directories of all nodes unless it is built in.
    ///
    /// # Errors
    /// 22023 for an invalid name, 0A000 if no node has the extension, and the errors of reading its control file.
    pub async fn find(monitor: &dyn Monitor, name: &str) -> Result<Package> {
        check_extension_name(name)?;
        if let Some(package) = Package::built_in(name) {
            return Ok(package);
        }
        let reports = monitor.extension_files(Some(name)).await;
        if let Some((node, files)) = choose(&reports).remove(name) {
            return Package::of_files(node, files);
        }
        if let Some(error) = reports.values().flatten().find_map(|report| report.as_ref().err()) {
            return Err(error.clone());
        }
        let error = Error::unsupported(format!("extension \"{name}\" is not available")).hint(
            "The view pg_available_extensions lists the extensions that can be installed. To add one that is written \
             in SQL, copy its files to the server's extension_directory.",
        );
        Err(match reports.iter().find_map(|(node, report)| node.zip(report.as_ref().err())) {
            Some((node, reason)) => error.detail(format!("Node {} was not searched: {}.", node.0, reason.name())),
            None => error,
        })
    }

    /// Returns all extensions, except those whose control files are invalid.
    pub async fn all(monitor: &dyn Monitor) -> Vec<Package> {
        let reports = monitor.extension_files(None).await;
        let mut found = choose(&reports);
        let mut all = Vec::new();
        for extension in catalog::available_extensions() {
            found.remove(extension.name);
            all.push(Package::of_built_in(extension));
        }
        all.extend(found.into_values().filter_map(|(node, files)| Package::of_files(node, files).ok()));
        all
    }

    /// Returns the parameters of a version.
    ///
    /// # Errors
    /// Those of [`Control::parse`], for the version's secondary control file.
    pub fn control_of(&self, version: &str) -> Result<Control> {
        match self.secondary_controls.get(version) {
            Some(text) => self.control.overridden_by(&format!("{}--{version}.control", self.name), text),
            None => Ok(self.control.clone()),
        }
    }

    fn of_built_in(extension: &Extension) -> Package {
        let is_fixed = catalog::is_always_installed(extension.name);
        let is_cron = extension.name == cron::EXTENSION;
        let control = Control {
            default_version: Some(extension.version.to_owned()),
            comment: Some(extension.description.to_owned()),
            schema: is_fixed.then_some("pg_catalog").or(is_cron.then_some(cron::SCHEMA)).map(str::to_owned),
            relocatable: !is_fixed && !is_cron,
            trusted: !is_cron,
            requires: extension.requires().iter().map(|name| (*name).to_owned()).collect(),
            ..Control::default()
        };
        Package {
            name: extension.name.to_owned(),
            control,
            versions: Versions::new(&[extension.version.to_owned()]),
            origin: Origin::BuiltIn,
            secondary_controls: BTreeMap::new(),
        }
    }

    fn of_files(node: Option<NodeId>, files: &ExtensionFiles) -> Result<Package> {
        Ok(Package {
            name: files.name.clone(),
            control: Control::parse(&files.name, &files.control)?,
            versions: Versions::new(&files.scripts),
            origin: Origin::Files(node),
            secondary_controls: files.secondary_controls.clone(),
        })
    }
}

/// Chooses the first of the nodes that have the most scripts of each extension. A new release adds a script, so it is
/// found as soon as one node has it.
fn choose(reports: &NodeReports<Result<Vec<ExtensionFiles>>>) -> BTreeMap<&str, (Option<NodeId>, &ExtensionFiles)> {
    let mut chosen: BTreeMap<&str, (Option<NodeId>, &ExtensionFiles)> = BTreeMap::new();
    for (node, report) in reports {
        let Ok(Ok(extensions)) = report else { continue };
        for files in extensions {
            let best = chosen.entry(files.name.as_str()).or_insert((*node, files));
            if files.scripts.len() > best.1.scripts.len() {
                *best = (*node, files);
            }
        }
    }
    chosen
}

/// Checks that the name of an extension can be a part of a file's name.
///
/// # Errors
/// 22023.
pub fn check_extension_name(name: &str) -> Result<()> {
    let Some(rule) = broken_rule(name) else { return Ok(()) };
    Err(Error::invalid_value(format!("invalid extension name: \"{name}\"")).detail(format!("Extension names {rule}.")))
}

/// Like [`check_extension_name`], for a version.
///
/// # Errors
/// 22023.
pub fn check_version_name(name: &str) -> Result<()> {
    let Some(rule) = broken_rule(name) else { return Ok(()) };
    let message = format!("invalid extension version name: \"{name}\"");
    Err(Error::invalid_value(message).detail(format!("Version names {rule}.")))
}

fn broken_rule(name: &str) -> Option<&'static str> {
    let rules = [
        (name.is_empty(), "must not be empty"),
        (name.contains("--"), "must not contain \"--\""),
        (name.starts_with('-') || name.ends_with('-'), "must not begin or end with \"-\""),
        (name.contains(['/', '\\']), "must not contain directory separator characters"),
    ];
    rules.into_iter().find_map(|(is_broken, rule)| is_broken.then_some(rule))
}
