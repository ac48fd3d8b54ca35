//! Converts errors to HTTP responses.

use atoll_model::{Error, ErrorKind};
use axum::Json;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use utoipa::ToSchema;

/// The error response for a failed statement or request.
#[derive(Serialize, ToSchema)]
pub(super) struct ErrorAnswer {
    /// Always false.
    success: bool,
    /// The primary error message.
    pub(super) message: String,
    /// The PostgreSQL SQLSTATE code.
    #[schema(example = "42P01")]
    sqlstate: String,
    /// Atoll's stable name for the error.
    #[schema(example = "undefined_table")]
    code: &'static str,
    /// Further details about the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
    /// A suggestion for resolving the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<String>,
    /// The 1-based character position of the error in the statement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) position: Option<u32>,
}

/// An error and the HTTP status to send it with.
pub(super) struct HttpError {
    pub(super) status: StatusCode,
    pub(super) error: Error,
}

impl HttpError {
    pub(super) fn with_status(status: StatusCode, error: Error) -> Self {
        HttpError { status, error }
    }
}

impl From<Error> for HttpError {
    fn from(error: Error) -> Self {
        HttpError { status: status_of(error.kind(), error.sqlstate()), error }
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let HttpError { status, error } = self;
        let body = ErrorAnswer {
            success: false,
            message: error.message().to_string(),
            sqlstate: error.sqlstate().to_owned(),
            code: error.kind().code(),
            detail: error.detail_text().map(str::to_string),
            hint: error.hint_text().map(str::to_string),
            position: error.position_in_statement(),
        };
        let mut response = (status, Json(body)).into_response();
        if status == StatusCode::UNAUTHORIZED {
            let challenge = header::HeaderValue::from_static("Basic realm=\"atoll\", charset=\"UTF-8\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }
}

/// Maps an error kind to the closest HTTP status.
fn status_of(kind: ErrorKind, sqlstate: &str) -> StatusCode {
    match (kind, &sqlstate[..2]) {
        _ if sqlstate == ErrorKind::InsufficientPrivilege.sqlstate() => StatusCode::FORBIDDEN,
        _ if sqlstate == ErrorKind::NoRow.sqlstate() => StatusCode::NOT_FOUND,
        (ErrorKind::QueryCanceled, _) => StatusCode::GATEWAY_TIMEOUT,
        (_, "28") => StatusCode::UNAUTHORIZED,
        (_, "23" | "40" | "55") => StatusCode::CONFLICT,
        (_, "0A") => StatusCode::NOT_IMPLEMENTED,
        (_, "08" | "53" | "57") if kind != ErrorKind::ProtocolViolation => StatusCode::SERVICE_UNAVAILABLE,
        (_, "58" | "XX" | "F0") => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::BAD_REQUEST,
    }
}

pub(super) async fn not_found(uri: Uri) -> HttpError {
    let error = Error::new(ErrorKind::UndefinedObject, format!("path \"{}\" does not exist", uri.path()))
        .hint("See /openapi.json for the available paths.");
    HttpError::with_status(StatusCode::NOT_FOUND, error)
}
