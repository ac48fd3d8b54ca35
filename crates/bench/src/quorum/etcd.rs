//! A three-member etcd cluster, and a minimal client with a hand-encoded gRPC `Put`.
//!
//! Invariant: etcd runs with its default settings, so acknowledged writes are durable.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use atoll_cli::free_port::free_port;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tempfile::TempDir;

use super::retry_until_ok;
use crate::error::{BenchError, unexpected};
use crate::http::Http;
use crate::servers::Process;

/// A running etcd cluster.
pub struct Etcd {
    /// The version that etcd reports.
    pub version: String,
    /// The client port and process of each member.
    members: Vec<(u16, Process)>,
}

impl Etcd {
    /// Starts the cluster. Returns `None` if the program is not installed.
    pub fn start(program: &Path) -> Result<Option<Etcd>, BenchError> {
        let version_output = match Command::new(program).arg("--version").output() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            output => String::from_utf8_lossy(&output?.stdout).into_owned(),
        };
        let version = version_output.split_whitespace().nth(2).unwrap_or("of unknown version").to_owned();
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let peers = [free_port()?, free_port()?, free_port()?];
        let initial_cluster = peers.map(|peer| format!("m{peer}={}", url(peer))).join(",");
        let mut members = vec![];
        for peer in peers {
            let data = TempDir::with_prefix("atoll-bench-etcd-")?;
            let port = free_port()?;
            let mut command = Command::new(program);
            command.args(["--name", &format!("m{peer}"), "--initial-cluster", &initial_cluster]);
            command.args(["--listen-peer-urls", &url(peer), "--initial-advertise-peer-urls", &url(peer)]);
            command.args(["--listen-client-urls", &url(port), "--advertise-client-urls", &url(port)]);
            command.arg("--data-dir").arg(data.path().join("data")).stderr(Stdio::null());
            // Stop with SIGKILL, because on a graceful shutdown the leader waits to transfer leadership.
            members.push((port, Process::start(command, "-KILL", data)?));
        }
        Ok(Some(Etcd { version, members }))
    }

    /// Returns the leader's client port.
    pub async fn leader(&self) -> Result<u16, BenchError> {
        retry_until_ok(async || {
            for (port, _) in &self.members {
                let metrics = Http::connect(*port).await?.get("/metrics").await?;
                if metrics.split(|byte| *byte == b'\n').any(|line| line == b"etcd_server_is_leader 1") {
                    return Ok(*port);
                }
            }
            Err(unexpected("etcd has no leader"))
        })
        .await
    }
}

/// A connection to an etcd member.
pub struct Client(SendRequest<Full<Bytes>>);

impl Client {
    pub async fn connect(port: u16) -> Result<Client, BenchError> {
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await.map_err(unexpected)?;
        tokio::spawn(connection);
        Ok(Client(sender))
    }

    /// Sets a key.
    pub async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), BenchError> {
        let head = Request::post("http://127.0.0.1/etcdserverpb.KV/Put").header("content-type", "application/grpc");
        let request = head.header("te", "trailers").body(put_request(key, value).into()).map_err(unexpected)?;
        self.0.ready().await.map_err(unexpected)?;
        let (head, body) = self.0.send_request(request).await.map_err(unexpected)?.into_parts();
        let body = body.collect().await.map_err(unexpected)?;
        // An error response has no body, and its status is in the headers.
        let end = body.trailers().unwrap_or(&head.headers);
        let is_ok = end.get("grpc-status").is_some_and(|status| status == "0");
        if is_ok { Ok(()) } else { Err(unexpected(format!("etcd rejected a put: {end:?}"))) }
    }
}

/// Encodes a `Put` request as a gRPC frame, with the key and value as protobuf fields 1 and 2. Each must be short
/// enough for a one-byte length.
fn put_request(key: &[u8], value: &[u8]) -> Vec<u8> {
    assert!(key.len().max(value.len()) < 128, "key and value must be shorter than 128 bytes");
    let message = [&[0x0a, key.len() as u8], key, &[0x12, value.len() as u8], value].concat();
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
}
