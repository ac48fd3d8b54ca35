//! Runs `checks.http`, a list of requests with their expected responses. Requests use the format of editors' HTTP
//! clients. Each is followed by a line such as `HTTP 200` and, optionally, the expected JSON body.
//!
//! Invariant: an expected object may omit fields, and an expected array may omit rows. A value that consists of
//! `{{name}}` captures the response's value on first use, and stands for that value afterwards.

use atoll_http::header::CONTENT_TYPE;
use atoll_http::{Body, Connection, Request};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::error::{ApplicationError, Result};
use super::folder::Folder;
use atoll_cli::term;

/// The timeout and the maximum size of a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// How long a GET request is retried until it returns the expected result, because consumers may still be processing
/// events.
const GET_RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// A request and its expected response.
#[derive(Debug, Default, PartialEq)]
struct Check {
    /// The title, in the form `part: description`.
    title: String,
    line: usize,
    method: String,
    url: String,
    headers: Vec<(String, String)>,
    body: String,
    status: u16,
    expected_body: Option<Value>,
}

impl Check {
    fn part(&self) -> &str {
        self.title.split_once(':').map_or("", |(part, _)| part.trim())
    }
}

/// Runs the checks in order. A check belongs to the part that its title names before the colon. If `part` is given,
/// runs that part's checks and all earlier checks, which the part may depend on. The earlier checks are shown only if
/// they fail. Returns true if no check failed.
pub(super) async fn run(folder: &Folder, server: SocketAddr, part: Option<&str>) -> Result<bool> {
    let mut checks = parse_checks(&folder.read(Path::new("checks.http"))?)?;
    let is_selected = |check: &Check| part.is_none_or(|part| check.part() == part);
    let last = checks.iter().rposition(is_selected).ok_or_else(|| {
        let mut parts: Vec<&str> = checks.iter().map(Check::part).collect();
        parts.dedup();
        ApplicationError::Check {
            line: 1,
            reason: format!("no matching checks; the available parts are {}", parts.join(", ")),
        }
    })?;
    checks.truncate(last + 1);
    let mut captures = BTreeMap::new();
    let mut passed = 0;
    let mut failed = 0;
    for check in &checks {
        let outcome = run_with_retries(check, server, &mut captures).await;
        match &outcome {
            Ok(()) if is_selected(check) => {
                passed += 1;
                term::eprint_line(format_args!("ok      {}", check.title));
            }
            Ok(()) => {}
            Err(reason) => {
                failed += 1;
                term::eprint_line(format_args!("FAILED  {} (checks.http:{}): {reason}", check.title, check.line));
            }
        }
    }
    term::eprint_line(format_args!("{passed} passed, {failed} failed"));
    Ok(failed == 0)
}

fn parse_checks(text: &str) -> Result<Vec<Check>> {
    let mut checks: Vec<Check> = vec![];
    let mut lines = text.lines().zip(1..).peekable();
    while let Some((line, number)) = lines.next() {
        let invalid = |line, reason: &str| Err(ApplicationError::Check { line, reason: reason.to_owned() });
        let Some(title) = line.strip_prefix("###") else {
            if line.trim().is_empty() || line.starts_with('#') || line.starts_with("//") {
                continue;
            }
            return invalid(number, "a check must begin with `### part: description`");
        };
        let mut check = Check { title: title.trim().to_owned(), line: number, ..Check::default() };
        while lines.next_if(|(line, _)| line.trim().is_empty() || line.starts_with("# ")).is_some() {}
        let Some((request, line_number)) = lines.next_if(|(line, _)| !line.starts_with("###")) else {
            return invalid(number, "expected a request after this title");
        };
        let mut words = request.split_whitespace();
        (check.method, check.url) = match (words.next(), words.next()) {
            (Some(method), Some(url)) => (method.to_ascii_uppercase(), url.to_owned()),
            _ => {
                return invalid(
                    line_number,
                    "invalid request line, expected the form `GET http://localhost:8080/path`",
                );
            }
        };
        while let Some((header, line_number)) =
            lines.next_if(|(line, _)| !line.trim().is_empty() && status(line).is_none())
        {
            match header.split_once(':') {
                Some((name, value)) => check.headers.push((name.trim().to_owned(), value.trim().to_owned())),
                None => return invalid(line_number, "invalid header, expected the form `Name: value`"),
            }
        }
        while let Some((line, _)) = lines.next_if(|(line, _)| !line.starts_with("###") && status(line).is_none()) {
            check.body.push_str(line);
            check.body.push('\n');
        }
        check.body = check.body.trim().to_owned();
        check.status = match lines.next_if(|(line, _)| status(line).is_some()).and_then(|(line, _)| status(line)) {
            Some(status) => status,
            None => return invalid(number, "missing expected response, add a line such as `HTTP 200`"),
        };
        let mut expected = String::new();
        let mut line_number = number;
        while let Some((line, current_line)) = lines.next_if(|(line, _)| !line.starts_with("###")) {
            line_number = if expected.trim().is_empty() { current_line } else { line_number };
            expected.push_str(line);
            expected.push('\n');
        }
        if !expected.trim().is_empty() {
            let parsed = serde_json::from_str(&expected);
            check.expected_body =
                Some(parsed.map_err(|e| ApplicationError::Check {
                    line: line_number,
                    reason: format!("invalid JSON: {e}"),
                })?);
        }
        checks.push(check);
    }
    Ok(checks)
}

