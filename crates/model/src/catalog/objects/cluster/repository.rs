//! Repositories: the directories and buckets that hold backups and the change log.
//!
//! Invariant: no error or `Debug` output shows the value of an option, because it may be a credential.

use crate::{Error, ErrorKind, OptionChange, RelationId, Result, text};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The options that only a named repository has.
const POLICY_OPTIONS: [&str; 6] = ["every", "keep", "log", "max_log", "fence", "standby_keep"];
const BUCKET_OPTIONS: [&str; 8] =
    ["access_key", "secret_key", "session_token", "metadata_endpoint", "prefix", "region", "url_style", "timeout"];

const DEFAULT_PREFIX: &str = "atoll-backups";
const DEFAULT_MAX_LOG: u64 = 10 << 30;
const DEFAULT_STANDBY_KEEP: Duration = Duration::from_secs(7 * 24 * 3600);

/// A location for backups, with its schedule and retention.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Repository {
    /// The repository's ID, or 0 if it is not in the catalog.
    pub id: RelationId,
    /// The repository's name, or its location if it is not in the catalog.
    pub name: String,
    /// The `OPTIONS (…)` clause.
    pub options: BTreeMap<String, String>,
}

/// A change to the catalog's repositories.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RepositoryChange {
    /// CREATE REPOSITORY
    Create {
        /// The repository's name.
        name: String,
        /// Its options, as changes to an empty list.
        options: Vec<OptionChange>,
    },
    /// ALTER REPOSITORY
    Alter {
        /// The repository's name.
        name: String,
        /// The changes to its options.
        changes: Vec<OptionChange>,
    },
    /// DROP REPOSITORY. The stored objects remain.
    Drop {
        /// The repository's name.
        name: String,
    },
}

impl Repository {
    /// Describes a location that is not in the catalog.
    ///
    /// # Errors
    /// `InvalidParameterValue` if the URL or an option is invalid.
    pub fn at(url: &str, mut options: BTreeMap<String, String>) -> Result<Repository> {
        if let Some(option) = POLICY_OPTIONS.iter().chain(&["url"]).find(|option| options.contains_key(**option)) {
            return Err(invalid(format!("option \"{option}\" is only valid in CREATE REPOSITORY")));
        }
        options.insert("url".to_owned(), url.to_owned());
        let repository = Repository { id: RelationId(0), name: String::new(), options };
        repository.check()?;
        Ok(Repository { name: repository.location(), ..repository })
    }

    /// Returns the path of the directory, or `None` for a bucket.
    pub fn directory(&self) -> Option<&str> {
        let url = self.option("url")?;
        Some(url.strip_prefix("file://").unwrap_or(url)).filter(|path| path.starts_with('/'))
    }

    /// Returns the prefix of the keys in a bucket.
    pub fn prefix(&self) -> &str {
        self.option("prefix").unwrap_or(DEFAULT_PREFIX)
    }

    /// Returns the directory, or the bucket's URL and prefix, without credentials.
    pub fn location(&self) -> String {
        if let Some(directory) = self.directory() {
            return format!("/{}", directory.trim_matches('/'));
        }
        let (scheme, rest) = self.option("url").and_then(|url| url.split_once("://")).unwrap_or_default();
        let bucket = rest.rsplit('@').next().and_then(|rest| rest.split(['?', '#']).next()).unwrap_or_default();
        format!("{scheme}://{}/{}", bucket.trim_end_matches('/'), self.prefix())
    }

    /// Returns true if both name the same directory or keys, however their slashes are spelled.
    pub fn has_location_of(&self, other: &Repository) -> bool {
        normalize_prefix(&self.location()) == normalize_prefix(&other.location())
    }

    /// Returns the interval between scheduled backups.
    pub fn every(&self) -> Option<Duration> {
        self.option("every").and_then(parse_duration)
    }

    /// Returns how far back the repository must be able to restore. `None` keeps everything.
    pub fn keep(&self) -> Option<Duration> {
        self.option("keep").and_then(parse_duration)
    }

    /// Returns true if the change log is archived in this repository.
    pub fn is_logged(&self) -> bool {
        self.option("log").is_some_and(|value| text::parse_bool(value).unwrap_or(false))
    }

    /// Returns true if the repository's objects are encrypted. The keys are in each node's configuration.
    pub fn is_encrypted(&self) -> bool {
        self.option("encrypted").is_some_and(|value| text::parse_bool(value).unwrap_or(false))
    }

    /// Returns the maximum size in bytes of the unarchived change log at one participant.
    pub fn max_log(&self) -> u64 {
        self.option("max_log").and_then(parse_size).unwrap_or(DEFAULT_MAX_LOG)
    }

    /// Returns true if the primary may commit only while it can confirm that no standby has been promoted.
    pub fn has_strict_fence(&self) -> bool {
        self.is_logged() && self.option("fence") == Some("strict")
    }

