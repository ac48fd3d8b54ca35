//! Endpoints: SQL statements that are executed by HTTP requests.
//!
//! Invariants:
//! - An endpoint's name is its method and path. Endpoints share the namespace of relations, because their owners and
//!   privileges are stored in the same way.
//! - No two endpoints match the same requests with equal priority.
//! - An endpoint can shadow the built-in routes under `/data` or `/cluster` only while an administrator owns the
//!   endpoint. This is checked for each request, because owners and their memberships can change.

use crate::{Error, ErrorKind, PersistentMap, RelationId, Result, SqlType};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The table of stored responses to requests with an `Idempotency-Key`. The first endpoint or the first such request
/// creates it. It is never dropped, so a recreated endpoint still finds its responses.
pub const RESPONSES_TABLE: &str = "atoll.answers";

/// The maximum length of a path, in bytes.
const MAX_PATH_BYTES: usize = 1024;

/// The maximum length of an endpoint's SQL text, in bytes. The limit exists because the whole catalog is held in
/// memory.
const MAX_BODY_BYTES: usize = 1 << 20;

/// First path segments that are reserved for built-in routes.
pub const RESERVED_PATHS: [&str; 12] = [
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

/// Returns true if a path, given as its decoded segments, is under one of [`SHADOWABLE_PREFIXES`].
pub(crate) fn is_shadowable(segments: &[&str]) -> bool {
    matches!(segments, [first, _, ..] if SHADOWABLE_PREFIXES.contains(first))
}

/// An HTTP request method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Method {
    /// `GET`. Read-only.
    Get,
    /// `POST`
    Post,
    /// `PUT`
    Put,
    /// `PATCH`
    Patch,
    /// `DELETE`
    Delete,
}

impl Method {
    /// All supported methods.
    pub const ALL: [Method; 5] = [Method::Get, Method::Post, Method::Put, Method::Patch, Method::Delete];

    /// Returns the method's HTTP name.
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
            Error::new(ErrorKind::Syntax, format!("invalid endpoint method \"{name}\""))
                .hint("Valid methods are GET, POST, PUT, PATCH and DELETE.")
        })
    }
}

/// The form in which the result of the last statement is returned to the client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Returns {
    /// All rows, as an array.
    #[default]
    Rows,
    /// One row, as an object. If there is no row, the response is 404.
    Row,
    /// The content of a [blob](crate::Blob), identified by a result with one row and one column.
    Blob,
}

/// One statement of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointStatement {
    /// The SQL text, with named parameters replaced by `$1`, `$2` and so on.
    pub sql: String,
    /// The parameter names, in positional order.
    pub parameters: Vec<String>,
}

/// The contents of a CREATE ENDPOINT statement, without its resolved dependencies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointDefinition {
    /// The HTTP method that the endpoint serves.
    pub method: Method,
    /// The path template. Segments in braces are parameters.
    pub path: String,
    /// STATUS: the HTTP status of a successful response.
    pub status: Option<u16>,
    /// RETURNS
    pub returns: Returns,
    /// The original text of the AS clause.
    pub body: String,
    /// The parsed statements.
    pub statements: Vec<EndpointStatement>,
}

/// An endpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The endpoint's ID.
    pub id: RelationId,
    /// The endpoint's definition.
    pub definition: EndpointDefinition,
    /// The relations that its statements reference. They cannot be dropped while the endpoint exists.
    pub depends_on: Vec<RelationId>,
}

/// A segment of a path template.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PathSegment<'a> {
    /// A literal segment. Sorts first because it is the more specific match.
    Text(&'a str),
    /// A parameter, which matches any non-empty segment.
    Parameter(&'a str),
}

pub(crate) fn path_segments(path: &str) -> impl Iterator<Item = PathSegment<'_>> {
    path.split('/').skip(1).map(|part| match part.strip_prefix('{').and_then(|part| part.strip_suffix('}')) {
        Some(name) => PathSegment::Parameter(name),
        None => PathSegment::Text(part),
    })
}

impl EndpointDefinition {
    /// The name of the parameter that receives the entire request body.
    pub const BODY: &str = "request_body";

    /// Returns the endpoint's name, such as `GET /api/users/{user_id}`.
    pub fn name(&self) -> String {
        endpoint_name(self.method, &self.path)
    }

    /// Returns the names of the path parameters.
    pub fn path_parameters(&self) -> impl Iterator<Item = &str> {
        path_segments(&self.path).filter_map(|part| match part {
            PathSegment::Parameter(name) => Some(name),
            PathSegment::Text(_) => None,
        })
    }

    /// Returns true if the parameter `name` receives the entire request body.
    pub fn is_body(&self, name: &str) -> bool {
        name == Self::BODY && self.method != Method::Get && !self.path_parameters().any(|parameter| parameter == name)
    }

