//! Parses and prints the values of table options.
//!
//! Invariant: a printed value parses to the same value.

use crate::text::{Interval, parse_bool, parse_interval};
use crate::{Catalog, Error, Lifetime, Result, SiteId, Topology, name_in_option, names_in_option, quote, split_option};
use std::borrow::Cow;

/// Quotes an identifier if it needs quotes. That depends on the keywords, which only the parser knows.
pub type QuoteName = fn(&str) -> Cow<'_, str>;

/// The syntax of an option whose values have the type `T`.
pub(super) trait Format<T> {
    fn parse(&self, name: &str, text: &str, catalog: &Catalog) -> Result<T>;

    /// Returns the value as an SQL literal.
    fn print(&self, value: &T, catalog: &Catalog, quote_name: QuoteName) -> String;
}

/// One of several words, each with its value.
impl<T: Clone + PartialEq, const N: usize> Format<T> for [(&str, T); N] {
    fn parse(&self, name: &str, text: &str, _: &Catalog) -> Result<T> {
        let found = self.iter().find(|(word, _)| word.eq_ignore_ascii_case(text));
        found.map(|(_, value)| value.clone()).ok_or_else(|| {
            let words: Vec<&str> = self.iter().map(|(word, _)| *word).collect();
            invalid_value(name, text).detail(format!("Valid values: {}.", words.join(", ")))
        })
    }

    fn print(&self, value: &T, _: &Catalog, _: QuoteName) -> String {
        let (word, _) = self.iter().find(|(_, own)| own == value).expect("the definition lists every value");
        quote::string(word)
    }
}

/// An integer from 1 to a maximum.
pub(super) struct Count(pub(super) u32);

impl Format<u32> for Count {
    fn parse(&self, name: &str, text: &str, _: &Catalog) -> Result<u32> {
        let Count(max) = *self;
        let count = text.trim().parse::<u32>().ok().filter(|count| (1..=max).contains(count));
        count.ok_or_else(|| invalid_value(name, text).detail(format!("Valid values are integers between 1 and {max}.")))
    }

    fn print(&self, value: &u32, _: &Catalog, _: QuoteName) -> String {
        value.to_string()
    }
}

/// A format that needs no catalog.
pub(super) struct Plain<T> {
    parse: fn(&str, &str) -> Result<T>,
    print: fn(&T, QuoteName) -> String,
}

impl<T> Format<T> for Plain<T> {
    fn parse(&self, name: &str, text: &str, _: &Catalog) -> Result<T> {
        (self.parse)(name, text)
    }

    fn print(&self, value: &T, _: &Catalog, quote_name: QuoteName) -> String {
        (self.print)(value, quote_name)
    }
}

pub(super) const BOOLEAN: Plain<bool> = Plain { parse: parse_boolean, print: |value, _| value.to_string() };
/// An interval in whole seconds, or `none`.
pub(super) const SECONDS: Plain<Option<u64>> = Plain { parse: parse_seconds, print: |value, _| print_seconds(*value) };
pub(super) const LIFETIME: Plain<Lifetime> = Plain { parse: parse_lifetime, print: |value, _| print_lifetime(*value) };
/// Any text. The code that uses it validates it.
pub(super) const TEXT: Plain<String> =
    Plain { parse: |_, text| Ok(text.to_owned()), print: |text, _| quote::string(text) };
pub(super) const NAME: Plain<String> =
    Plain { parse: |_, text| Ok(name_in_option(text)), print: |name, quote_name| quote::string(&quote_name(name)) };
/// A name, or `none`.
pub(super) const NAME_OR_NONE: Plain<Option<String>> = Plain {
    parse: |_, text| Ok((!text.trim().eq_ignore_ascii_case("none")).then(|| name_in_option(text))),
    print: |name, quote_name| match name.as_deref() {
        None => quote::string("none"),
        Some("none") => quote::string(&quote::identifier("none")),
        Some(name) => quote::string(&quote_name(name)),
    },
};
/// The name of a region, or `none`.
pub(super) const REGION: Plain<Option<String>> = Plain {
    parse: |_, text| Ok(Some(name_in_option(text)).filter(|name| name != "none")),
    print: |name, _| quote::string(name.as_deref().unwrap_or("none")),
};
pub(super) const SITES: Plain<Vec<String>> =
    Plain { parse: parse_sites, print: |names, quote_name| print_names(names, quote_name) };
pub(super) const COLUMNS: Plain<Vec<String>> = Plain {
    parse: |name, text| quote::split_identifiers(text).ok_or_else(|| invalid_value(name, text)),
    print: |names, quote_name| print_names(names, quote_name),
};

fn parse_seconds(name: &str, text: &str) -> Result<Option<u64>> {
    if text.eq_ignore_ascii_case("none") {
        return Ok(None);
    }
    let span @ Interval { months, days, micros } = parse_interval(text)?;
    let seconds = (i64::from(months) * 30 + i64::from(days)) * 86_400 + micros / 1_000_000;
    match u64::try_from(seconds) {
        Ok(seconds) if seconds > 0 && span.is_finite() => Ok(Some(seconds)),
        _ => Err(invalid_value(name, text)
            .detail("The value must be none or an interval of at least one second, such as '7 days'.")),
    }
}

