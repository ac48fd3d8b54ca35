//! Replica groups: sites with the `quorum` engine, whose members are other sites.
//!
//! Invariant: [`GroupOptions::parse`] can parse the options of every group in a catalog.

use crate::{Error, ErrorKind, NodeId, Result, Site, SiteEngine};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The parsed `OPTIONS (…)` of a replica group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupOptions {
    /// The names of the member sites. The first is the preferred leader.
    pub members: Vec<String>,
    /// The commit quorum.
    pub quorum: Quorum,
    /// The leader election policy: `seer`, `raft` or `bully`.
    pub election: String,
    /// The `patience` option: how long a member may be unresponsive while other members respond.
    pub failure_timeout: Duration,
    /// The maximum size of the log retained for a lagging member, in bytes.
    pub max_log: u64,
    /// The node whose default group this is.
    pub default_for: Option<NodeId>,
}

/// The number of members that must acknowledge a commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Quorum {
    /// More than half of the members.
    Majority,
    /// The first `failures + 1` members to respond, as in the Cabinet weighted consensus algorithm
    /// (`quorum 'cabinet'`).
    Cabinet {
        /// The number of member failures to tolerate.
        failures: usize,
    },
}

impl Quorum {
    /// Returns the quorum type's name in SQL.
    pub fn name(self) -> &'static str {
        match self {
            Quorum::Majority => "majority",
            Quorum::Cabinet { .. } => "cabinet",
        }
    }

    /// Returns the quorum size for a group of `members` members.
    pub fn size(self, members: usize) -> usize {
        match self {
            Quorum::Majority => members / 2 + 1,
            Quorum::Cabinet { failures } => failures + 1,
        }
    }
}

impl GroupOptions {
    /// The option that lists the members.
    pub const MEMBERS: &str = "members";
    /// The option that makes a group the default group of a node.
    pub const DEFAULT_FOR: &str = "default_for";
    /// The option that names the region of a regional group.
    pub const REGION: &str = "region";
    /// The option that says what a regional group survives.
    pub const SURVIVE: &str = "survive";
    /// The allowed number of members in a group. A default group may have fewer, for lack of nodes.
    pub const SIZES: RangeInclusive<usize> = 3..=15;
    const NAMES: [&str; 7] =
        [Self::MEMBERS, "quorum", "failures", "election", "patience", "max_log", Self::DEFAULT_FOR];

    /// Parses and validates the options of a group.
    ///
    /// # Errors
    /// `InvalidParameterValue`, with a description of the valid values.
    pub fn parse(options: &BTreeMap<String, String>) -> Result<GroupOptions> {
        let is_known = |option: &str| Self::NAMES.contains(&option) || [Self::REGION, Self::SURVIVE].contains(&option);
        if let Some(unknown) = options.keys().find(|option| !is_known(option)) {
            return Err(invalid(format!("unrecognized site option \"{unknown}\""))
                .detail(format!("Valid options for engine quorum are: {}.", Self::NAMES.join(", "))));
        }
        let word = |option: &str| options.get(option).map(|value| value.trim().to_lowercase());
        let node = |value: &String| value.parse().map(NodeId).map_err(|_| invalid_value(Self::DEFAULT_FOR, value));
        let default_for = options.get(Self::DEFAULT_FOR).map(node).transpose()?;
        let members = members(options.get(Self::MEMBERS), default_for.is_some())?;
        let quorum = quorum(word("quorum"), word("failures"), members.len())?;
        if default_for.is_some() && quorum != Quorum::Majority {
            return Err(invalid("a default replica group must have a majority quorum")
                .detail("The number of its members changes automatically."));
        }
        let election = word("election").unwrap_or_else(|| "seer".to_owned());
        if !["seer", "raft", "bully"].contains(&election.as_str()) {
            return Err(invalid_value("election", &election).detail("Valid values: seer, raft, bully."));
        }
        let timeout_ms =
            parse_quantity("patience", word("patience"), &[("ms", 1), ("s", 1000)], 100..=60_000, "100ms to 60s")?;
        let max_log =
            parse_quantity("max_log", word("max_log"), &[("mb", 1), ("gb", 1024)], 1..=1 << 20, "1MB to 1024GB")?;
        Ok(GroupOptions {
            quorum,
            default_for,
            members,
            election,
            failure_timeout: Duration::from_millis(timeout_ms.unwrap_or(600)),
            max_log: max_log.unwrap_or(1024) << 20,
        })
    }

    /// Formats site names as the value of the `members` option.
    pub fn format_members<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
        let is_plain = |name: &str| name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_');
        let quote = |name: &str| if is_plain(name) { name.to_owned() } else { crate::quote::identifier(name) };
        names.into_iter().map(quote).collect::<Vec<_>>().join(", ")
    }
}