    /// Returns the type of a parameter if its name determines it.
    pub fn type_of(&self, name: &str) -> Option<SqlType> {
        self.is_body(name).then_some(SqlType::Jsonb)
    }

    /// Matches a request path against the template and returns the values of the path parameters.
    pub fn match_path<'r>(&self, request: &[&'r str]) -> Option<Vec<(&str, &'r str)>> {
        let mut template = path_segments(&self.path);
        let mut parameters = vec![];
        for segment in request {
            match template.next()? {
                PathSegment::Text(text) if text == *segment => {}
                PathSegment::Parameter(name) if !segment.is_empty() => parameters.push((name, *segment)),
                _ => return None,
            }
        }
        template.next().is_none().then_some(parameters)
    }

    /// Returns true if the path is under `/data` or `/cluster`, in which case only an administrator may own the
    /// endpoint.
    pub fn shadows_built_in_route(&self) -> bool {
        is_shadowable(&self.path.split('/').skip(1).collect::<Vec<_>>())
    }

    /// Returns true if the path has a `.` or `..` segment. Clients resolve these before sending a request, so the
    /// request would reach another route.
    pub(crate) fn has_dot_segment(&self) -> bool {
        path_segments(&self.path).any(|part| matches!(part, PathSegment::Text("." | "..")))
    }

    /// Returns true if some request matches both endpoints.
    pub fn overlaps(&self, other: &EndpointDefinition) -> bool {
        let are_compatible = |(a, b)| match (a, b) {
            (PathSegment::Text(a), PathSegment::Text(b)) => a == b,
            _ => true,
        };
        self.method == other.method
            && path_segments(&self.path).count() == path_segments(&other.path).count()
            && path_segments(&self.path).zip(path_segments(&other.path)).all(are_compatible)
    }

    /// Validates the definition.
    ///
    /// # Errors
    /// 42601 for an invalid path, 42P02 for an unused path parameter, 42710 for a reserved path.
    pub(crate) fn check(&self) -> Result<()> {
        if self.body.len() > MAX_BODY_BYTES {
            return Err(Error::new(
                ErrorKind::ProgramLimit,
                format!("endpoint body cannot be longer than {MAX_BODY_BYTES} bytes"),
            ));
        }
        if self.returns == Returns::Blob && (self.method != Method::Get || self.status.is_some()) {
            return Err(Error::new(
                ErrorKind::InvalidObjectDefinition,
                "an endpoint that returns a blob must use GET and cannot specify STATUS",
            )
            .hint("Return the blob's ID and let the client fetch the blob separately."));
        }
        let path = &self.path;
        let invalid_path =
            |reason: &str| Err(Error::new(ErrorKind::Syntax, format!("invalid endpoint path \"{path}\": {reason}")));
        if !path.starts_with('/') || path.len() > MAX_PATH_BYTES {
            return invalid_path("must begin with a slash and be at most 1024 bytes long");
        }
        if path.contains(|c: char| c.is_whitespace() || c.is_control() || matches!(c, '?' | '#' | '%' | '\\')) {
            return invalid_path(
                "must not contain whitespace, control characters, escapes, a query string or a fragment",
            );
        }
        // The previous check has already rejected dot segments that are spelled with `%2e` or a backslash.
        if self.has_dot_segment() {
            return invalid_path("the segments \".\" and \"..\" are not allowed");
        }
        let mut names: Vec<&str> = vec![];
        for part in path_segments(path) {
            match part {
                PathSegment::Text(text) if text.contains(['{', '}']) => {
                    return invalid_path("a parameter in braces must be an entire path segment");
                }
                PathSegment::Parameter(name) if !is_valid_parameter_name(name) => {
                    return invalid_path(
                        "parameter names must consist of letters, digits and underscores, and not begin with a digit",
                    );
                }
                PathSegment::Parameter(name) if names.contains(&name) => {
                    return invalid_path("two parameters have the same name");
                }
                PathSegment::Parameter(name) => names.push(name),
                PathSegment::Text(_) => {}
            }
        }
        let is_read = |name: &&str| self.statements.iter().any(|s| s.parameters.iter().any(|other| other == name));
        if let Some(unused) = names.iter().find(|name| !is_read(name)) {
            return Err(Error::new(
                ErrorKind::UndefinedParameter,
                format!("path parameter :{unused} is not used by any statement of the endpoint"),
            ));
        }
        match path_segments(path).next() {
            Some(PathSegment::Text(first)) if RESERVED_PATHS.contains(&first) => {
                Err(Error::new(ErrorKind::DuplicateObject, format!("path /{first} is reserved for a built-in route"))
                    .hint("Use a different prefix, such as /api."))
            }
            _ => Ok(()),
        }
    }
}