    /// Returns how much longer than [`keep`](Repository::keep) the log is retained for a standby that needs it.
    pub fn standby_keep(&self) -> Duration {
        self.option("standby_keep").and_then(parse_duration).unwrap_or(DEFAULT_STANDBY_KEEP)
    }

    pub(crate) fn needs_format_13(&self) -> bool {
        self.option("fence").or(self.option("standby_keep")).is_some()
    }

    fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    /// Validates the options as far as possible without I/O.
    pub(crate) fn check(&self) -> Result<()> {
        let is_bucket = self.option("url").is_some_and(|url| url.starts_with("https://") || url.starts_with("http://"));
        if !is_bucket && self.directory().is_none() {
            return Err(invalid("the URL of a repository must be an absolute path or the address of a bucket".into())
                .hint("Use a URL such as '/mnt/backups' or 'https://host/bucket'."));
        }
        let valid = [&["url", "encrypted"][..], &POLICY_OPTIONS[..], if is_bucket { &BUCKET_OPTIONS[..] } else { &[] }]
            .concat();
        for (name, value) in &self.options {
            let expected = match name.as_str() {
                name if !valid.contains(&name) => {
                    return Err(invalid(format!("unrecognized repository option \"{name}\""))
                        .detail(format!("Valid options for this URL are: {}.", valid.join(", "))));
                }
                "fence" if !matches!(value.as_str(), "strict" | "lenient") => "'strict' or 'lenient'",
                "every" | "keep" | "standby_keep" if parse_duration(value).is_none() => {
                    "an interval of at least 1 second"
                }
                "log" | "encrypted" if text::parse_bool(value).is_err() => "a Boolean value",
                "max_log" if parse_size(value).is_none() => "a size such as '10GB'",
                _ => continue,
            };
            return Err(invalid(format!("option \"{name}\" requires {expected}")));
        }
        let credentials = ["access_key", "secret_key", "metadata_endpoint"].map(|name| self.option(name).is_some());
        if is_bucket && !matches!(credentials, [true, true, false] | [false, false, true]) {
            return Err(invalid("a bucket requires one kind of credentials".into())
                .hint("Specify the options access_key and secret_key, or else metadata_endpoint."));
        }
        Ok(())
    }
}

impl fmt::Debug for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Repository").field("id", &self.id).field("name", &self.name).finish_non_exhaustive()
    }
}

/// Returns a path without empty and `.` segments, with a slash after each remaining one.
pub fn normalize_prefix(path: &str) -> String {
    path.split('/').filter(|segment| !matches!(*segment, "" | ".")).flat_map(|segment| [segment, "/"]).collect()
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, message)
}

pub(super) fn parse_duration(value: &str) -> Option<Duration> {
    let micros = i64::try_from(text::parse_interval(value).ok()?.length()).ok()?;
    (micros >= 1_000_000).then(|| Duration::from_micros(micros.unsigned_abs()))
}

pub(super) fn parse_size(value: &str) -> Option<u64> {
    let (number, unit) = value.split_at(value.find(|c: char| !c.is_ascii_digit())?);
    let power = ["B", "kB", "MB", "GB", "TB"].iter().position(|name| name.eq_ignore_ascii_case(unit.trim()))?;
    number.parse::<u64>().ok()?.checked_mul(1 << (10 * power)).filter(|bytes| *bytes > 0)
}

collection! {
    /// The repositories, by name.
    Repositories(BTreeMap<String, Arc<Repository>>)
}

impl Repositories {
    /// Looks up a repository by name.
    ///
    /// # Errors
    /// `UndefinedObject`.
    pub fn require(&self, name: &str) -> Result<&Arc<Repository>> {
        let missing = || Error::new(ErrorKind::UndefinedObject, format!("repository \"{name}\" does not exist"));
        self.get(name).ok_or_else(missing)
    }

    /// Returns the repository that receives the change log, if the log is on.
    pub fn logged(&self) -> Option<&Arc<Repository>> {
        self.values().find(|repository| repository.is_logged())
    }

    /// Adds or replaces a repository. No two share a location, and at most one receives the change log.
    pub(crate) fn put(&mut self, new: Repository) -> Result<()> {
        for other in self.values().filter(|other| other.id != new.id) {
            // The retention of one would remove the backups of the other.
            if other.has_location_of(&new) && !self.contains_key(&new.name) {
                let message = format!("repository \"{}\" already uses this location", other.name);
                return Err(Error::new(ErrorKind::DuplicateObject, message));
            }
            if other.is_logged() && new.is_logged() {
                return Err(Error::unsupported("only one repository can receive the change log")
                    .detail(format!("Repository \"{}\" has the option log 'on'.", other.name)));
            }
        }
        self.insert(new.name.clone(), Arc::new(new));
        Ok(())
    }
}
