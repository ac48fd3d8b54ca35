//! A network that loses the answer to one message.

use crate::faults::Outcomes;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// A connection to the server, which ends without a word when the server has answered a message that contains a text.
///
/// `ends` tells whether an answer does so with these bytes: a client that is cut off before may have the server stop half-way.
pub async fn cutting_proxy(
    to: SocketAddr,
    at: &'static str,
    ends: fn(&[u8]) -> bool,
) -> Outcomes<(SocketAddr, Arc<AtomicBool>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let armed = Arc::new(AtomicBool::new(false));
    let cuts = armed.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let cuts = cuts.clone();
            tokio::spawn(async move {
                let Ok(server) = TcpStream::connect(to).await else { return };
                let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
                    (client.into_split(), server.into_split());
                let cut = AtomicBool::new(false);
                let forward = async {
                    let mut buffer = vec![0; 1 << 16];
                    while let Ok(n @ 1..) = from_client.read(&mut buffer).await {
                        if cuts.load(Ordering::Relaxed) && String::from_utf8_lossy(&buffer[..n]).contains(at) {
                            cut.store(true, Ordering::Relaxed);
                        }
                        if to_server.write_all(&buffer[..n]).await.is_err() {
                            return;
                        }
                    }
                };
                let backward = async {
                    let mut buffer = vec![0; 1 << 16];
                    while let Ok(n @ 1..) = from_server.read(&mut buffer).await {
                        // The server does it, the client will not hear of it.
                        let is_over = match cut.load(Ordering::Relaxed) {
                            true => ends(&buffer[..n]),
                            false => to_client.write_all(&buffer[..n]).await.is_err(),
                        };
                        if is_over {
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

/// Whether PostgreSQL's answer ends here: with ReadyForQuery, and the transaction's state.
pub fn ends_at_postgresql(answer: &[u8]) -> bool {
    matches!(answer, [.., b'Z', 0, 0, 0, 5, _])
}

/// Whether the answers to a message of several statements end here: each has a packet, which says whether more follow.
pub fn ends_at_mariadb(mut answers: &[u8]) -> bool {
    const MORE_FOLLOW: u8 = 8;
    let mut last = false;
    while let [low, middle, high, _number, rest @ ..] = answers {
        let length = u32::from_le_bytes([*low, *middle, *high, 0]) as usize;
        let Some((packet, others)) = rest.split_at_checked(length) else { return false };
        // After the mark of success: rows and number, which are 0 here, then the state. What is no success is the end.
        last = !matches!(packet, [0, 0, 0, state, ..] if state & MORE_FOLLOW != 0);
        answers = others;
    }
    last
}
