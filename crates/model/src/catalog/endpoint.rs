//! Endpoints: statements that are run by HTTP requests.
//!
//! Invariants: an endpoint's name is its method and path, which shares the name space of relations, as its owner and privileges are kept like theirs; no two
//! endpoints fit the same requests equally well. A request under `/data` or `/cluster` reaches an endpoint only while
//! an administrator owns it. This is checked for each request, because owners and their memberships change.

use super::{Catalog, NamedObject};
use crate::{Error, ErrorKind, RelationId, Result, SqlType};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The table of stored responses to requests with an `Idempotency-Key`. The first endpoint or the first such request
/// creates it. It is never dropped, so a recreated endpoint still finds its responses.
pub const ANSWERS: &str = "atoll.answers";

/// Longest path, in bytes.
const MAX_PATH: usize = 1024;

/// Longest text of an endpoint's statements, in bytes: the catalog is held in memory as a whole.
const MAX_BODY: usize = 1 << 20;

/// First parts of paths at which Atoll itself answers.
pub const OWN_PATHS: [&str; 12] = [
    "console",
    "query",
    "blobs",
    "tokens",
    "status",
    "health",
    "ready",
    "metrics",
    "elect-leader",
    "select-quorum",
    "timestamp",
    "openapi.json",
];

/// First path segments of the built-in routes that an administrator's endpoint may shadow.
const SHADOWABLE_PREFIXES: [&str; 2] = ["data", "cluster"];

/// Whether a path, given as its decoded segments, is under one of [`SHADOWABLE_PREFIXES`].
fn is_shadowable(segments: &[&str]) -> bool {
    matches!(segments, [first, _, ..] if SHADOWABLE_PREFIXES.contains(first))
}

/// What a request wants to do, in HTTP's words.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Method {
    /// Looks, and changes nothing.
    Get,
    /// Adds something.
    Post,
    /// Puts something in the place of what is there.
    Put,
    /// Changes a part.
    Patch,
    /// Removes something.
    Delete,
}

impl Method {
    /// All.
    pub const ALL: [Method; 5] = [Method::Get, Method::Post, Method::Put, Method::Patch, Method::Delete];

    /// Its name in HTTP.
    pub fn name(self) -> &'static str {
        match self {
            Method::Get => "GET",
            Method::Post => "POST",
            Method::Put => "PUT",
            Method::Patch => "PATCH",
            Method::Delete => "DELETE",
        }
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Method {
    type Err = Error;

    fn from_str(name: &str) -> Result<Method> {
        let known = Method::ALL.into_iter().find(|method| method.name().eq_ignore_ascii_case(name));
        known.ok_or_else(|| {
            Error::new(ErrorKind::Syntax, format!("\"{name}\" is no method of an endpoint"))
                .hint("Methods: GET, POST, PUT, PATCH, DELETE.")
        })
    }
}

/// What the client gets of the last statement's rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Returns {
    /// All, as an array.
    #[default]
    Rows,
    /// One, as an object; without one there is nothing at this path.
    Row,
    /// One with one column, which names a [blob](super::Blob): its bytes.
    Blob,
}

/// One statement of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointStatement {
    /// Its text, with `$1`, `$2` … in the place of its named parameters.
    pub sql: String,
    /// Their names, in this order.
    pub parameters: Vec<String>,
}

/// CREATE ENDPOINT, but for the relations that it needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointDefinition {
    /// Which requests it answers.
    pub method: Method,
    /// At which path: parts in braces are parameters.
    pub path: String,
    /// STATUS: of an answer without error.
    pub status: Option<u16>,
    /// RETURNS
    pub returns: Returns,
    /// What stands after AS, as it was written.
    pub body: String,
    /// Its statements.
    pub statements: Vec<EndpointStatement>,
}

/// An endpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Endpoint {
    /// Its id.
    pub id: RelationId,
    /// What was said of it.
    pub definition: EndpointDefinition,
    /// Relations that its statements name: they cannot be dropped while it stands.
    pub depends_on: Vec<RelationId>,
}

/// A part of a path.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part<'a> {
    /// Fits itself. It comes first, as it fits better.
    Text(&'a str),
    /// Fits anything.
    Parameter(&'a str),
}

fn parts(path: &str) -> impl Iterator<Item = Part<'_>> {
    path.split('/').skip(1).map(|part| match part.strip_prefix('{').and_then(|part| part.strip_suffix('}')) {
        Some(name) => Part::Parameter(name),
        None => Part::Text(part),
    })
}

