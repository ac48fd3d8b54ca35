//! Exports log entries to an OTLP collector (JSON over HTTP) or to the bulk API of Elasticsearch or OpenSearch.
//!
//! Invariants: messages never include the URL, which may contain a password. Sending an entry to Elasticsearch twice
//! stores it once.

use crate::http::Origin;
use atoll_model::{SqlType, Value as SqlValue, clock, text};
use base64::Engine as _;
use chrono::{DateTime, Utc};
use hyper::{Request, StatusCode, header};
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value, json};
use std::time::Duration;
use tracing::Level;
use url::Url;

/// The timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a response, in bytes.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// The longest `Retry-After` that is honored, so that one wrong response cannot suspend log export for long.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);

const JSON: &str = "application/json";

/// A log entry.
#[derive(Clone, Debug)]
pub struct Entry {
    /// An ID that is unique across all processes.
    pub id: u128,
    /// Microseconds since 1970.
    pub time: i64,
    /// The severity.
    pub level: Level,
    /// The module that logged the entry.
    pub target: &'static str,
    /// The message.
    pub message: String,
    /// Structured fields. All values are strings, because an index rejects a field whose type varies between entries.
    pub fields: Vec<(&'static str, String)>,
}

impl Entry {
    fn with_fields_in_message(&self) -> Entry {
        let message =
            self.fields.iter().fold(self.message.clone(), |text, (name, value)| format!("{text} {name}={value}"));
        Entry { message, fields: vec![], ..*self }
    }
}

/// The reason why entries were not delivered.
#[derive(Debug, PartialEq, Eq)]
pub enum DeliveryError {
    /// A transient failure. The entries may be sent again.
    Transient(String),
    /// The entries may be sent again after the delay that the server gave in `Retry-After`.
    Throttled(Duration, String),
    /// This many entries were permanently rejected. The others were delivered.
    Rejected(usize, String),
}

#[derive(Clone, Copy)]
enum Protocol {
    Otlp,
    Elasticsearch,
}

/// A server that receives log entries.
pub struct Collector {
    protocol: Protocol,
    origin: Origin,
    url: Url,
    authorization: Option<String>,
    /// The instance name under which this process reports.
    instance: String,
}

impl Collector {
    /// Creates a collector for `otlp+http[s]://[user:password@]host:port[/path]` or
    /// `elasticsearch+http[s]://[user:password@]host:port[/index]`.
    ///
    /// # Errors
    /// A message that describes the problem with the URL.
    pub fn open(url: &str, instance: String) -> Result<Collector, String> {
        let is_http = |(_, rest): &(&str, &str)| rest.starts_with("http://") || rest.starts_with("https://");
        let (protocol, url) = match url.split_once('+').filter(is_http) {
            Some(("otlp", url)) => (Protocol::Otlp, url),
            Some(("elasticsearch", url)) => (Protocol::Elasticsearch, url),
            _ => return Err("URL must begin with otlp+http://, elasticsearch+http:// or their https forms".into()),
        };
        let mut url = Url::parse(url).map_err(|error| error.to_string())?;
        let origin = Origin::from_url(&url)?;
        let path = url.path().trim_end_matches('/');
        url.set_path(&match protocol {
            Protocol::Otlp => format!("{}/v1/logs", path.trim_end_matches("/v1/logs")),
            Protocol::Elasticsearch => format!("{}/_bulk", if path.is_empty() { "/atoll-logs" } else { path }),
        });
        url.set_query(None);
        let authorization = url.password().map(|password| {
            let login: Vec<u8> = percent_decode_str(&format!("{}:{password}", url.username())).collect();
            format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(login))
        });
        Ok(Collector { protocol, origin, url, authorization, instance })
    }

    /// Sends entries.
    ///
    /// # Errors
    /// Fails if any entry was not delivered.
    pub async fn send(&self, entries: &[Entry]) -> Result<(), DeliveryError> {
        match self.protocol {
            Protocol::Otlp => {
                let body = self.format_otlp(entries).to_string();
                self.request("POST", &self.url, JSON, body).await?.outcome(entries.len())
            }
            Protocol::Elasticsearch => self.send_to_index(entries).await,
        }
    }

    async fn send_to_index(&self, entries: &[Entry]) -> Result<(), DeliveryError> {
        self.declare_text_labels(entries).await;
        let response = self.bulk(entries).await?;
        let outcome = response.outcome(entries.len());
        let items = response.body["items"].as_array().map_or(&[][..], Vec::as_slice);
        if !matches!(outcome, Err(DeliveryError::Rejected(..))) || !items.iter().any(is_mapping_conflict) {
            return outcome;
        }
        // The index has another type for a label, and a field's type can never change.
        let rejected: Vec<Entry> = entries
            .iter()
            .zip(items)
            .filter(|(_, item)| has_failed(&item["create"]))
            .map(|(entry, _)| entry.with_fields_in_message())
            .collect();
        self.bulk(&rejected).await?.outcome(rejected.len())
    }

