//! Matches HTTP requests with endpoints.

use crate::catalog::objects::services::endpoint::{PathSegment, is_shadowable, path_segments};
use crate::{Catalog, Endpoint};
use std::sync::Arc;

queries! {
    /// Queries about the endpoints that serve HTTP requests.
    routes: Routes
}

impl<'a> Routes<'a> {
    /// Returns the best-matching endpoint for each method, given the segments of a request path.
    pub fn endpoints_at(self, request: &[&str]) -> Vec<&'a Arc<Endpoint>> {
        let mut matches: Vec<&Arc<Endpoint>> =
            self.catalog.endpoints.values().filter(|endpoint| self.serves(endpoint, request)).collect();
        matches.sort_by_key(|endpoint| {
            let shape = path_segments(&endpoint.definition.path).map(|part| matches!(part, PathSegment::Parameter(_)));
            (endpoint.definition.method, shape.collect::<Vec<_>>())
        });
        matches.dedup_by_key(|endpoint| endpoint.definition.method);
        matches
    }

    /// Returns true if an endpoint may serve a request. The check uses the request's path rather than the endpoint's,
    /// so that `/{first}/secrets` cannot capture `/data/secrets`.
    fn serves(self, endpoint: &Endpoint, request: &[&str]) -> bool {
        endpoint.definition.match_path(request).is_some()
            && !endpoint.definition.has_dot_segment()
            && (!is_shadowable(request)
                || self.catalog.security().is_administrator(self.catalog.security().owner_of(endpoint.id)))
    }

    /// Returns the reason why an endpoint is disabled, or `None` if it is enabled.
    pub fn disabled_reason(self, endpoint: &Endpoint) -> Option<&'static str> {
        if endpoint.definition.has_dot_segment() {
            Some("its path contains a dot segment")
        } else if endpoint.definition.shadows_built_in_route()
            && !self.catalog.security().is_administrator(self.catalog.security().owner_of(endpoint.id))
        {
            Some("it shadows a built-in route and its owner is not an administrator")
        } else {
            None
        }
    }

    /// Returns a warning for each endpoint that is disabled in this catalog but was not in `earlier`.
    pub fn newly_disabled(self, earlier: &Catalog) -> Vec<String> {
        let mut warnings = vec![];
        for endpoint in self.catalog.endpoints.values() {
            if let Some(reason) = self.disabled_reason(endpoint)
                && earlier.endpoints.get(&endpoint.id).is_none_or(|old| earlier.routes().disabled_reason(old).is_none())
            {
                warnings.push(format!("endpoint {} is disabled because {reason}", endpoint.definition.name()));
            }
        }
        warnings
    }
}
