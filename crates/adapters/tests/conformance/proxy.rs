//! A TCP proxy that drops the response to one message.

use crate::faults::CheckResult;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// Starts a proxy that, once armed, closes a connection instead of delivering the response to a message that contains
/// `trigger`.
///
/// `is_response_complete` returns true if the given bytes complete a response. Closing earlier could make the server
/// stop partway through.
pub async fn response_dropping_proxy(
    server_address: SocketAddr,
    trigger: &'static str,
    is_response_complete: fn(&[u8]) -> bool,
) -> CheckResult<(SocketAddr, Arc<AtomicBool>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let armed = Arc::new(AtomicBool::new(false));
    let is_armed = armed.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let is_armed = is_armed.clone();
            tokio::spawn(async move {
                let Ok(server) = TcpStream::connect(server_address).await else { return };
                let (mut from_client, mut to_client) = client.into_split();
                let (mut from_server, mut to_server) = server.into_split();
                let drop_response = AtomicBool::new(false);
                let forward = async {
                    let mut buffer = vec![0; 1 << 16];
                    while let Ok(n @ 1..) = from_client.read(&mut buffer).await {
                        if is_armed.load(Ordering::Relaxed) && String::from_utf8_lossy(&buffer[..n]).contains(trigger) {
                            drop_response.store(true, Ordering::Relaxed);
                        }
                        if to_server.write_all(&buffer[..n]).await.is_err() {
                            return;
                        }
                    }
                };
                let backward = async {
                    let mut buffer = vec![0; 1 << 16];
                    while let Ok(n @ 1..) = from_server.read(&mut buffer).await {
                        // The server executes the command, but the client does not get the response.
                        let should_close = match drop_response.load(Ordering::Relaxed) {
                            true => is_response_complete(&buffer[..n]),
                            false => to_client.write_all(&buffer[..n]).await.is_err(),
                        };
                        if should_close {
                            return;
                        }
                    }
                };
                tokio::select! { () = forward => {}, () = backward => {} }
            });
        }
    });
    Ok((address, armed))
}

/// Returns true if the bytes end with PostgreSQL's ReadyForQuery message.
pub fn is_postgres_response_complete(response: &[u8]) -> bool {
    matches!(response, [.., b'Z', 0, 0, 0, 5, _])
}

/// Returns true if the bytes complete the response to a multi-statement query. Each statement's packet has a flag for
/// more results.
pub fn is_mariadb_response_complete(mut responses: &[u8]) -> bool {
    const SERVER_MORE_RESULTS_EXISTS: u8 = 8;
    let mut is_complete = false;
    while let [low, middle, high, _sequence_id, rest @ ..] = responses {
        let length = u32::from_le_bytes([*low, *middle, *high, 0]) as usize;
        let Some((packet, others)) = rest.split_at_checked(length) else { return false };
        // An OK packet has the affected rows and the insert id, both 0 here, followed by the status flags. Any other
        // packet ends the response.
        is_complete = !matches!(packet, [0, 0, 0, status_flags, ..] if status_flags & SERVER_MORE_RESULTS_EXISTS != 0);
        responses = others;
    }
    is_complete
}
