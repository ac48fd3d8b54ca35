//! The options of the method `ldap`: those of PostgreSQL, and Atoll's own for certificates and groups.

use std::fmt;

use super::options::Options;
use super::url::{self, Endpoint};

const OPTIONS: &[&str] = &[
    "ldapurl",
    "ldapserver",
    "ldapport",
    "ldapscheme",
    "ldaptls",
    "ldapcafile",
    "ldapprefix",
    "ldapsuffix",
    "ldapbasedn",
    "ldapbinddn",
    "ldapbindpasswd",
    "ldapsearchattribute",
    "ldapsearchfilter",
    "ldapgroupattribute",
    "ldapgroupbasedn",
    "ldapgroupfilter",
];
const SEARCH_OPTIONS: &[&str] =
    &["ldapbasedn", "ldapbinddn", "ldapbindpasswd", "ldapsearchattribute", "ldapsearchfilter"];

/// Finds the members of `groupOfNames`, `groupOfUniqueNames`, `posixGroup` and Active Directory's `group`.
const DEFAULT_GROUP_FILTER: &str = "(|(member=$dn)(uniqueMember=$dn)(memberUid=$username))";
/// The maximum nesting of a filter, which the LDAP client parses recursively.
const MAX_FILTER_DEPTH: usize = 16;

/// Describes how a rule checks a password at a directory.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LdapOptions {
    /// The replicas of the directory. There is at least one.
    pub servers: Vec<Endpoint>,
    /// How connections are protected.
    pub encryption: LdapEncryption,
    /// The file of the authorities that may sign the servers' certificates, or `None` for those of the system.
    pub ca_file: Option<String>,
    /// How the user's entry is found.
    pub bind: LdapBind,
    /// How the user's groups are found, if at all.
    pub groups: Option<LdapGroups>,
}

/// The protection of a connection to a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LdapEncryption {
    /// Passwords are sent in clear text.
    None,
    /// The first request starts TLS.
    StartTls,
    /// The connection begins with TLS.
    Ldaps,
}

/// The way from a user name to the name with which the password is checked.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LdapBind {
    /// The user name is put between two texts.
    Simple {
        /// The text before the user name.
        prefix: String,
        /// The text after the user name.
        suffix: String,
    },
    /// A search must find exactly one entry.
    Search {
        /// The entry at which the search starts.
        base_dn: String,
        /// How far the search descends.
        scope: LdapScope,
        /// A filter in which `$username` stands for the user name.
        filter: String,
        /// The account that searches, or `None` for an anonymous search.
        account: Option<BindAccount>,
    },
}

/// The entries that a search examines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LdapScope {
    /// The base entry.
    Base,
    /// Its children.
    OneLevel,
    /// The base entry and all of its descendants.
    Subtree,
}

/// An account in a directory.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct BindAccount {
    /// The distinguished name.
    pub dn: String,
    /// The password, which is not empty.
    pub password: String,
}

impl fmt::Debug for BindAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BindAccount").field("dn", &self.dn).finish_non_exhaustive()
    }
}

/// The source of the distinguished names of a user's groups.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LdapGroups {
    /// This attribute of the user's entry.
    Attribute(String),
    /// The entries that a search finds.
    Search {
        /// The root of the subtree that is searched.
        base_dn: String,
        /// A filter in which `$dn` stands for the user's entry, and `$username` for the user name.
        filter: String,
    },
}

/// The values that either `ldapurl` or separate options give.
struct Location {
    scheme: String,
    servers: String,
    base_dn: Option<String>,
    attribute: Option<String>,
    scope: LdapScope,
    filter: Option<String>,
}

