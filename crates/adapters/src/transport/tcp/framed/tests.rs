//! Tests of the protocol without sockets: batching, fairness, flow control, pings, and seeded fuzzing of the input.

use super::channel::{Channel, Interruption};
use super::driver::{Driver, Link};
use super::frame::{Frame, HEADER_BYTES, MAX_PAYLOAD_BYTES, kind};
use super::multiplexer::{Effects, Multiplexer, Role};
use crate::transport::tcp::envelope::{Codec, Envelope, SealedEnvelope};
use crate::transport::tcp::traffic::CallKind;
use crate::transport::tcp::{Options, STREAM_WINDOW};
use atoll_e2e::rng::Rng;
use atoll_model::NodeId;
use atoll_ports::transport::{STREAM_BUFFER_MESSAGES, Service};
use std::io;
use std::task::{Context, Poll, Waker};
use tokio::io::AsyncReadExt as _;
use tokio::time::Instant;

fn client_and_server() -> (Multiplexer, Multiplexer) {
    (Multiplexer::new(Role::Client), Multiplexer::new(Role::Server))
}

fn seal(message: &[u8]) -> SealedEnvelope {
    Codec::default().seal(Envelope::Message(message.to_vec().into()))
}

fn open(client: &mut Multiplexer, message: &[u8]) -> u64 {
    let permit = client.permits.clone().try_acquire_owned().expect("few channels are open");
    client.open(permit, Service::Sites, CallKind::Streaming, seal(message)).expect("the connection is open")
}

fn next_write(from: &mut Multiplexer) -> Vec<u8> {
    let mut bytes = Vec::new();
    from.write_frames(&mut bytes);
    bytes
}

fn transfer(from: &mut Multiplexer, to: &mut Multiplexer) -> io::Result<()> {
    to.read_frames(&mut next_write(from), &mut Effects::default())
}

fn poll(end: &mut Multiplexer, id: u64) -> Poll<Result<SealedEnvelope, Interruption>> {
    end.update(id, |channel| channel.poll_receive(&Context::from_waker(Waker::noop()))).unwrap_or(Poll::Pending)
}

/// Returns the next message of a channel, if it has arrived and is valid.
fn receive(end: &mut Multiplexer, id: u64) -> Option<Vec<u8>> {
    let Poll::Ready(Ok(sealed)) = poll(end, id) else { return None };
    let Ok(Envelope::Message(message)) = sealed.open() else { return None };
    Some(message.to_vec())
}

fn abandon(channel: &mut Channel) {
    channel.stop_receiving();
    channel.cancel();
}