    /// Maps the labels that look like dates as text. An index would otherwise infer their type from the first value, and
    /// reject later ones. Errors are ignored, because a label may have a mapping and the user may lack the privilege.
    async fn declare_text_labels(&self, entries: &[Entry]) {
        let mapping = json!({"type": "text", "fields": {"keyword": {"type": "keyword", "ignore_above": 256}}});
        let labels: Map<String, Value> = entries
            .iter()
            .flat_map(|entry| &entry.fields)
            .filter(|(_, value)| may_be_date(value))
            .map(|(name, _)| (label_name(name), mapping.clone()))
            .collect();
        if labels.is_empty() {
            return;
        }
        let mappings = json!({"properties": {"labels": {"properties": labels}}});
        let index = self.url.path().trim_end_matches("/_bulk");
        let mut url = self.url.clone();
        url.set_path(&format!("{index}/_mapping"));
        let response = self.request("PUT", &url, JSON, mappings.to_string()).await;
        if response.is_ok_and(|response| response.status == StatusCode::NOT_FOUND) {
            url.set_path(index);
            let _ = self.request("PUT", &url, JSON, json!({"mappings": mappings}).to_string()).await;
        }
    }

    async fn bulk(&self, entries: &[Entry]) -> Result<Response, DeliveryError> {
        let body: String = entries.iter().map(|entry| self.format_bulk(entry)).collect();
        self.request("POST", &self.url, "application/x-ndjson", body).await
    }

    async fn request(
        &self,
        method: &str,
        url: &Url,
        media_type: &str,
        body: String,
    ) -> Result<Response, DeliveryError> {
        let mut head = Request::builder().method(method).header(header::CONTENT_TYPE, media_type);
        if let Some(authorization) = &self.authorization {
            head = head.header(header::AUTHORIZATION, authorization);
        }
        let exchange = async {
            let response = self.origin.send(head, url, body.into()).await.map_err(|e| e.to_string())?;
            Ok(atoll_http::read(response, MAX_RESPONSE_BYTES).await.map_err(|e| e.to_string())?.into_parts())
        };
        let response =
            tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.unwrap_or_else(|_| Err("request timed out".into()));
        let (head, body) = response.map_err(DeliveryError::Transient)?;
        let delay = head
            .headers
            .get(header::RETRY_AFTER)
            .and_then(|value| retry_after(value.to_str().ok()?, DateTime::<Utc>::UNIX_EPOCH + clock::since_epoch()));
        Ok(Response {
            status: head.status,
            retry_after: delay,
            body: serde_json::from_slice(&body).unwrap_or_default(),
        })
    }

    fn format_otlp(&self, entries: &[Entry]) -> Value {
        let attribute = |key: &str, value: &str| json!({"key": key, "value": {"stringValue": value}});
        let record = |entry: &Entry| {
            let levels = [Level::TRACE, Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
            let fields = entry.fields.iter().map(|(name, value)| attribute(name, value));
            json!({
                "timeUnixNano": format!("{}000", entry.time),
                "severityNumber": levels.iter().position(|level| *level == entry.level).map(|level_index| 4 * level_index + 1),
                "severityText": entry.level.as_str(),
                "body": {"stringValue": entry.message},
                "attributes": fields.chain([attribute("log.logger", entry.target)]).collect::<Value>(),
            })
        };
        json!({"resourceLogs": [{
            "resource": {"attributes": [attribute("service.name", "atoll"), attribute("service.instance.id", &self.instance)]},
            "scopeLogs": [{"scope": {"name": "atoll"}, "logRecords": entries.iter().map(record).collect::<Value>()}],
        }]})
    }

    /// Formats an entry as two bulk API lines with Elastic Common Schema field names. `create` is the only action that
    /// data streams also accept.
    fn format_bulk(&self, entry: &Entry) -> String {
        let time = text::to_text(&SqlType::Timestamp(None), &SqlValue::Timestamp(entry.time)).replace(' ', "T") + "Z";
        let labels: Map<_, _> = entry.fields.iter().map(|(name, value)| (label_name(name), json!(value))).collect();
        let document = json!({
            "@timestamp": time,
            "message": entry.message,
            "log": {"level": entry.level.as_str(), "logger": entry.target},
            "service": {"name": "atoll", "node": {"name": self.instance}},
            "labels": labels,
        });
        format!("{}\n{document}\n", json!({"create": {"_id": format!("{:032x}", entry.id)}}))
    }
}

/// A collector's response.
struct Response {
    status: StatusCode,
    retry_after: Option<Duration>,
    body: Value,
}

impl Response {
    fn outcome(&self, entries: usize) -> Result<(), DeliveryError> {
        match (interpret_response(self.status, &self.body, entries), self.retry_after) {
            (Err(DeliveryError::Transient(reason)), Some(delay)) => Err(DeliveryError::Throttled(delay, reason)),
            (outcome, _) => outcome,
        }
    }
}

fn label_name(field: &str) -> String {
    field.replace('.', "_")
}

/// Returns true for all texts that an index takes for dates by default. They begin with a year and a separator.
fn may_be_date(value: &str) -> bool {
    let unsigned = value.trim_start_matches(['+', '-']);
    let rest = unsigned.trim_start_matches(|c: char| c.is_ascii_digit());
    unsigned.len() - rest.len() >= 4 && rest.starts_with(['-', '/', 'T'])
}

/// Returns true if a bulk action has failed. 409 means that an earlier attempt delivered the entry.
fn has_failed(action: &Value) -> bool {
    action["error"].is_object() && action["status"] != 409
}

fn is_mapping_conflict(item: &Value) -> bool {
    matches!(item["create"]["error"]["type"].as_str(), Some("mapper_parsing_exception" | "document_parsing_exception"))
}

/// Parses a `Retry-After` value, which is a number of seconds or a date. Returns `None` for a date in the past.
fn retry_after(value: &str, now: DateTime<Utc>) -> Option<Duration> {
    let delay = match value.trim().parse::<u64>() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => DateTime::parse_from_rfc2822(value.trim()).ok()?.signed_duration_since(now).to_std().ok()?,
    };
    Some(delay.min(MAX_RETRY_AFTER))
}