impl LdapOptions {
    /// Interprets the options of a rule, except those that all methods have.
    ///
    /// # Errors
    /// A message about the first option that is unknown, missing, invalid or in conflict with another.
    pub fn parse(pairs: &[(String, String)]) -> Result<LdapOptions, String> {
        let mut options = Options::new(pairs, OPTIONS)?;
        let is_simple = options.contains("ldapprefix") || options.contains("ldapsuffix");
        if is_simple {
            options.forbid(SEARCH_OPTIONS, "ldapprefix or ldapsuffix")?;
        }
        let location = Location::take(&mut options)?;
        let encryption = encryption(&location.scheme, options.take("ldaptls"))?;
        let ca_file = options.take_nonempty("ldapcafile")?.map(str::to_owned);
        if ca_file.is_some() && encryption == LdapEncryption::None {
            return Err("ldapcafile requires ldapscheme=ldaps or ldaptls=1".to_owned());
        }
        let port = match options.take("ldapport") {
            Some(text) => url::parse_port(text).ok_or_else(|| format!("invalid LDAP port number: \"{text}\""))?,
            None if encryption == LdapEncryption::Ldaps => 636,
            None => 389,
        };
        let servers = location.servers.split_whitespace().map(|server| Endpoint::parse(server, port));
        let servers = servers.collect::<Option<Vec<Endpoint>>>().filter(|servers| !servers.is_empty());
        let servers = servers.ok_or("LDAP servers must have the form HOST or HOST:PORT, separated by spaces")?;
        let bind = if is_simple { simple_bind(&location, &mut options)? } else { search_bind(location, &mut options)? };
        let groups = groups(&mut options)?;
        if groups.is_some() && !bind.uses_dn() {
            return Err("groups require ldapbasedn, or an ldapprefix that begins a distinguished name".to_owned());
        }
        Ok(LdapOptions { servers, encryption, ca_file, bind, groups })
    }
}

impl LdapBind {
    /// Returns false for the forms `user@domain` and `DOMAIN\user` of Active Directory, which do not name an entry.
    pub fn uses_dn(&self) -> bool {
        match self {
            LdapBind::Simple { prefix, .. } => prefix.contains('='),
            LdapBind::Search { .. } => true,
        }
    }
}

impl Location {
    fn take(options: &mut Options<'_>) -> Result<Location, String> {
        let mut location = match options.take("ldapurl") {
            Some(text) => {
                options.forbid(&["ldapserver", "ldapscheme"], "ldapurl")?;
                // The message does not quote the URL, in which a user may have put a password.
                Location::from_url(text)
                    .ok_or("ldapurl must have the form ldap[s]://HOST/BASE?ATTRIBUTE?SCOPE?FILTER")?
            }
            None => Location {
                scheme: options.take("ldapscheme").unwrap_or("ldap").to_owned(),
                servers: options.require("ldapserver")?.to_owned(),
                base_dn: None,
                attribute: None,
                scope: LdapScope::Subtree,
                filter: None,
            },
        };
        for (name, value) in [
            ("ldapbasedn", &mut location.base_dn),
            ("ldapsearchattribute", &mut location.attribute),
            ("ldapsearchfilter", &mut location.filter),
        ] {
            if value.is_some() {
                options.forbid(&[name], "an ldapurl that has this part")?;
            } else {
                *value = options.take_nonempty(name)?.map(str::to_owned);
            }
        }
        Ok(location)
    }

    /// Parses a URL of RFC 4516 without extensions.
    fn from_url(text: &str) -> Option<Location> {
        let (scheme, authority, path) = url::split(text)?;
        let parts = path.split('?').map(url::decode).collect::<Option<Vec<String>>>()?;
        let part = |index: usize| parts.get(index).filter(|part| !part.is_empty()).cloned();
        let scope = match part(2).as_deref() {
            None | Some("base") => LdapScope::Base,
            Some("one") => LdapScope::OneLevel,
            Some("sub") => LdapScope::Subtree,
            Some(_) => return None,
        };
        (parts.len() <= 4).then(|| Location {
            scheme: scheme.to_owned(),
            servers: authority.to_owned(),
            base_dn: part(0),
            attribute: part(1),
            scope,
            filter: part(3),
        })
    }
}

