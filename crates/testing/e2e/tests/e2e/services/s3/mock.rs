//! A mock S3 store and instance metadata service on loopback, as strict as the strictest real stores.
//!
//! Invariant: the mock makes no outgoing connections. It checks access keys and tokens but not signatures, which the
//! SeaweedFS tests cover.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

const CREDENTIALS_PATH: &str = "/latest/meta-data/iam/security-credentials/";

/// A fault that affects the next applicable request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A request with this method gets status 503.
    Unavailable(&'static str),
    /// Completing a multipart upload returns an error with status 200.
    ErrorWithStatus200,
    /// A download stops halfway, and the connection stays open.
    Stall,
    /// The connection closes halfway through a download.
    Disconnect,
    /// A download takes three seconds, with pauses of a quarter of a second.
    Trickle,
    /// A download returns the whole object and ignores the requested range.
    IgnoreRange,
    /// An upload is damaged in transit.
    DamagedUpload,
}

/// How the store treats the header `Content-MD5` of an upload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Checksums {
    #[default]
    Optional,
    /// As in a bucket with Object Lock.
    Required,
    Unsupported,
}

#[derive(Default)]
pub struct MockState {
    pub objects: BTreeMap<String, Vec<u8>>,
    /// The keys of the objects that are listed with a modification time many years in the past.
    pub old_keys: Vec<String>,
    /// The parts of the multipart upload in progress.
    pub parts: Vec<Vec<u8>>,
    pub fault: Option<Fault>,
    pub checksums: Checksums,
    /// The number of uploads that were rejected because of their checksums.
    pub rejected_uploads: usize,
    /// True if listings omit all objects.
    pub hides_objects: bool,
    /// If set, a request for a segment of the change log gets no response, and is counted here.
    pub stalled_segments: Option<usize>,
    pub connections: usize,
    pub metadata_requests: usize,
    is_stopped: bool,
}

/// A mock server for the bucket `films`, which it serves under both `/films` and `/`. The access keys are `key`,
/// `writer` (which cannot list) and `temporary` (with the session token `token`).
pub struct MockS3 {
    pub address: SocketAddr,
    state: Arc<Mutex<MockState>>,
}

impl MockS3 {
    pub fn start() -> io::Result<MockS3> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let mock = MockS3 { address: listener.local_addr()?, state: Arc::default() };
        let state = mock.state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                if lock(&state).is_stopped {
                    return;
                }
                lock(&state).connections += 1;
                let state = state.clone();
                std::thread::spawn(move || serve(stream, &state));
            }
        });
        Ok(mock)
    }

    pub fn state(&self) -> MutexGuard<'_, MockState> {
        lock(&self.state)
    }
}

impl Drop for MockS3 {
    fn drop(&mut self) {
        self.state().is_stopped = true;
        // Wakes the thread that accepts connections.
        let _ = TcpStream::connect(self.address);
    }
}

fn lock(state: &Mutex<MockState>) -> MutexGuard<'_, MockState> {
    state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