/// Normalizes a name in an option value using the case-folding and quoting rules of SQL identifiers.
pub fn name_in_option(name: &str) -> String {
    let name = name.trim();
    match name.strip_prefix('"').and_then(|name| name.strip_suffix('"')) {
        Some(quoted) => quoted.replace("\"\"", "\""),
        None => name.to_ascii_lowercase(),
    }
}

/// Splits an option value at the separators outside double quotes. If a quote has no partner, none of them counts.
pub fn split_option<'v>(value: &'v str, separator: &str) -> Vec<&'v str> {
    let is_balanced = |text: &str| text.matches('"').count().is_multiple_of(2);
    let has_quotes = is_balanced(value);
    let mut parts = vec![];
    let mut start = 0;
    let mut scanned = 0;
    let mut is_quoted = false;
    for (position, _) in value.match_indices(separator) {
        is_quoted ^= has_quotes && !is_balanced(&value[scanned..position]);
        scanned = position;
        if !is_quoted {
            parts.push(&value[start..position]);
            start = position + separator.len();
        }
    }
    parts.push(&value[start..]);
    parts
}

/// Returns the normalized names in an option value.
pub fn names_in_option(value: &str, separator: &str) -> Vec<String> {
    split_option(value, separator).into_iter().map(name_in_option).collect()
}

fn members(list: Option<&String>, is_default: bool) -> Result<Vec<String>> {
    let example = "Specify OPTIONS (members 'm1, m2, m3').";
    let list = list.ok_or_else(|| invalid("option \"members\" is required for engine quorum").hint(example))?;
    let names: Vec<String> = names_in_option(list, ",");
    if names.iter().any(String::is_empty) {
        return Err(invalid_value("members", list).hint(example));
    }
    if let Some((_, duplicate)) = names.iter().enumerate().find(|(position, name)| names[..*position].contains(name)) {
        return Err(invalid(format!("site \"{duplicate}\" is named more than once")));
    }
    let (min, max) = GroupOptions::SIZES.into_inner();
    if names.len() > max || (names.len() < min && !is_default) {
        return Err(invalid(format!("a replica group must have {min} to {max} members, not {}", names.len())).hint(
            "Three members are needed to keep a quorum when one fails. For two replicas, use replication = 'all'.",
        ));
    }
    Ok(names)
}

fn quorum(kind: Option<String>, failures: Option<String>, members: usize) -> Result<Quorum> {
    match (kind.as_deref(), failures) {
        (None | Some("majority"), None) => Ok(Quorum::Majority),
        (Some("cabinet"), None) => Ok(Quorum::Cabinet { failures: 1 }),
        (None | Some("cabinet"), Some(failures)) => match (failures.parse::<usize>(), (members - 1) / 2) {
            (Ok(failures), max) if (1..=max).contains(&failures) => Ok(Quorum::Cabinet { failures }),
            (_, max) => Err(invalid_value("failures", &failures)
                .detail(format!("A group of {members} members can be configured to tolerate 1 to {max} failures."))
                .hint("Tolerating t failures requires 2t + 1 members.")),
        },
        (Some("majority"), Some(_)) => Err(invalid("option \"failures\" is only valid with quorum 'cabinet'")
            .hint("With a majority quorum, the number of members determines how many failures are tolerated.")),
        (Some(other), _) => Err(invalid_value("quorum", other).detail("Valid values: majority, cabinet.")),
    }
}

/// Parses an integer with a unit suffix and converts it to the first of `units`.
fn parse_quantity(
    option: &str,
    value: Option<String>,
    units: &[(&str, u64)],
    range: RangeInclusive<u64>,
    range_text: &str,
) -> Result<Option<u64>> {
    let Some(value) = value else { return Ok(None) };
    let read =
        |(unit, factor): &(&str, u64)| value.strip_suffix(unit)?.trim().parse::<u64>().ok()?.checked_mul(*factor);
    match units.iter().find_map(read).filter(|amount| range.contains(amount)) {
        Some(amount) => Ok(Some(amount)),
        None => Err(invalid_value(option, &value).detail(format!("Valid values: {range_text}."))),
    }
}

fn invalid_value(option: &str, value: &str) -> Error {
    invalid(format!("invalid value for option \"{option}\": \"{value}\""))
}

fn invalid(message: impl Into<std::borrow::Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, message)
}

impl Site {
    /// Returns the site's group options, or `None` if it is not a replica group.
    pub fn group(&self) -> Option<GroupOptions> {
        (self.engine == SiteEngine::Quorum).then(|| GroupOptions::parse(&self.options).ok()).flatten()
    }

    /// Returns the node whose default group this is.
    pub fn default_for(&self) -> Option<NodeId> {
        let node = self.options.get(GroupOptions::DEFAULT_FOR).filter(|_| self.engine == SiteEngine::Quorum)?;
        node.parse().ok().map(NodeId)
    }
}