/// Returns true if `name` is a valid parameter name.
fn is_valid_parameter_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes.next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_')
        && bytes.all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

/// Returns the catalog name of the endpoint with this method and path.
pub fn endpoint_name(method: Method, path: &str) -> String {
    format!("{method} {path}")
}

collection! {
    /// The endpoints.
    Endpoints(PersistentMap<RelationId, Arc<Endpoint>>)
}

impl Endpoints {
    /// Returns another endpoint that matches the same requests as `new` with equal priority, if any.
    pub(crate) fn conflicting(&self, new: &EndpointDefinition) -> Option<&Arc<Endpoint>> {
        let is_equivalent = |a: PathSegment<'_>, b: PathSegment<'_>| match (a, b) {
            (PathSegment::Parameter(_), PathSegment::Parameter(_)) => true,
            (a, b) => a == b,
        };
        self.values().find(|other| {
            let other = &other.definition;
            other.method == new.method
                && other.path != new.path
                && path_segments(&other.path).count() == path_segments(&new.path).count()
                && path_segments(&other.path).zip(path_segments(&new.path)).all(|(a, b)| is_equivalent(a, b))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Catalog, CatalogCommand, NamedObject, RelationName};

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
    fn most_specific_path_wins() -> Result<()> {
        let mut catalog = Catalog::initial();
        for path in ["/a/{x}/{y}", "/a/b/{y}", "/a/{x}/c", "/a", "/"] {
            catalog = create(&catalog, Method::Get, path)?;
        }
        catalog = create(&catalog, Method::Post, "/a/{x}/{y}")?;
        let names_at = |request: &[&str]| -> Vec<String> {
            catalog.routes().endpoints_at(request).iter().map(|endpoint| endpoint.definition.name()).collect()
        };
        assert_eq!(names_at(&["a", "b", "c"]), ["GET /a/b/{y}", "POST /a/{x}/{y}"]);
        assert_eq!(names_at(&["a", "x", "c"]), ["GET /a/{x}/c", "POST /a/{x}/{y}"]);
        assert_eq!(names_at(&["a", "x", "y"]), ["GET /a/{x}/{y}", "POST /a/{x}/{y}"]);
        assert_eq!(names_at(&["a"]), ["GET /a"]);
        assert_eq!(names_at(&[""]), ["GET /"]);
        assert!(names_at(&["a", ""]).is_empty() && names_at(&["a", "", "y"]).is_empty() && names_at(&["b"]).is_empty());
        let matches = catalog.routes().endpoints_at(&["a", "x", "c"]);
        assert_eq!(matches[0].definition.match_path(&["a", "x", "c"]), Some(vec![("x", "x")]));
        Ok(())
    }

    #[test]
    fn rejects_invalid_paths() -> Result<()> {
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
        assert!(catalog.routes().newly_disabled(&initial).is_empty());

        // Earlier releases accepted this path.
        let id = RelationId(catalog.next_id);
        let definition = definition(Method::Post, "/a/../query");
        catalog.names.insert(RelationName::public(&definition.name()), NamedObject::Endpoint(id));
        catalog.endpoints.insert(id, Arc::new(Endpoint { id, definition, depends_on: vec![] }));
        assert!(catalog.routes().endpoints_at(&["a", "..", "query"]).is_empty());
        assert_eq!(
            catalog.routes().newly_disabled(&initial),
            ["endpoint POST /a/../query is disabled because its path contains a dot segment"]
        );
        assert!(catalog.routes().newly_disabled(&catalog).is_empty());
        let dropped = catalog.apply(&CatalogCommand::DropEndpoint { name: "POST /a/../query".to_owned() })?;
        assert_eq!(dropped.endpoints.len(), 1);
        Ok(())
    }

    #[test]
    fn rejects_unused_path_parameter() {
        let unused = create(&Catalog::initial(), Method::Delete, "/posts/{post_id}");
        assert_eq!(unused.map_err(|e| e.kind()).err(), Some(ErrorKind::UndefinedParameter));
    }

    #[test]
    fn a_catalog_without_endpoints_can_be_read_by_earlier_versions() -> Result<()> {
        let before = Catalog::initial();
        let with_endpoint = create(&before, Method::Get, "/a")?;
        let dropped = with_endpoint.apply(&CatalogCommand::DropEndpoint { name: "GET /a".to_owned() })?;
        assert_eq!((before.written_format(), with_endpoint.written_format(), dropped.written_format()), (2, 3, 2));
        let text = serde_json::to_string(&dropped).map_err(|e| Error::internal(e.to_string()))?;
        assert!(!text.contains("\"endpoints\""), "{text}");
        Ok(())
    }
}
