//! `--site NAME=URL`: places a site that a script creates on an external server instead of in the process.
//!
//! Invariant: a URL may contain a password, so it never appears in a message or in `Debug` output. The command-line
//! parser repeats rejected values in its errors. It therefore accepts any text for `--site`, and [`Placement::of`]
//! validates the text afterwards.

use std::fmt;

use atoll_cli::client::quote_literal;

/// The unparsed value of a `--site` argument.
#[derive(Clone)]
pub struct SiteArg(String);

impl From<String> for SiteArg {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl SiteArg {
    /// Returns true if the argument names `site`.
    pub fn names_site(&self, site: &str) -> bool {
        self.0.split_once('=').is_some_and(|(name, _)| name.eq_ignore_ascii_case(site))
    }
}

impl fmt::Debug for SiteArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SiteArg(…)")
    }
}

/// An error in a `--site` argument.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SiteError {
    /// The argument does not begin with a name and an equals sign.
    #[error("--site expects NAME=URL, such as --site {example}=postgres://user:password@host/database")]
    NoName {
        /// An existing site, used in the example.
        example: String,
    },
    /// The schema has no such site.
    #[error("--site {name}: site does not exist; the available sites are {available}")]
    Unknown {
        /// The requested site.
        name: String,
        /// The existing sites.
        available: String,
    },
    /// The same site was given more than once.
    #[error("--site {0} is specified more than once")]
    Duplicate(String),
    /// The URL's scheme matches no engine.
    #[error(
        "--site {0}: URL must begin with postgres://, postgresql://, mysql://, mariadb://, kafka://, \
kafkas://, redis:// or rediss://"
    )]
    UnknownEngine(String),
}

/// A site on an external server.
struct ExternalSite {
    name: String,
    engine: &'static str,
    url: String,
}

/// The locations of a schema's sites. A site is embedded unless a server is named for it.
pub struct Placement(Vec<ExternalSite>);

impl Placement {
    /// Parses the `--site` arguments for a schema that creates the sites in `site_names`.
    ///
    /// # Errors
    /// Fails if an argument is invalid.
    pub fn of(args: &[SiteArg], site_names: &[String]) -> Result<Self, SiteError> {
        let mut external_sites: Vec<ExternalSite> = Vec::with_capacity(args.len());
        for SiteArg(text) in args {
            let (name, url) = text.split_once('=').filter(|(name, _)| is_name(name)).ok_or_else(|| {
                SiteError::NoName { example: site_names.first().cloned().unwrap_or_else(|| "NAME".to_owned()) }
            })?;
            let name = name.to_ascii_lowercase();
            if !site_names.contains(&name) {
                return Err(SiteError::Unknown { name, available: site_names.join(", ") });
            }
            if external_sites.iter().any(|other| other.name == name) {
                return Err(SiteError::Duplicate(name));
            }
            let engine = engine(url).ok_or_else(|| SiteError::UnknownEngine(name.clone()))?;
            external_sites.push(ExternalSite { name, engine, url: url.to_owned() });
        }
        Ok(Self(external_sites))
    }

    /// Returns true if all sites are embedded.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the names and engines of the sites on external servers.
    pub fn engines(&self) -> impl Iterator<Item = (&str, &'static str)> {
        self.0.iter().map(|site| (site.name.as_str(), site.engine))
    }

    /// Rewrites a CREATE SITE statement to use the site's external server. Other statements are returned unchanged.
    pub fn apply(&self, sql: String) -> String {
        let Some(site) = created_site_name(&sql).and_then(|name| self.0.iter().find(|site| site.name == name)) else {
            return sql;
        };
        format!("CREATE SITE {} ENGINE {} OPTIONS (url {})", site.name, site.engine, quote_literal(&site.url))
    }

    /// Returns each site's name with the statement that redirects the existing site to its server.
    pub fn redirect_statements(&self) -> impl Iterator<Item = (&str, String)> {
        let sql =
            |site: &ExternalSite| format!("ALTER SITE {} OPTIONS (SET url {})", site.name, quote_literal(&site.url));
        self.0.iter().map(move |site| (site.name.as_str(), sql(site)))
    }
}

