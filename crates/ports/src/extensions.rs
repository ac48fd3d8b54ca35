//! The control and script files from which CREATE EXTENSION installs.
//!
//! Invariant: nodes exchange these types in an encoding that is not self-describing, so their fields never change.

use atoll_macros::dyn_async;
use atoll_model::Result;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The directory in which one node has the files of extensions.
#[dyn_async]
pub trait ExtensionDirectory: Send + Sync {
    /// Returns the files of one extension or of all. The list of all omits those whose files cannot be read.
    ///
    /// # Errors
    /// Those of reading the directory, or the control files of the named extension.
    async fn list(&self, extension: Option<&str>) -> Result<Vec<ExtensionFiles>>;

    /// Returns the contents of one of an extension's [scripts](ExtensionFiles::scripts).
    ///
    /// # Errors
    /// Fails if the file cannot be read, or is too large.
    async fn script(&self, extension: &str, versions: &str) -> Result<Vec<u8>>;
}

/// The files that one node has for an extension.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExtensionFiles {
    /// The name of the extension.
    pub name: String,
    /// The text of the primary control file.
    pub control: String,
    /// The texts of the secondary control files, by version.
    pub secondary_controls: BTreeMap<String, String>,
    /// The versions in the name of each script, such as `1.0` or `1.0--1.1`.
    pub scripts: Vec<String>,
}
