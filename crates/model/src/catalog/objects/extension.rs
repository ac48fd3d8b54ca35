//! Installed extensions and their members.
//!
//! Invariant: an extension is installed at most once in each database. The catalog has the objects that its scripts
//! have created, but not those that are built into the `sql` crate.

use crate::{AccessEntry, ColumnId, RelationId, RelationName};
use serde::{Deserialize, Serialize};

/// The extensions whose most used functions exist in `public` without CREATE EXTENSION.
pub const PRELOADED_EXTENSIONS: [&str; 2] = ["pgcrypto", "uuid-ossp"];

/// An installed extension.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extension {
    /// The extension's ID.
    pub id: RelationId,
    /// The name, with the schema that holds the extension's objects.
    pub name: RelationName,
    /// The installed version, unless the extension consists only of built-in objects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<ExtensionVersion>,
}

impl Extension {
    /// Returns the extensions that this one requires.
    pub fn requires(&self) -> &[RelationId] {
        self.version.as_ref().map(|version| version.requires.as_slice()).unwrap_or_default()
    }
}

/// What the catalog keeps from the control file of an installed version. The files are not needed afterwards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtensionVersion {
    /// The name of the version.
    pub name: String,
    /// True if the extension can move to another schema.
    pub relocatable: bool,
    /// The extensions that it requires.
    pub requires: Vec<RelationId>,
    /// Those of them that must stay in their schemas.
    pub no_relocate: Vec<RelationId>,
}

/// The membership of an object in an extension.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtensionMember {
    /// The extension.
    pub extension: RelationId,
    /// Present for a table or sequence whose contents a dump includes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub configuration: Option<ConfigurationTable>,
    /// The access lists that the extension's scripts have set, each with its column unless it is that of the object.
    /// They name roles by their [keys](crate::Role::key), and those roles may have been dropped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub initial_privileges: Vec<(Option<ColumnId>, Vec<AccessEntry>)>,
}

impl ExtensionMember {
    /// Returns a membership without further properties.
    pub fn of(extension: RelationId) -> Self {
        ExtensionMember { extension, configuration: None, initial_privileges: Vec::new() }
    }
}

/// The result of `pg_extension_config_dump`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigurationTable {
    /// Orders the configuration tables of an extension.
    pub position: u32,
    /// The WHERE clause that selects the rows to dump. It is empty for all rows.
    pub condition: String,
}