struct Request {
    method: String,
    path: String,
    query: BTreeMap<String, String>,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

impl Request {
    fn read(reader: &mut BufReader<TcpStream>) -> io::Result<Option<Request>> {
        let lines = reader.by_ref().lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let Some((method, rest)) = head.first().and_then(|line| line.split_once(' ')) else { return Ok(None) };
        let target = rest.trim_end_matches(" HTTP/1.1");
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let query = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let query = query.map(|(name, value)| (name.to_owned(), decode(&value.replace('+', " ")))).collect();
        let headers = head.iter().filter_map(|line| line.split_once(": "));
        let headers: BTreeMap<_, _> = headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
        let length: usize = headers.get("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
        let mut body = vec![0; length];
        reader.read_exact(&mut body)?;
        Ok(Some(Request { method: method.to_owned(), path: decode(path), query, headers, body }))
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    fn parameter(&self, name: &str) -> &str {
        self.query.get(name).map_or("", String::as_str)
    }

    fn access_key(&self) -> &str {
        let in_header = self.header("authorization").split_once("Credential=");
        let credential = in_header.map_or(self.parameter("X-Amz-Credential"), |(_, credential)| credential);
        credential.split('/').next().unwrap_or_default()
    }
}

fn decode(text: &str) -> String {
    let mut pieces = text.split('%');
    let mut bytes = pieces.next().unwrap_or_default().as_bytes().to_vec();
    for piece in pieces {
        let (digits, rest) = piece.split_at(2);
        bytes.push(u8::from_str_radix(digits, 16).expect("two hexadecimal digits follow a percent sign"));
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

struct Response {
    status: u16,
    /// Additional header lines, each with its line ending.
    headers: String,
    body: Vec<u8>,
    /// The fault to apply while sending the body.
    fault: Option<Fault>,
}

fn ok(body: impl Into<Vec<u8>>) -> Response {
    Response { status: 200, headers: String::new(), body: body.into(), fault: None }
}

fn error(status: u16, code: &str) -> Response {
    Response { status, ..ok(format!("<Error><Code>{code}</Code><Message>from the mock</Message></Error>")) }
}

fn serve(stream: TcpStream, state: &Mutex<MockState>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream);
    while let Some(request) = Request::read(&mut reader)? {
        if let Some(stalled) = lock(state).stalled_segments.as_mut().filter(|_| request.path.ends_with(".log")) {
            *stalled += 1;
            continue;
        }
        let Response { status, headers, body, fault } = lock(state).respond(&request);
        let stream = reader.get_mut();
        let head = format!("HTTP/1.1 {status} Mock\r\nETag: \"1\"\r\nContent-Length: {}\r\n{headers}\r\n", body.len());
        stream.write_all(head.as_bytes())?;
        match fault {
            Some(Fault::Stall) => stream.write_all(&body[..body.len() / 2])?,
            Some(Fault::Disconnect) => return stream.write_all(&body[..body.len() / 2]),
            Some(Fault::Trickle) => {
                for chunk in body.chunks(body.len().div_ceil(12)) {
                    std::thread::sleep(Duration::from_millis(250));
                    stream.write_all(chunk)?;
                }
            }
            _ => stream.write_all(&body)?,
        }
    }
    Ok(())
}

impl MockState {
    fn respond(&mut self, request: &Request) -> Response {
        let method = request.method.as_str();
        if matches!(method, "PUT" | "POST") && request.header("content-length").is_empty() {
            return error(411, "MissingContentLength");
        }
        if request.path.starts_with("/latest/") {
            return self.metadata(request);
        }
        match request.access_key() {
            "key" | "writer" => {}
            "temporary" if request.header("x-amz-security-token") == "token" => {}
            _ => return error(403, "InvalidAccessKeyId"),
        }
        if request.path.starts_with("/missing") {
            return error(404, "NoSuchBucket");
        }
        if self.fault.take_if(|fault| matches!(*fault, Fault::Unavailable(affected) if affected == method)).is_some() {
            return error(503, "SlowDown");
        }
        if method == "PUT"
            && let Some(rejection) = self.check_upload(request)
        {
            self.rejected_uploads += 1;
            return rejection;
        }
        let path = request.path.strip_prefix("/films").unwrap_or(&request.path);
        let key = path.strip_prefix('/').unwrap_or(path);
        match (method, request.query.contains_key("uploadId")) {
            ("GET", _) if key.is_empty() => return self.list(request),
            ("GET", _) => return self.download(key, request.header("range")),
            ("POST", false) => return ok("<Result><Bucket>films</Bucket><UploadId>upload</UploadId></Result>"),
            ("POST", true) => return self.complete(key),
            ("PUT", true) => self.parts.push(request.body.clone()),
            ("PUT", false) => drop(self.objects.insert(key.to_owned(), request.body.clone())),
            ("DELETE", true) => self.parts.clear(),
            ("DELETE", false) => drop(self.objects.remove(key)),
            _ => return error(405, "MethodNotAllowed"),
        }
        ok("")
    }

    fn check_upload(&mut self, request: &Request) -> Option<Response> {
        if request.headers.keys().any(|name| name.starts_with("x-amz-checksum-")) {
            return Some(error(400, "InvalidArgument"));
        }
        let is_damaged = self.fault.take_if(|fault| *fault == Fault::DamagedUpload).is_some();
        match (request.header("content-md5"), self.checksums) {
            ("", Checksums::Required) => Some(error(400, "InvalidRequest")),
            ("", _) => None,
            (_, Checksums::Unsupported) => Some(error(501, "NotImplemented")),
            _ if !request.header("authorization").contains("content-md5") => Some(error(403, "AccessDenied")),
            (checksum, _) => {
                let is_intact = !is_damaged && checksum == STANDARD.encode(Md5::digest(&request.body));
                (!is_intact).then(|| error(400, "BadDigest"))
            }
        }
    }

    fn metadata(&mut self, request: &Request) -> Response {
        self.metadata_requests += 1;
        match request.path.strip_prefix(CREDENTIALS_PATH) {
            None => ok("session"),
            Some(_) if request.header("x-aws-ec2-metadata-token") != "session" => error(401, "Unauthorized"),
            Some("") => ok("role"),
            Some(_) => ok(r#"{"AccessKeyId": "temporary", "SecretAccessKey": "secret", "Token": "token",
                "Expiration": "2099-01-01T00:00:00Z"}"#),
        }
    }

    /// Lists one object per page.
    fn list(&self, request: &Request) -> Response {
        if request.access_key() == "writer" {
            return error(403, "AccessDenied");
        }
        let prefix = request.parameter("prefix");
        let continuation_token = request.parameter("continuation-token");
        let next = self.objects.keys().find(|key| key.starts_with(prefix) && key.as_str() > continuation_token);
        let page = next.filter(|_| !self.hides_objects).map(|key| {
            let year = if self.old_keys.contains(key) { 2001 } else { 2099 };
            let size = self.objects[key].len();
            format!(
                "<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>{year}-01-01T00:00:00.000Z</LastModified>\
                 </Contents><NextContinuationToken>{key}</NextContinuationToken>"
            )
        });
        ok(format!("<ListBucketResult><Name>films</Name>{}</ListBucketResult>", page.unwrap_or_default()))
    }

    fn download(&mut self, key: &str, range: &str) -> Response {
        let fault = self.fault.take_if(|fault| !matches!(*fault, Fault::Unavailable(_)));
        let Some(object) = self.objects.get(key) else { return error(404, "NoSuchKey") };
        let Some((first, last)) = range.strip_prefix("bytes=").and_then(|range| range.split_once('-')) else {
            return ok(object.clone());
        };
        if fault == Some(Fault::IgnoreRange) {
            return ok(object.clone());
        }
        let number = |text: &str| text.parse::<usize>().expect("a range has two numbers");
        let start = number(first);
        let end = object.len().min(number(last) + 1);
        if start >= end {
            return error(416, "InvalidRange");
        }
        let headers = format!("Content-Range: bytes {start}-{}/{}\r\n", end - 1, object.len());
        Response { status: 206, headers, body: object[start..end].to_vec(), fault }
    }

    fn complete(&mut self, key: &str) -> Response {
        if self.fault.take() == Some(Fault::ErrorWithStatus200) {
            return error(200, "InternalError");
        }
        let Some((last, others)) = self.parts.split_last() else { return error(400, "InvalidPart") };
        if others.iter().any(|part| part.len() != others[0].len() || part.len() < last.len()) {
            return error(400, "InvalidPart");
        }
        self.objects.insert(key.to_owned(), std::mem::take(&mut self.parts).concat());
        ok("<CompleteMultipartUploadResult><ETag>\"1\"</ETag></CompleteMultipartUploadResult>")
    }
}