fn encryption(scheme: &str, start_tls: Option<&str>) -> Result<LdapEncryption, String> {
    match (scheme, start_tls) {
        ("ldap", None | Some("0")) => Ok(LdapEncryption::None),
        ("ldap", Some("1")) => Ok(LdapEncryption::StartTls),
        ("ldaps", None | Some("0")) => Ok(LdapEncryption::Ldaps),
        ("ldaps", Some("1")) => Err("cannot use ldaptls together with the scheme ldaps".to_owned()),
        // PostgreSQL takes any other value for 0, and then sends passwords in clear text.
        ("ldap" | "ldaps", Some(_)) => Err("ldaptls must be 0 or 1".to_owned()),
        _ => Err("the LDAP scheme must be ldap or ldaps".to_owned()),
    }
}

fn simple_bind(location: &Location, options: &mut Options<'_>) -> Result<LdapBind, String> {
    if location.base_dn.is_some() || location.attribute.is_some() || location.filter.is_some() {
        return Err("cannot use an ldapurl with a search together with ldapprefix or ldapsuffix".to_owned());
    }
    Ok(LdapBind::Simple {
        prefix: options.take("ldapprefix").unwrap_or_default().to_owned(),
        suffix: options.take("ldapsuffix").unwrap_or_default().to_owned(),
    })
}

fn search_bind(location: Location, options: &mut Options<'_>) -> Result<LdapBind, String> {
    let base_dn = location.base_dn.ok_or("method \"ldap\" requires ldapbasedn, ldapprefix or ldapsuffix")?;
    let filter = match (location.attribute, location.filter) {
        (Some(_), Some(_)) => return Err("cannot use ldapsearchattribute together with ldapsearchfilter".to_owned()),
        (None, Some(filter)) => checked_filter("ldapsearchfilter", &filter, &["$username"])?,
        (Some(attribute), None) => format!("({}=$username)", checked_attribute("ldapsearchattribute", &attribute)?),
        (None, None) => "(uid=$username)".to_owned(),
    };
    let account = match (options.take_nonempty("ldapbinddn")?, options.take_nonempty("ldapbindpasswd")?) {
        (Some(dn), Some(password)) => Some(BindAccount { dn: dn.to_owned(), password: password.to_owned() }),
        (None, None) => None,
        _ => return Err("ldapbinddn and ldapbindpasswd must be used together".to_owned()),
    };
    Ok(LdapBind::Search { base_dn, scope: location.scope, filter, account })
}

fn groups(options: &mut Options<'_>) -> Result<Option<LdapGroups>, String> {
    if let Some(attribute) = options.take("ldapgroupattribute") {
        options.forbid(&["ldapgroupbasedn", "ldapgroupfilter"], "ldapgroupattribute")?;
        return Ok(Some(LdapGroups::Attribute(checked_attribute("ldapgroupattribute", attribute)?.to_owned())));
    }
    if !options.contains("ldapgroupbasedn") && !options.contains("ldapgroupfilter") {
        return Ok(None);
    }
    let base_dn = options.require("ldapgroupbasedn")?.to_owned();
    let filter = options.take("ldapgroupfilter").unwrap_or(DEFAULT_GROUP_FILTER);
    Ok(Some(LdapGroups::Search { base_dn, filter: checked_filter("ldapgroupfilter", filter, &["$dn", "$username"])? }))
}

fn checked_attribute<'a>(option: &str, name: &'a str) -> Result<&'a str, String> {
    let is_valid = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | ';'));
    if is_valid { Ok(name) } else { Err(format!("{option} must be the name of an attribute")) }
}

/// Returns a filter with its outer parentheses, which may be omitted.
fn checked_filter(option: &str, filter: &str, placeholders: &[&str]) -> Result<String, String> {
    // A filter that ignores the user would give the same entries to everyone.
    if !placeholders.iter().any(|placeholder| filter.contains(placeholder)) {
        return Err(format!("{option} must contain {}", placeholders.join(" or ")));
    }
    let filter = if filter.starts_with('(') { filter.to_owned() } else { format!("({filter})") };
    let mut depth = 0_usize;
    for (offset, character) in filter.char_indices() {
        match character {
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
        if depth > MAX_FILTER_DEPTH {
            return Err(format!("{option} is nested too deeply"));
        }
        let is_last = offset + character.len_utf8() == filter.len();
        if (depth == 0) != is_last {
            return Err(format!("{option} must be one filter with matching parentheses"));
        }
    }
    Ok(filter)
}
