//! Endpoints: HTTP routes that run statements stored in the database.
//!
//! Invariants: the caller needs EXECUTE, and the statements run with the privileges of the endpoint's owner. Each
//! request is one transaction, which is rolled back on error. Parameters that no statement uses are rejected rather
//! than silently ignored.

use super::blobs;
use super::body;
use super::built_in;
use super::caller::not_allowed;
use super::error::HttpError;
use super::idempotency::{self, IdempotentRequest};
use super::json::RawParam;
use super::query::{ExecutionOptions, QueryRunner};
use super::request_metrics::Route;
use super::session_context::SessionContext;
use super::step::{QueryAnswer, SqlStep};
use crate::access::DatabaseAccess;
use crate::client::Client;
use atoll_model::{
    Catalog, Endpoint, EndpointDefinition, Error, ErrorKind, Method, Privileges, Returns, Securable, SqlType,
};
use atoll_ports::session::{Database, ParameterType, Startup};
use axum::Json;
use axum::body::Body;
use axum::extract::{Extension, Query, Request, State};
use axum::http::{HeaderValue, Method as HttpMethod, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use percent_encoding::percent_decode_str;
use serde_json::json;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// State shared by the endpoint handlers.
pub(super) struct Endpoints {
    pub(super) queries: Arc<QueryRunner>,
    pub(super) access: DatabaseAccess,
    /// The OpenAPI document for the built-in routes.
    pub(super) openapi: utoipa::openapi::OpenApi,
}

/// Handles a request that matches no static route.
pub(super) async fn call(
    State(endpoints): State<Arc<Endpoints>>,
    Extension(client): Extension<Client>,
    request: Request,
) -> Result<Response, HttpError> {
    let database = endpoints.access.wait_for_database().await?;
    let catalog = database.catalog();
    let uri = request.uri().clone();
    let path = path_segments(&uri)?;
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    let candidates = catalog.routes().endpoints_at(&path);
    if candidates.is_empty() {
        return Ok(Box::pin(built_in::call(&endpoints.queries, &*database, client, &path, request)).await);
    }
    // Treat HEAD as GET. The HTTP server omits the body.
    let method = if request.method() == HttpMethod::HEAD { &HttpMethod::GET } else { request.method() };
    let Some(endpoint) = candidates.iter().find(|endpoint| endpoint.definition.method.name() == method.as_str()) else {
        let methods: Vec<&str> = candidates.iter().map(|endpoint| endpoint.definition.method.name()).collect();
        return Ok(not_allowed(method, &uri, &methods.join(", ")));
    };
    let route = Route(endpoint.definition.path.clone());
    let started = Instant::now();
    let session_context = SessionContext::from_headers(request.headers(), None)?;
    let result =
        run_endpoint(&endpoints, &*database, (&catalog, endpoint), (client, &session_context), &path, request).await;
    database.record_endpoint_request(endpoint.id, started.elapsed(), result.is_err());
    let mut response = session_context.response_with_clock(result);
    response.extensions_mut().insert(route);
    Ok(response)
}

async fn run_endpoint(
    endpoints: &Endpoints,
    database: &dyn Database,
    (catalog, endpoint): (&Catalog, &Endpoint),
    (client, session_context): (Client, &Arc<SessionContext>),
    path: &[&str],
    request: Request,
) -> Result<Response, HttpError> {
    let uri = request.uri().clone();
    let login = endpoints.queries.authenticator.login(database, &client, request.headers(), &uri).await?;
    let user = login.role.as_str();
    if !may_execute(catalog, user, endpoint) {
        let name = endpoint.definition.name();
        let error = Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied for endpoint {name}"));
        database.record_denied_request(user, client.address, &name, &error);
        return Err(error
            .hint(format!(
                "GRANT EXECUTE ON ENDPOINT {} '{}' TO …",
                endpoint.definition.method, endpoint.definition.path
            ))
            .into());
    }
    let key = request.headers().get(idempotency::HEADER).filter(|_| endpoint.definition.method != Method::Get).cloned();
    let method_and_headers = (request.method().clone(), request.headers().clone());
    let arguments = Arguments::read(&endpoint.definition, path, request).await?;
    let idempotency = key.map(|key| {
        let body = arguments.body.as_ref().map_or("", |body| body.get());
        IdempotentRequest::new(&key, endpoint.definition.name(), user, &[&uri.to_string(), body])
    });
    let idempotency = idempotency.transpose()?;
    let steps = endpoint.definition.statements.iter().map(|statement| SqlStep {
        sql: statement.sql.clone(),
        declared: statement
            .parameters
            .iter()
            .map(|name| endpoint.definition.type_of(name).map(ParameterType::Stored))
            .collect(),
        params: statement.parameters.iter().map(|name| arguments.value(name)).collect(),
    });
    let startup = endpoints.queries.startup(&login, Some(catalog.security().owner_of(endpoint.id).to_owned()));
    let options = ExecutionOptions {
        returns: Some(endpoint.definition.returns),
        idempotency,
        wants_timestamp: false,
        session_context: session_context.clone(),
    };
    let result = endpoints.queries.clone().execute(database, startup, steps.collect(), options).await?;
    if endpoint.definition.returns == Returns::Blob {
        // The statement can return any blob ID, so check that the endpoint's owner may read blobs.
        blobs::check_privileges(catalog, catalog.security().owner_of(endpoint.id), Privileges::SELECT)?;
        let id = blob_id(&result)?.ok_or_else(blobs::no_such_blob)?;
        let blob = blobs::find(&endpoints.queries, database, &login, &id).await?.ok_or_else(blobs::no_such_blob)?;
        // The endpoint may return a different blob later, so clients must revalidate.
        return blobs::respond(database, &method_and_headers.0, &method_and_headers.1, &blob, "no-cache").await;
    }
    let mut response = respond(&endpoint.definition, &result);
    if result.is_repeated {
        response.headers_mut().insert(idempotency::REPLAYED_HEADER, HeaderValue::from_static("true"));
    }
    Ok(response)
}

/// Extracts the blob ID from an endpoint's result. Returns `None` if it is NULL.
fn blob_id(result: &QueryAnswer) -> Result<Option<String>, Error> {
    let rows: Result<Vec<BTreeMap<String, Option<String>>>, _> = serde_json::from_str(result.data.get());
    let row = rows.ok().and_then(|mut rows| rows.pop()).filter(|row| row.len() == 1);
    let row = row.ok_or_else(|| {
        Error::new(ErrorKind::InvalidObjectDefinition, "endpoint that returns a blob must return only the blob ID")
    })?;
    Ok(row.into_values().next().flatten())
}

fn may_execute(catalog: &Catalog, user: &str, endpoint: &Endpoint) -> bool {
    catalog.security().privileges_of(user, Securable::Relation(endpoint.id)).contains(Privileges::EXECUTE)
}

/// Splits the request path into percent-decoded segments.
fn path_segments(uri: &Uri) -> Result<Vec<String>, Error> {
    let part = |part: &str| percent_decode_str(part).decode_utf8().map(|part| part.into_owned());
    let parts: Result<Vec<String>, _> = uri.path().split('/').skip(1).map(part).collect();
    parts.map_err(|_| Error::new(ErrorKind::InvalidEncoding, "request path is not valid UTF-8"))
}

/// The values that a request supplies for an endpoint's parameters.
struct Arguments {
    url_values: BTreeMap<String, Vec<String>>,
    fields: BTreeMap<String, Box<RawValue>>,
    body: Option<Box<RawValue>>,
}

impl Arguments {
    async fn read(definition: &EndpointDefinition, path: &[&str], request: Request) -> Result<Arguments, HttpError> {
        let names = || definition.statements.iter().flat_map(|statement| &statement.parameters);
        let is_parameter = |name: &str| names().any(|declared| declared == name);
        let parameter_error = |message: String| {
            let mut declared: Vec<&str> = names().map(String::as_str).collect();
            declared.sort_unstable();
            declared.dedup();
            Error::new(ErrorKind::UndefinedParameter, message).hint(format!("Parameters: {}.", declared.join(", ")))
        };
        let mut url_values: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let Query(query) = Query::<Vec<(String, String)>>::try_from_uri(request.uri()).map_err(|e| {
            Error::new(ErrorKind::ProtocolViolation, format!("invalid query string: {}", e.body_text()))
        })?;
        for (name, text) in query {
            if !is_parameter(&name) || definition.is_body(&name) {
                return Err(parameter_error(format!("unrecognized parameter \"{name}\"")).into());
            }
            url_values.entry(name).or_default().push(text);
        }
        for (name, text) in definition.match_path(path).into_iter().flatten() {
            url_values.insert(name.to_owned(), vec![text.to_owned()]);
        }
        let mut arguments = Arguments { url_values, fields: BTreeMap::new(), body: None };
        if definition.method == Method::Get {
            return Ok(arguments);
        }
        let body: Option<Box<RawValue>> = body::optional(request).await?;
        let Some(body) = body else { return Ok(arguments) };
        let takes_whole_body = names().any(|name| definition.is_body(name));
        let needs_body_fields =
            names().any(|name| !definition.is_body(name) && !arguments.url_values.contains_key(name));
        // If the endpoint takes the whole body as one parameter, the body may be an array. An array has no fields, so
        // other parameters stay unset.
        if !takes_whole_body || needs_body_fields && body.get().starts_with('{') {
            arguments.fields = serde_json::from_str(body.get())
                .map_err(|_| Error::new(ErrorKind::InvalidText, "request body must be a JSON object"))?;
        }
        if let Some(name) = arguments.fields.keys().find(|name| !takes_whole_body && !is_parameter(name)) {
            return Err(parameter_error(format!("unrecognized parameter \"{name}\"")).into());
        }
        arguments.body = Some(body);
        Ok(arguments)
    }

    /// Returns the value of a parameter. The path and query string take precedence over the body.
    fn value(&self, name: &str) -> RawParam {
        match (self.url_values.get(name), self.fields.get(name)) {
            (Some(texts), _) => RawParam::UrlValues(texts.clone()),
            (None, Some(field)) => RawParam::Document(field.clone()),
            (None, None) => self
                .body
                .clone()
                .filter(|_| name == EndpointDefinition::BODY)
                .map_or(RawParam::Missing, RawParam::Document),
        }
    }
}

fn respond(definition: &EndpointDefinition, result: &QueryAnswer) -> Response {
    let status_override = definition.status.and_then(|status| StatusCode::from_u16(status).ok());
    let rows = result.data.get();
    let json = match definition.returns {
        _ if result.columns.is_empty() => {
            return (status_override.unwrap_or(StatusCode::NO_CONTENT), Body::empty()).into_response();
        }
        Returns::Row => &rows[1..rows.len() - 1],
        Returns::Rows | Returns::Blob => rows,
    };
    let headers = [(header::CONTENT_TYPE, "application/json")];
    (status_override.unwrap_or(StatusCode::OK), headers, json.to_owned()).into_response()
}

/// Returns the OpenAPI document for the built-in routes and the endpoints that the caller may execute.
pub(super) async fn describe(
    State(endpoints): State<Arc<Endpoints>>,
    Extension(client): Extension<Client>,
    request: Request,
) -> Result<Json<serde_json::Value>, HttpError> {
    let mut document = serde_json::to_value(&endpoints.openapi)
        .map_err(|e| Error::internal(format!("could not serialize the OpenAPI document: {e}")))?;
    if !endpoints.access.is_available() {
        return Ok(Json(document));
    }
    let database = endpoints.access.wait_for_database().await?;
    let Ok(login) = endpoints.queries.authenticator.login(&*database, &client, request.headers(), request.uri()).await
    else {
        return Ok(Json(document));
    };
    let catalog = database.catalog();
    for endpoint in catalog.endpoints().values() {
        if catalog.routes().disabled_reason(endpoint).is_some() || !may_execute(&catalog, &login.role, endpoint) {
            continue;
        }
        let startup = endpoints.queries.startup(&login, Some(catalog.security().owner_of(endpoint.id).to_owned()));
        // If the statements no longer prepare after a schema change, describe the parameters without types.
        let types = infer_types(&*database, startup, &endpoint.definition).await.unwrap_or_default();
        let definition = &endpoint.definition;
        document["paths"][&definition.path][definition.method.name().to_ascii_lowercase()] =
            operation(definition, &types);
    }
    Ok(Json(document))
}

/// The types of an endpoint's parameters and result columns.
#[derive(Default)]
struct EndpointTypes {
    parameters: BTreeMap<String, SqlType>,
    columns: Vec<(String, SqlType)>,
}

async fn infer_types(
    database: &dyn Database,
    startup: Startup,
    definition: &EndpointDefinition,
) -> Result<EndpointTypes, Error> {
    let mut session = database.connect(startup).await?;
    let mut types = EndpointTypes::default();
    for statement in &definition.statements {
        let declared: Vec<_> =
            statement.parameters.iter().map(|name| definition.type_of(name).map(ParameterType::Stored)).collect();
        for parsed in session.parse(&statement.sql)? {
            let prepared = session.prepare(parsed, &declared).await?;
            types.parameters.extend(statement.parameters.iter().cloned().zip(prepared.param_types.iter().cloned()));
            types.columns = prepared.columns.iter().map(|column| (column.name.clone(), column.ty.clone())).collect();
        }
    }
    session.sync(false).await?;
    Ok(types)
}

/// Builds the OpenAPI operation object for an endpoint.
fn operation(definition: &EndpointDefinition, types: &EndpointTypes) -> serde_json::Value {
    let schema = |name: &str| types.parameters.get(name).map_or_else(|| json!({}), schema);
    let in_path: Vec<&str> = definition.path_parameters().collect();
    let mut non_path_params: Vec<&str> =
        definition.statements.iter().flat_map(|statement| &statement.parameters).map(String::as_str).collect();
    non_path_params.sort_unstable();
    non_path_params.dedup();
    non_path_params.retain(|name| !in_path.contains(name));
    let mut parameters: Vec<serde_json::Value> = in_path
        .iter()
        .map(|name| json!({ "name": name, "in": "path", "required": true, "schema": schema(name) }))
        .collect();
    let columns: serde_json::Map<_, _> =
        types.columns.iter().map(|(name, ty)| (name.clone(), self::schema(ty))).collect();
    let row = json!({ "type": "object", "properties": columns });
    let rows = if definition.returns == Returns::Row { row } else { json!({ "type": "array", "items": row }) };
    let (status, result) = if types.columns.is_empty() {
        (definition.status.unwrap_or(204), json!({ "description": "Done" }))
    } else {
        let content = match definition.returns {
            Returns::Blob => json!({ "*/*": { "schema": { "type": "string", "format": "binary" } } }),
            Returns::Rows | Returns::Row => json!({ "application/json": { "schema": rows } }),
        };
        (definition.status.unwrap_or(200), json!({ "description": "Done", "content": content }))
    };
    let error = json!({
        "description": "The request is invalid or could not be completed",
        "content": { "application/json": { "schema": { "$ref": "#/components/schemas/ErrorAnswer" } } }
    });
    let mut operation = json!({
        "responses": { status.to_string(): result, "default": error },
        "security": [{}, { "basic": [] }, { "bearer": [] }]
    });
    if definition.method == Method::Get {
        parameters
            .extend(non_path_params.iter().map(|name| json!({ "name": name, "in": "query", "schema": schema(name) })));
    } else if let Some(body_param) = non_path_params.iter().find(|name| definition.is_body(name)) {
        operation["requestBody"] = json!({ "content": { "application/json": { "schema": schema(body_param) } } });
    } else if !non_path_params.is_empty() {
        let fields: serde_json::Map<_, _> =
            non_path_params.iter().map(|name| ((*name).to_owned(), schema(name))).collect();
        let body = json!({ "type": "object", "properties": fields, "additionalProperties": false });
        operation["requestBody"] = json!({ "content": { "application/json": { "schema": body } } });
    }
    operation["parameters"] = parameters.into();
    operation
}

/// Returns the nullable JSON Schema for a SQL type.
fn schema(ty: &SqlType) -> serde_json::Value {
    match ty {
        SqlType::Bool => json!({ "type": ["boolean", "null"] }),
        SqlType::Int2 | SqlType::Int4 => json!({ "type": ["integer", "null"], "format": "int32" }),
        SqlType::Int8 => json!({ "type": ["integer", "null"], "format": "int64" }),
        SqlType::Float4 | SqlType::Float8 | SqlType::Numeric(_) => json!({ "type": ["number", "null"] }),
        SqlType::Date => json!({ "type": ["string", "null"], "format": "date" }),
        SqlType::Timestamp(_) | SqlType::TimestampTz(_) => json!({ "type": ["string", "null"], "format": "date-time" }),
        SqlType::Uuid => json!({ "type": ["string", "null"], "format": "uuid" }),
        SqlType::Json | SqlType::Jsonb => json!({}),
        SqlType::Array(item) => json!({ "type": ["array", "null"], "items": schema(item) }),
        _ => json!({ "type": ["string", "null"] }),
    }
}