/// Parses a status line such as `HTTP 200` or `HTTP/1.1 200`.
fn status(line: &str) -> Option<u16> {
    let mut words = line.split_whitespace();
    words.next().filter(|word| word.starts_with("HTTP"))?;
    words.find_map(|word| word.parse().ok().filter(|status| (100..600).contains(status)))
}

type Captures = BTreeMap<String, Value>;

/// Replaces each `{{name}}` in a text with its captured value.
fn substitute(text: &str, captures: &Captures) -> std::result::Result<String, String> {
    let mut out = String::new();
    let mut rest = text;
    while let Some((before, (name, after))) =
        rest.split_once("{{").and_then(|(before, remainder)| Some((before, remainder.split_once("}}")?)))
    {
        out.push_str(before);
        match captures.get(name.trim()) {
            Some(Value::String(text)) => out.push_str(text),
            Some(other) => out.push_str(&other.to_string()),
            None => return Err(format!("no response has captured {{{{{}}}}} yet", name.trim())),
        }
        rest = after;
    }
    out.push_str(rest);
    Ok(out)
}

async fn run_with_retries(
    check: &Check,
    server: SocketAddr,
    captures: &mut Captures,
) -> std::result::Result<(), String> {
    let started_at = Instant::now();
    loop {
        let mut trial = captures.clone();
        let outcome = run_check(check, server, &mut trial).await;
        if outcome.is_ok() {
            *captures = trial;
        }
        if outcome.is_ok() || check.method != "GET" || started_at.elapsed() > GET_RETRY_TIMEOUT {
            return outcome;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn run_check(check: &Check, server: SocketAddr, captures: &mut Captures) -> std::result::Result<(), String> {
    let url = substitute(&check.url, captures)?;
    let (address, path) = match url.strip_prefix("http://") {
        Some(rest) => match rest.find('/') {
            Some(path_start) => (rest[..path_start].to_owned(), &rest[path_start..]),
            None => (rest.to_owned(), "/"),
        },
        None if url.starts_with('/') => (server.to_string(), url.as_str()),
        None => return Err("URL must begin with http:// or a slash".to_owned()),
    };
    let mut request = Request::builder().method(check.method.as_str()).uri(path);
    for (name, value) in &check.headers {
        request = request.header(name.as_str(), substitute(value, captures)?);
    }
    if !check.body.is_empty() && !check.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(CONTENT_TYPE.as_str()))
    {
        request = request.header(CONTENT_TYPE, "application/json");
    }
    let body = Body::full(substitute(&check.body, captures)?);
    let exchange = async { Connection::open(&address).await?.request(request, body, MAX_RESPONSE_BYTES).await };
    let timed_response = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await;
    let response = timed_response.map_err(|_| format!("no response after {} s", RESPONSE_TIMEOUT.as_secs()))?;
    let response = response.map_err(|e| format!("{address}: {e}"))?;
    let status = response.status().as_u16();
    let text = String::from_utf8_lossy(response.body());
    let excerpt = || text.chars().take(500).collect::<String>();
    if status != check.status {
        return Err(format!("got HTTP {status}, expected {}: {}", check.status, excerpt()));
    }
    let Some(expected) = &check.expected_body else { return Ok(()) };
    let actual = serde_json::from_str(&text).map_err(|_| format!("response is not valid JSON: {}", excerpt()))?;
    if matches_expected(expected, &actual, captures) {
        Ok(())
    } else {
        Err(format!("got {}, expected {expected}", excerpt()))
    }
}

/// Returns true if a response matches the expected value. Captures the values of names that are not set yet.
fn matches_expected(expected: &Value, actual: &Value, captures: &mut Captures) -> bool {
    match (expected, actual) {
        (Value::String(text), _) if capture_name(text).is_some() => {
            let name = capture_name(text).unwrap_or_default();
            *captures.entry(name.to_owned()).or_insert_with(|| actual.clone()) == *actual
        }
        (Value::Object(expected), Value::Object(actual)) => expected
            .iter()
            .all(|(key, expected)| actual.get(key).is_some_and(|actual| matches_expected(expected, actual, captures))),
        // The expected rows must all appear, in order.
        (Value::Array(expected), Value::Array(actual)) => {
            let mut rows = actual.iter();
            expected.len() <= actual.len()
                && (!expected.is_empty() || actual.is_empty())
                && expected.iter().all(|expected| {
                    rows.any(|row| {
                        let mut trial = captures.clone();
                        let is_match = matches_expected(expected, row, &mut trial);
                        if is_match {
                            *captures = trial;
                        }
                        is_match
                    })
                })
        }
        _ => expected == actual,
    }
}

/// Returns the name in `{{name}}`.
fn capture_name(text: &str) -> Option<&str> {
    text.strip_prefix("{{")?.strip_suffix("}}").map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn parses_checks() {
        let text = "# why\n\n### write: a post\nPOST http://localhost:8081/api/posts\nContent-Type: application/json\n\n\
                    {\"a\": 1,\n \"b\": 2}\n\nHTTP 201\n{\"id\": \"{{post}}\"}\n\n### read: it\r\n\r\nGET /api/{{post}}\r\nHTTP/1.1 404\r\n";
        let checks = parse_checks(text).expect("two checks");
        assert_eq!(checks.len(), 2);
        let [first, second] = &checks[..] else { panic!("{checks:?}") };
        assert_eq!((first.part(), first.line, first.status), ("write", 3, 201));
        assert_eq!(first.headers, [("Content-Type".to_owned(), "application/json".to_owned())]);
        assert_eq!(
            (first.body.as_str(), &first.expected_body),
            ("{\"a\": 1,\n \"b\": 2}", &Some(json!({ "id": "{{post}}" })))
        );
        assert_eq!((second.method.as_str(), second.url.as_str(), second.status), ("GET", "/api/{{post}}", 404));
        assert_eq!(second.expected_body, None);
        for (text, line) in [
            ("GET /x", 1),
            ("### a", 1),
            ("### a\nGET", 2),
            ("### a\nGET /x\n", 1),
            ("### a\nGET /x\nnonsense\nHTTP 200", 3),
            ("### a\nGET /x\nHTTP 200\n{", 4),
        ] {
            assert!(
                matches!(parse_checks(text), Err(ApplicationError::Check { line: at, .. }) if at == line),
                "{text:?}"
            );
        }
    }

    #[test]
    fn responses_may_contain_extra_data() {
        let mut captures = Captures::new();
        assert!(matches_expected(&json!({ "id": "{{id}}" }), &json!({ "id": 7, "more": true }), &mut captures));
        assert_eq!(substitute("/a/{{id}}/{{ id }}", &captures), Ok("/a/7/7".to_owned()));
        assert!(substitute("{{other}}", &captures).is_err());
        assert!(!matches_expected(&json!({ "id": "{{id}}" }), &json!({ "id": 8 }), &mut captures));
        let rows = json!([{ "n": 1, "k": "a" }, { "n": 2, "k": "b" }, { "n": 3, "k": "c" }]);
        assert!(matches_expected(&json!([{ "n": 1 }, { "n": 3, "k": "{{k}}" }]), &rows, &mut captures));
        assert_eq!(captures.get("k"), Some(&json!("c")));
        assert!(!matches_expected(&json!([{ "n": 3 }, { "n": 1 }]), &rows, &mut captures));
        assert!(
            !matches_expected(&json!([]), &rows, &mut captures)
                && matches_expected(&json!([]), &json!([]), &mut captures)
        );
    }
}