fn print_seconds(seconds: Option<u64>) -> String {
    let Some(seconds) = seconds else { return quote::string("none") };
    quote::string(&in_largest_unit(seconds))
}

fn in_largest_unit(seconds: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds.is_multiple_of(*length)).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / length)
}

/// Unlike [`parse_seconds`], keeps the months, because 30 days for each would delete rows early.
fn parse_lifetime(name: &str, text: &str) -> Result<Lifetime> {
    const MAX_YEARS: u32 = 500;
    let Interval { months, days, micros } = parse_interval(text)?;
    let months = u32::try_from(months).ok().filter(|months| *months <= MAX_YEARS * 12);
    let seconds = u64::try_from(i64::from(days) * 86_400 + micros / 1_000_000).ok();
    let seconds = seconds.filter(|seconds| *seconds <= u64::from(MAX_YEARS) * 366 * 86_400 && micros % 1_000_000 == 0);
    months.zip(seconds).map(|(months, seconds)| Lifetime { months, seconds }).ok_or_else(|| {
        invalid_value(name, text)
            .detail(format!("The value must be between 0 and {MAX_YEARS} years, in whole seconds."))
    })
}

fn print_lifetime(lifetime: Lifetime) -> String {
    quote::string(&match lifetime {
        Lifetime { months: 0, seconds } => in_largest_unit(seconds),
        Lifetime { months, seconds: 0 } => format!("{months} mon"),
        Lifetime { months, seconds } => format!("{months} mon {}", in_largest_unit(seconds)),
    })
}

fn print_names(names: &[String], quote_name: QuoteName) -> String {
    let names: Vec<_> = names.iter().map(|name| quote_name(name)).collect();
    quote::string(&names.join(", "))
}

fn parse_sites(name: &str, text: &str) -> Result<Vec<String>> {
    let sites = names_in_option(text, ",");
    for (position, site) in sites.iter().enumerate() {
        if site.is_empty() {
            return Err(invalid_value(name, text)
                .detail("The value must be a comma-separated list of site names, such as 'a, b'."));
        }
        if sites[..position].contains(site) {
            return Err(Error::invalid_value(format!("site \"{site}\" specified more than once")));
        }
    }
    Ok(sites)
}

/// The name of a topology, or its edges.
pub(super) struct SiteGraph;

impl Format<Topology> for SiteGraph {
    fn parse(&self, name: &str, text: &str, catalog: &Catalog) -> Result<Topology> {
        let edge = |edge: &str| match names_in_option(edge, "->").as_slice() {
            [from, to] if !from.is_empty() && !to.is_empty() && from != to => {
                Ok((catalog.placement().site_named(from)?, catalog.placement().site_named(to)?))
            }
            _ => Err(invalid_value(name, text)
                .detail("Valid values: mesh, ring, star, or a list of edges between sites, such as 'a -> b, b -> a'.")),
        };
        Ok(match text.trim().to_lowercase().as_str() {
            "mesh" => Topology::Mesh,
            "ring" => Topology::Ring,
            "star" => Topology::Star,
            _ => Topology::Edges(split_option(text, ",").into_iter().map(edge).collect::<Result<_>>()?),
        })
    }

    fn print(&self, value: &Topology, catalog: &Catalog, quote_name: QuoteName) -> String {
        quote::string(&topology_text(value, catalog, quote_name))
    }
}

/// Returns the value of the option `topology`.
pub fn topology_text(topology: &Topology, catalog: &Catalog, quote_name: QuoteName) -> String {
    let site = |id: &SiteId| quote_name(&catalog.sites().name_of(*id)).into_owned();
    match topology {
        Topology::Mesh => "mesh".to_owned(),
        Topology::Ring => "ring".to_owned(),
        Topology::Star => "star".to_owned(),
        Topology::Edges(edges) => {
            let edges: Vec<_> = edges.iter().map(|(from, to)| format!("{} -> {}", site(from), site(to))).collect();
            edges.join(", ")
        }
    }
}

/// Parses a boolean option of any kind of object.
///
/// # Errors
/// `InvalidParameterValue`.
pub fn parse_boolean(name: &str, text: &str) -> Result<bool> {
    parse_bool(text)
        .map_err(|_| Error::invalid_value(format!("invalid value for boolean option \"{name}\": \"{text}\"")))
}

/// Returns the error for an option that does not exist.
pub fn unrecognized(name: &str) -> Error {
    Error::invalid_value(format!("unrecognized parameter \"{name}\""))
}

fn invalid_value(name: &str, text: &str) -> Error {
    Error::invalid_value(format!("invalid value for option \"{name}\": \"{text}\""))
}
