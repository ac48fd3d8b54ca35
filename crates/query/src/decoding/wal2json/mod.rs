//! The output plugin `wal2json`, which describes the changes of any table in JSON. It follows version 2.6.
//!
//! Invariant: a complete message is valid JSON, also for the names and defaults that the original does not escape.

mod json;
mod options;
mod source;
mod version1;
mod version2;

use super::plugin::Plugin;
use crate::access::Identity;
use atoll_model::Result;
use atoll_ports::replication::PluginOption;
use options::{FormatVersion, Options};
use source::Source;
use version1::Version1;
use version2::Version2;

/// Starts the encoder of the format that the options ask for.
pub(super) fn start(options: &[PluginOption], identity: &Identity) -> Result<Box<dyn Plugin>> {
    let source = Source::new(Options::parse(options)?, identity);
    let plugin: Box<dyn Plugin> = match source.options.version {
        FormatVersion::One => Box::new(Version1::new(source)),
        FormatVersion::Two => Box::new(Version2::new(source)),
    };
    Ok(plugin)
}