impl fmt::Display for EndpointDefinition {
    /// As the statement that makes it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CREATE ENDPOINT {} '{}'", self.method, self.path.replace('\'', "''"))?;
        if let Some(status) = self.status {
            write!(f, " STATUS {status}")?;
        }
        match self.returns {
            Returns::Rows => {}
            Returns::Row => f.write_str(" RETURNS ROW")?,
            Returns::Blob => f.write_str(" RETURNS BLOB")?,
        }
        if self.statements.len() > 1 {
            let quote = if self.body.contains("$$") { "$endpoint$" } else { "$$" };
            write!(f, " AS {quote}{}{quote}", self.body)
        } else {
            write!(f, " AS {}", self.body.trim())
        }
    }
}

impl EndpointDefinition {
    /// The parameter that is the whole body of a request.
    pub const BODY: &str = "request_body";

    /// `GET /api/users/{user_id}`
    pub fn name(&self) -> String {
        endpoint_name(self.method, &self.path)
    }

    /// The names of the parameters in its path.
    pub fn path_parameters(&self) -> impl Iterator<Item = &str> {
        parts(&self.path).filter_map(|part| match part {
            Part::Parameter(name) => Some(name),
            Part::Text(_) => None,
        })
    }

    /// Whether a parameter of that name is the whole body of a request.
    pub fn is_body(&self, name: &str) -> bool {
        name == Self::BODY && self.method != Method::Get && !self.path_parameters().any(|own| own == name)
    }

    /// The type of a parameter, if its name tells.
    pub fn type_of(&self, name: &str) -> Option<SqlType> {
        self.is_body(name).then_some(SqlType::Jsonb)
    }

    /// What its path's parameters are in a request's path, if it answers there.
    pub fn fits<'r>(&self, request: &[&'r str]) -> Option<Vec<(&str, &'r str)>> {
        let mut own = parts(&self.path);
        let mut found = vec![];
        for wanted in request {
            match own.next()? {
                Part::Text(text) if text == *wanted => {}
                Part::Parameter(name) if !wanted.is_empty() => found.push((name, *wanted)),
                _ => return None,
            }
        }
        own.next().is_none().then_some(found)
    }

    /// Whether the path is under `/data` or `/cluster`, so that only an administrator may own the endpoint.
    pub fn shadows_built_in_route(&self) -> bool {
        is_shadowable(&self.path.split('/').skip(1).collect::<Vec<_>>())
    }

    /// Clients resolve `.` and `..` before they send a request, so such a path would lead them to another route.
    fn has_dot_segment(&self) -> bool {
        parts(&self.path).any(|part| matches!(part, Part::Text("." | "..")))
    }

    /// Whether there are requests that both could answer.
    pub fn overlaps(&self, other: &EndpointDefinition) -> bool {
        let fit = |(a, b)| match (a, b) {
            (Part::Text(a), Part::Text(b)) => a == b,
            _ => true,
        };
        self.method == other.method
            && parts(&self.path).count() == parts(&other.path).count()
            && parts(&self.path).zip(parts(&other.path)).all(fit)
    }

    /// # Errors
    /// 42601 for what is no path, 42P02 for a parameter in it that nobody reads, 42710 for one of Atoll's own.
    pub(super) fn check(&self) -> Result<()> {
        if self.body.len() > MAX_BODY {
            return Err(Error::new(
                ErrorKind::ProgramLimit,
                format!("an endpoint's text has {MAX_BODY} bytes at most"),
            ));
        }
        if self.returns == Returns::Blob && (self.method != Method::Get || self.status.is_some()) {
            return Err(Error::new(
                ErrorKind::InvalidObjectDefinition,
                "an endpoint that returns a blob is a GET endpoint without STATUS",
            )
            .hint("Return the blob's id, and have it fetched."));
        }
        let path = &self.path;
        let wrong = |why: &str| Err(Error::new(ErrorKind::Syntax, format!("\"{path}\" is no path: {why}")));
        if !path.starts_with('/') || path.len() > MAX_PATH {
            return wrong("it begins with a slash, and has 1024 bytes at most");
        }
        if path.contains(|c: char| c.is_whitespace() || c.is_control() || matches!(c, '?' | '#' | '%' | '\\')) {
            return wrong("it is written as it is read, without a query string");
        }
        // The check above covers the other spellings, with `%2e` or a backslash.
        if self.has_dot_segment() {
            return wrong("the segments \".\" and \"..\" are not allowed");
        }
        let mut names: Vec<&str> = vec![];
        for part in parts(path) {
            match part {
                Part::Text(text) if text.contains(['{', '}']) => {
                    return wrong("a parameter in braces is all that stands between two slashes");
                }
                Part::Parameter(name) if !is_parameter(name) => {
                    return wrong("a parameter's name has letters, digits and underscores");
                }
                Part::Parameter(name) if names.contains(&name) => return wrong("two parameters have the same name"),
                Part::Parameter(name) => names.push(name),
                Part::Text(_) => {}
            }
        }
        let is_read = |name: &&str| self.statements.iter().any(|s| s.parameters.iter().any(|other| other == name));
        if let Some(unread) = names.iter().find(|name| !is_read(name)) {
            return Err(Error::new(
                ErrorKind::UndefinedParameter,
                format!("no statement of the endpoint reads :{unread}"),
            ));
        }
        match parts(path).next() {
            Some(Part::Text(first)) if OWN_PATHS.contains(&first) => {
                Err(Error::new(ErrorKind::DuplicateObject, format!("Atoll itself answers at /{first}"))
                    .hint("Let the path begin with something else, as /api does."))
            }
            _ => Ok(()),
        }
    }
}

