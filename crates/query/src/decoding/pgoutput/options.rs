//! The options of `pgoutput`.

use atoll_model::quote::split_identifiers;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::replication::PluginOption;

/// The latest version of the protocol, which is that of PostgreSQL 16 to 18.
const MAX_VERSION: u32 = 4;

#[derive(Default)]
pub(super) struct Options {
    pub(super) publications: Vec<String>,
    pub(super) is_binary: bool,
    pub(super) sends_messages: bool,
    pub(super) is_local_only: bool,
}

impl Options {
    pub(super) fn parse(given: &[PluginOption]) -> Result<Self> {
        let mut options = Options::default();
        let mut version = None;
        // The requested features, each with the version that has introduced it.
        let mut features: Vec<(&str, u32)> = Vec::new();
        for (index, option) in given.iter().enumerate() {
            if given[..index].iter().any(|earlier| earlier.name == option.name) {
                return Err(Error::new(ErrorKind::Syntax, "conflicting or redundant options"));
            }
            let is = |word: &str| option.text().eq_ignore_ascii_case(word);
            match option.name.as_str() {
                "proto_version" => version = Some(option.text().parse::<u32>().map_err(|_| option.invalid())?),
                "publication_names" => {
                    let invalid = || Error::new(ErrorKind::InvalidName, "invalid publication_names syntax");
                    options.publications = split_identifiers(option.text()).ok_or_else(invalid)?;
                }
                "binary" => options.is_binary = option.flag()?,
                "messages" => options.sends_messages = option.flag()?,
                "streaming" if is("parallel") => features.push(("parallel streaming", 4)),
                "streaming" => features.extend(option.flag()?.then_some(("streaming", 2))),
                "two_phase" => features.extend(option.flag()?.then_some(("two-phase commit", 3))),
                "origin" if is("none") || is("any") => options.is_local_only = is("none"),
                "origin" => return Err(option.invalid()),
                _ => return Err(option.unknown()),
            }
        }
        let missing = |name: &str| Error::new(ErrorKind::InvalidParameterValue, format!("option \"{name}\" missing"));
        let version = version.ok_or_else(|| missing("proto_version"))?;
        if options.publications.is_empty() {
            return Err(missing("publication_names"));
        }
        if !(1..=MAX_VERSION).contains(&version) {
            let message =
                format!("client sent proto_version={version} but server only supports protocols 1 to {MAX_VERSION}");
            return Err(Error::unsupported(message));
        }
        if let Some((feature, first)) = features.into_iter().find(|(_, first)| *first > version) {
            let message =
                format!("requested proto_version={version} does not support {feature}, need {first} or higher");
            return Err(Error::new(ErrorKind::InvalidParameterValue, message));
        }
        Ok(options)
    }
}