/// Returns the name of the site that a statement creates, if any.
pub fn created_site_name(sql: &str) -> Option<String> {
    let mut words = sql.split_whitespace();
    let is_create_site =
        ["CREATE", "SITE"].iter().all(|word| words.next().is_some_and(|other| other.eq_ignore_ascii_case(word)));
    let mut words = words.filter(|_| is_create_site);
    let name = words.find(|word| !["IF", "NOT", "EXISTS"].iter().any(|other| other.eq_ignore_ascii_case(word)))?;
    Some(name.trim_end_matches(';').trim_matches('"').to_ascii_lowercase())
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

fn engine(url: &str) -> Option<&'static str> {
    match url.split_once("://")?.0 {
        "postgres" | "postgresql" => Some("postgres"),
        "mysql" | "mariadb" => Some("mysql"),
        "kafka" | "kafkas" => Some("kafka"),
        "redis" | "rediss" => Some("redis"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(args: &[&str]) -> Result<Placement, SiteError> {
        let args: Vec<SiteArg> = args.iter().map(|text| SiteArg::from((*text).to_owned())).collect();
        Placement::of(&args, &["beijing".to_owned(), "hongkong".to_owned()])
    }

    #[test]
    fn named_sites_are_created_on_their_servers() {
        let placement = place(&["hongkong=postgres://app:it's@h/news?sslmode=require", "Beijing=mariadb://app@b/news"])
            .expect("two sites");
        let rewrite = |sql: &str| placement.apply(sql.to_owned());
        assert_eq!(
            rewrite("CREATE SITE hongkong ENGINE embedded"),
            "CREATE SITE hongkong ENGINE postgres OPTIONS (url 'postgres://app:it''s@h/news?sslmode=require')"
        );
        assert_eq!(
            rewrite("CREATE SITE beijing ENGINE embedded"),
            "CREATE SITE beijing ENGINE mysql OPTIONS (url 'mariadb://app@b/news')"
        );
        assert_eq!(rewrite("CREATE SITE macau ENGINE embedded"), "CREATE SITE macau ENGINE embedded");
        assert_eq!(rewrite("CREATE TABLE beijing (id int)"), "CREATE TABLE beijing (id int)");
        assert_eq!(rewrite("create  site if not exists Beijing;"), rewrite("CREATE SITE beijing"));
        assert_eq!(placement.engines().collect::<Vec<_>>(), [("hongkong", "postgres"), ("beijing", "mysql")]);
        let moves: Vec<_> = placement.redirect_statements().collect();
        assert_eq!(moves[1], ("beijing", "ALTER SITE beijing OPTIONS (SET url 'mariadb://app@b/news')".to_owned()));
        assert!(place(&[]).expect("no sites").is_empty());
    }

    #[test]
    fn rejects_invalid_arguments_without_revealing_urls() {
        const SECRET: &str = "s3cret";
        let engine = || SiteError::UnknownEngine("beijing".into());
        let no_name = || SiteError::NoName { example: "beijing".into() };
        let unknown = || SiteError::Unknown { name: "macau".into(), available: "beijing, hongkong".into() };
        let cases: [(&[&str], SiteError); 7] = [
            (&["macau=postgres://app:s3cret@h/d"], unknown()),
            (&["beijing=postgres://app:s3cret@h/d", "beijing=postgres://h/d"], SiteError::Duplicate("beijing".into())),
            (&["beijing=oracle://app:s3cret@h/d"], engine()),
            (&["beijing=s3cret"], engine()),
            (&["beijing"], no_name()),
            (&["postgres://app:s3cret@h/d?sslmode=require"], no_name()),
            (&["=postgres://app:s3cret@h/d"], no_name()),
        ];
        for (args, expected) in cases {
            let Err(error) = place(args) else { panic!("argument was accepted, expected error: {expected}") };
            assert_eq!(error, expected);
            assert!(!format!("{error} {error:?}").contains(SECRET), "{error:?}");
        }
        assert!(unknown().to_string().contains("beijing, hongkong"));
        let arg = SiteArg::from(format!("beijing=postgres://app:{SECRET}@h/d"));
        assert!(!format!("{arg:?}").contains(SECRET));
    }
}