/// Whether this may be the name of a parameter.
fn is_parameter(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes.next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_')
        && bytes.all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

/// The name under which an endpoint is in the catalog.
pub fn endpoint_name(method: Method, path: &str) -> String {
    format!("{method} {path}")
}

impl Catalog {
    /// The endpoint of that name, if it is one.
    pub fn endpoint(&self, name: &str) -> Option<&Arc<Endpoint>> {
        match self.names.get(name)? {
            NamedObject::Endpoint(id) => self.endpoints.get(id),
            _ => None,
        }
    }

    /// The endpoints that answer at a path, which is given by its parts: those that fit best, one for each method at most.
    pub fn endpoints_at(&self, request: &[&str]) -> Vec<&Arc<Endpoint>> {
        let mut found: Vec<&Arc<Endpoint>> =
            self.endpoints.values().filter(|endpoint| self.serves(endpoint, request)).collect();
        found.sort_by_key(|endpoint| {
            let shape = parts(&endpoint.definition.path).map(|part| matches!(part, Part::Parameter(_)));
            (endpoint.definition.method, shape.collect::<Vec<_>>())
        });
        found.dedup_by_key(|endpoint| endpoint.definition.method);
        found
    }

    /// Whether an endpoint may serve a request. The check looks at the request's path, not at the endpoint's, so that
    /// `/{first}/secrets` does not capture `/data/secrets` either.
    fn serves(&self, endpoint: &Endpoint, request: &[&str]) -> bool {
        endpoint.definition.fits(request).is_some()
            && !endpoint.definition.has_dot_segment()
            && (!is_shadowable(request) || self.is_administrator(self.owner_of(endpoint.id)))
    }

    /// Why an endpoint serves no requests; `None` if it is enabled.
    pub fn disabled_reason(&self, endpoint: &Endpoint) -> Option<&'static str> {
        if endpoint.definition.has_dot_segment() {
            Some("its path contains a dot segment")
        } else if endpoint.definition.shadows_built_in_route() && !self.is_administrator(self.owner_of(endpoint.id)) {
            Some("it shadows a built-in route and its owner is not an administrator")
        } else {
            None
        }
    }

    /// A warning for each endpoint that is disabled in this catalog and was not disabled in an `earlier` one.
    pub fn newly_disabled_endpoints(&self, earlier: &Catalog) -> Vec<String> {
        let mut warnings = vec![];
        for endpoint in self.endpoints.values() {
            if let Some(reason) = self.disabled_reason(endpoint)
                && earlier.endpoints.get(&endpoint.id).is_none_or(|old| earlier.disabled_reason(old).is_none())
            {
                warnings.push(format!("endpoint {} is disabled because {reason}", endpoint.definition.name()));
            }
        }
        warnings
    }

    /// Another endpoint that fits the same requests as well as this one would.
    pub(super) fn endpoint_like(&self, new: &EndpointDefinition) -> Option<&Arc<Endpoint>> {
        let same = |a: Part<'_>, b: Part<'_>| match (a, b) {
            (Part::Parameter(_), Part::Parameter(_)) => true,
            (a, b) => a == b,
        };
        self.endpoints.values().find(|other| {
            let other = &other.definition;
            other.method == new.method
                && other.path != new.path
                && parts(&other.path).count() == parts(&new.path).count()
                && parts(&other.path).zip(parts(&new.path)).all(|(a, b)| same(a, b))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CatalogCommand;

    fn definition(method: Method, path: &str) -> EndpointDefinition {
        let parameters = ["x", "y", "id", "name"].map(str::to_owned).to_vec();
        EndpointDefinition {
            method,
            path: path.to_owned(),
            status: None,
            returns: Returns::Rows,
            body: "SELECT 1".to_owned(),
            statements: vec![EndpointStatement { sql: "SELECT 1".to_owned(), parameters }],
        }
    }

    fn create(catalog: &Catalog, method: Method, path: &str) -> Result<Catalog> {
        let definition = Box::new(definition(method, path));
        catalog.apply(&CatalogCommand::CreateEndpoint { definition, depends_on: vec![], replace: false })
    }

    #[test]
    fn the_path_that_says_more_is_taken() -> Result<()> {
        let mut catalog = Catalog::initial();
        for path in ["/a/{x}/{y}", "/a/b/{y}", "/a/{x}/c", "/a", "/"] {
            catalog = create(&catalog, Method::Get, path)?;
        }
        catalog = create(&catalog, Method::Post, "/a/{x}/{y}")?;
        let at = |request: &[&str]| -> Vec<String> {
            catalog.endpoints_at(request).iter().map(|endpoint| endpoint.definition.name()).collect()
        };
        assert_eq!(at(&["a", "b", "c"]), ["GET /a/b/{y}", "POST /a/{x}/{y}"]);
        assert_eq!(at(&["a", "x", "c"]), ["GET /a/{x}/c", "POST /a/{x}/{y}"]);
        assert_eq!(at(&["a", "x", "y"]), ["GET /a/{x}/{y}", "POST /a/{x}/{y}"]);
        assert_eq!(at(&["a"]), ["GET /a"]);
        assert_eq!(at(&[""]), ["GET /"]);
        assert!(at(&["a", ""]).is_empty() && at(&["a", "", "y"]).is_empty() && at(&["b"]).is_empty());
        let found = catalog.endpoints_at(&["a", "x", "c"]);
        assert_eq!(found[0].definition.fits(&["a", "x", "c"]), Some(vec![("x", "x")]));
        Ok(())
    }

    #[test]
    fn what_cannot_be_a_path_is_refused() -> Result<()> {
        let catalog = create(&Catalog::initial(), Method::Get, "/users/{id}")?;
        for (path, kind) in [
            ("users", ErrorKind::Syntax),
            ("/a b", ErrorKind::Syntax),
            ("/a?b", ErrorKind::Syntax),
            ("/a/../query", ErrorKind::Syntax),
            ("/./a", ErrorKind::Syntax),
            ("/a/..", ErrorKind::Syntax),
            ("/a/%2e%2E/query", ErrorKind::Syntax),
            ("/a/.%2e/query", ErrorKind::Syntax),
            ("/a\\..\\query", ErrorKind::Syntax),
            ("/a/{}", ErrorKind::Syntax),
            ("/a/{1}", ErrorKind::Syntax),
            ("/a/b{x}", ErrorKind::Syntax),
            ("/a/{x}/{x}", ErrorKind::Syntax),
            ("/metrics/{x}", ErrorKind::DuplicateObject),
            ("/users/{id}", ErrorKind::DuplicateObject),
            ("/users/{name}", ErrorKind::DuplicateObject),
        ] {
            assert_eq!(create(&catalog, Method::Get, path).map_err(|e| e.kind()).err(), Some(kind), "{path}");
        }
        Ok(())
    }

    #[test]
    fn a_stored_endpoint_with_a_dot_segment_is_disabled_and_can_be_dropped() -> Result<()> {
        let initial = Catalog::initial();
        let mut catalog = create(&initial, Method::Get, "/.well-known/a..b")?;
        assert!(catalog.newly_disabled_endpoints(&initial).is_empty());

        // Earlier releases accepted this path.
        let (id, definition) = (RelationId(catalog.next_id), definition(Method::Post, "/a/../query"));
        catalog.names.insert(definition.name(), NamedObject::Endpoint(id));
        catalog.endpoints.insert(id, Arc::new(Endpoint { id, definition, depends_on: vec![] }));
        assert!(catalog.endpoints_at(&["a", "..", "query"]).is_empty());
        assert_eq!(
            catalog.newly_disabled_endpoints(&initial),
            ["endpoint POST /a/../query is disabled because its path contains a dot segment"]
        );
        assert!(catalog.newly_disabled_endpoints(&catalog).is_empty());
        let dropped = catalog.apply(&CatalogCommand::DropEndpoint { name: "POST /a/../query".to_owned() })?;
        assert_eq!(dropped.endpoints.len(), 1);
        Ok(())
    }

    #[test]
    fn what_a_path_says_is_read() {
        let unread = create(&Catalog::initial(), Method::Delete, "/posts/{post_id}");
        assert_eq!(unread.map_err(|e| e.kind()).err(), Some(ErrorKind::UndefinedParameter));
    }

    #[test]
    fn a_catalog_without_endpoints_can_be_read_by_earlier_versions() -> Result<()> {
        let before = Catalog::initial();
        let with = create(&before, Method::Get, "/a")?;
        let dropped = with.apply(&CatalogCommand::DropEndpoint { name: "GET /a".to_owned() })?;
        assert_eq!((before.written_format(), with.written_format(), dropped.written_format()), (2, 3, 2));
        let text = serde_json::to_string(&dropped).map_err(|e| Error::internal(e.to_string()))?;
        assert!(!text.contains("\"endpoints\""), "{text}");
        Ok(())
    }
}