/// Interprets the response to a request with `entries` entries. Both protocols return 200 even if they rejected some.
fn interpret_response(status: StatusCode, response: &Value, entries: usize) -> Result<(), DeliveryError> {
    let is_transient = |status: u64| matches!(status, 408 | 429 | 502..=504);
    if !status.is_success() {
        let reason = format!("server responded with {status}");
        return Err(if is_transient(status.as_u16().into()) {
            DeliveryError::Transient(reason)
        } else {
            DeliveryError::Rejected(entries, reason)
        });
    }
    let items = response["items"].as_array().into_iter().flatten().map(|item| &item["create"]);
    let failed: Vec<&Value> = items.filter(|item| has_failed(item)).collect();
    if let Some(item) = failed.iter().find(|item| item["status"].as_u64().is_some_and(is_transient)) {
        return Err(DeliveryError::Transient(item["error"]["type"].to_string()));
    }
    if let Some(item) = failed.first() {
        return Err(DeliveryError::Rejected(failed.len(), item["error"]["reason"].to_string()));
    }
    let partial = &response["partialSuccess"];
    // A 64-bit integer, which may be encoded as a JSON string.
    match partial["rejectedLogRecords"].to_string().trim_matches('"').parse() {
        Ok(rejected @ 1..) => Err(DeliveryError::Rejected(entries.min(rejected), partial["errorMessage"].to_string())),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_parsed_and_bounded() {
        let now = DateTime::from_timestamp(1_704_067_200, 0).expect("the start of 2024");
        assert_eq!(retry_after("7", now), Some(Duration::from_secs(7)));
        assert_eq!(retry_after("Mon, 01 Jan 2024 00:00:30 GMT", now), Some(Duration::from_secs(30)));
        assert_eq!(retry_after("86400", now), Some(MAX_RETRY_AFTER));
        for ignored in ["Sun, 31 Dec 2023 23:59:59 GMT", "-1", "soon", ""] {
            assert_eq!(retry_after(ignored, now), None, "{ignored}");
        }
    }

    #[test]
    fn successful_response_can_reject_some_entries() {
        let interpret = |response| interpret_response(StatusCode::OK, &response, 3);
        let item = |status| json!({"create": {"status": status, "error": {"type": "t", "reason": "r"}}});
        assert_eq!(interpret(json!({"items": [{"create": {"status": 201}}, item(409)]})), Ok(()));
        assert!(matches!(interpret(json!({"items": [item(400), item(409)]})), Err(DeliveryError::Rejected(1, _))));
        assert!(matches!(interpret(json!({"items": [item(400), item(429)]})), Err(DeliveryError::Transient(_))));
        assert!(matches!(
            interpret(json!({"partialSuccess": {"rejectedLogRecords": "2"}})),
            Err(DeliveryError::Rejected(2, _))
        ));
        assert_eq!((interpret(json!({"partialSuccess": {}})), interpret(Value::Null)), (Ok(()), Ok(())));
        assert!(matches!(
            interpret_response(StatusCode::UNAUTHORIZED, &Value::Null, 3),
            Err(DeliveryError::Rejected(3, _))
        ));
    }
}