#[test]
fn small_messages_share_one_write_and_overtake_a_large_one() -> io::Result<()> {
    let (mut client, mut server) = client_and_server();
    let large = open(&mut client, &vec![0; 1 << 20]);
    let small: Vec<u64> = (0..100).map(|_| open(&mut client, b"small")).collect();
    transfer(&mut client, &mut server)?;
    assert_eq!(receive(&mut server, large), None);
    for id in small {
        assert_eq!(receive(&mut server, id), Some(b"small".to_vec()));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn node_with_many_connections_pings_the_unused_ones_less_often() -> io::Result<()> {
    let options = Options::new(NodeId(1), "node");
    for (connections, is_used, seconds) in [(100, false, 6), (100, true, 2), (10, false, 2)] {
        let _others: Vec<_> = (1..connections).map(|_| options.connection_count.add()).collect();
        let link = Link::new(Role::Client, Codec::default());
        if is_used {
            link.with(|client| {
                open(client, b"");
                next_write(client);
            });
        }
        let (socket, mut peer) = tokio::io::duplex(1024);
        let driver = Driver::new(link, Box::new(socket), &options, drop);
        let started_at = Instant::now();
        let ping = async { peer.read_u8().await.map(|_| started_at.elapsed()) };
        let ((), delay) = tokio::join!(driver.run(String::new()), ping);
        assert_eq!(delay?.as_secs(), seconds, "{connections} connections, used: {is_used}");
    }
    Ok(())
}

#[test]
fn flow_control_bounds_even_empty_messages() -> io::Result<()> {
    let (mut client, mut server) = client_and_server();
    let id = open(&mut client, b"");
    let mut sent = 1;
    while client.update(id, |channel| !channel.is_full() && channel.send(seal(b""), false)) == Some(true) {
        sent += 1;
        assert!(sent <= STREAM_WINDOW as usize / HEADER_BYTES + 2 * STREAM_BUFFER_MESSAGES);
        transfer(&mut client, &mut server)?;
        transfer(&mut server, &mut client)?;
    }
    for _ in 0..sent {
        assert!(receive(&mut server, id).is_some());
        transfer(&mut server, &mut client)?;
        transfer(&mut client, &mut server)?;
    }
    Ok(())
}

#[test]
fn only_unwritten_requests_fail_as_unsent() {
    let mut client = Multiplexer::new(Role::Client);
    let written = open(&mut client, b"written");
    next_write(&mut client);
    let queued = open(&mut client, b"queued");
    client.fail("lost");
    assert!(matches!(poll(&mut client, written), Poll::Ready(Err(Interruption::Failed(_)))));
    assert!(matches!(poll(&mut client, queued), Poll::Ready(Err(Interruption::Unsent))));
}

#[test]
fn cancelled_calls_leave_no_state() -> io::Result<()> {
    let (mut client, mut server) = client_and_server();
    let unsent = open(&mut client, b"unsent");
    client.update(unsent, abandon);
    assert!(next_write(&mut client).is_empty());

    let partial = open(&mut client, &vec![0; 1 << 20]);
    transfer(&mut client, &mut server)?;
    client.update(partial, abandon);
    transfer(&mut client, &mut server)?;
    assert!(matches!(poll(&mut server, partial), Poll::Ready(Err(Interruption::Closed))));
    server.update(partial, abandon);
    for id in [unsent, partial] {
        assert!(client.update(id, |_| ()).is_none() && server.update(id, |_| ()).is_none());
    }
    Ok(())
}

#[test]
fn fuzzed_bytes_never_deliver_a_wrong_message() {
    for seed in 0..2000 {
        let mut rng = Rng::new(seed);
        let (mut client, mut server) = client_and_server();
        let mut messages = Vec::new();
        for _ in 0..3 {
            let length = if rng.chance(5) { MAX_PAYLOAD_BYTES - 1 + rng.below(3) } else { rng.below(40) };
            let message: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
            messages.push((open(&mut client, &message), message));
        }
        let original = next_write(&mut client);
        let mut bytes = original.clone();
        let position = rng.below(original.len());
        match rng.below(5) {
            0 => bytes[position] ^= 1_u8 << rng.below(8),
            1 => bytes.insert(position, rng.bits() as u8),
            2 => _ = bytes.remove(position),
            3 => bytes.truncate(position),
            _ => {}
        }
        let mut input = Vec::new();
        let result = bytes.chunks(1 + rng.below(100)).try_for_each(|chunk| {
            assert!(input.len() < HEADER_BYTES + MAX_PAYLOAD_BYTES, "seed {seed}");
            input.extend_from_slice(chunk);
            server.read_frames(&mut input, &mut Effects::default())
        });
        let mut delivered = 0;
        for (id, message) in &messages {
            if let Some(received) = receive(&mut server, *id) {
                assert!(received == *message, "seed {seed}");
                delivered += 1;
            }
        }
        let looks_intact = result.is_ok() && input.is_empty() && delivered == messages.len();
        assert_eq!(looks_intact, bytes == original, "seed {seed}");
    }
}

#[test]
fn fuzzed_frames_with_valid_checksums_cause_no_panic() {
    let filler = vec![0_u8; MAX_PAYLOAD_BYTES + 1];
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let (mut client, mut server) = client_and_server();
        open(&mut client, b"first");
        for _ in 0..200 {
            let kind = rng.below(usize::from(kind::GOODBYE) + 2) as u8;
            let id = rng.below(4) as u64;
            let mut frame = Frame::with_text(kind, id, "sites");
            if rng.chance(50) {
                frame.argument = *rng.pick(&[0, 1, STREAM_WINDOW, u32::MAX]);
                frame.payload = &filler[..*rng.pick(&[0, 1, MAX_PAYLOAD_BYTES, MAX_PAYLOAD_BYTES + 1])];
            }
            let mut bytes = Vec::new();
            frame.encode(&mut bytes);
            let expected = (frame.payload.len() <= MAX_PAYLOAD_BYTES).then_some(Some(frame));
            assert!(Frame::decode(&bytes).ok() == expected, "seed {seed}");
            let end = if rng.chance(50) { &mut client } else { &mut server };
            // Continue after an error, to reach more states.
            let _ = end.read_frames(&mut bytes, &mut Effects::default());
            receive(end, id);
            next_write(end);
        }
    }
}
