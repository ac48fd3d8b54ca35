//! Middleware that waits for the database and restricts access to the monitoring routes.

use super::HttpError;
use super::auth::{Authenticator, is_local};
use crate::access::DatabaseAccess;
use crate::client::Client;
use axum::extract::{Extension, Request, State};
use axum::middleware::Next;
use axum::response::Response;
use std::sync::Arc;

/// Waits until the database is available, then passes it to the handler as a request extension.
pub(super) async fn with_database(
    State(access): State<DatabaseAccess>,
    mut request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    request.extensions_mut().insert(access.wait_for_database().await?);
    Ok(next.run(request).await)
}

/// State of the middleware that authenticates monitoring requests.
pub(super) struct MonitoringAuth {
    pub(super) authenticator: Arc<Authenticator>,
    pub(super) access: DatabaseAccess,
}

/// Authenticates requests to the monitoring routes. Local requests need no credentials, because these routes expose no
/// table data.
pub(super) async fn authenticate_monitoring(
    State(auth): State<Arc<MonitoringAuth>>,
    Extension(client): Extension<Client>,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    let (headers, uri) = (request.headers(), request.uri());
    if !is_local(client, headers, uri) {
        let database = auth.access.wait_for_database().await?;
        auth.authenticator.user(&*database, client, headers, uri).await?;
    }
    Ok(next.run(request).await)
}
