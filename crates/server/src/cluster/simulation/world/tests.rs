//! Tests the world with small programs instead of nodes.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use atoll_sim::{Run, Trace};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::sleep;

use super::{Latency, Link, World, address, current_node, interrupt, now, sockets};
use crate::cluster::simulation::child::{self, Simulation};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

fn run(simulation: Simulation<()>) -> Result<(), String> {
    (1..=3).try_for_each(|seed| child::run(Run { seed, trace: Trace::Off }, simulation))
}

fn new_world(seed: u64) -> World {
    World::new(seed, Latency { min: MILLISECOND, max: 5 * MILLISECOND })
}

struct PanicOnDrop;

impl Drop for PanicOnDrop {
    fn drop(&mut self) {
        panic!("a destructor has run");
    }
}

/// Starts a process with a thread that counts the seconds of its clock. The program returns after `lifetime`.
fn start_counter(world: &mut World, node: u16, lifetime: Duration) -> impl Fn() -> u64 + use<> {
    let seconds = Arc::new(AtomicU64::new(0));
    let counter = seconds.clone();
    world.start(node, move || {
        thread::spawn(move || {
            let _guard = PanicOnDrop;
            loop {
                thread::sleep(SECOND);
                assert_eq!(current_node(), Some(node));
                counter.fetch_add(1, Relaxed);
            }
        });
        sleep(lifetime)
    });
    move || seconds.load(Relaxed)
}

#[test]
fn threads_stop_with_their_process_and_while_it_is_paused() -> Result<(), String> {
    run(|seed| {
        let mut world = new_world(seed);
        let killed = start_counter(&mut world, 1, 100 * SECOND);
        let paused = start_counter(&mut world, 2, 100 * SECOND);
        let exited = start_counter(&mut world, 3, 3500 * MILLISECOND);
        world.run_for(2500 * MILLISECOND);
        world.kill(1);
        world.pause(2);
        world.run_for(10 * SECOND);
        assert_eq!([killed(), paused(), exited()], [2, 2, 3]);
        assert_eq!([1, 2, 3].map(|node| world.is_running(node)), [false, true, false]);

        let restarted = start_counter(&mut world, 1, 100 * SECOND);
        world.resume(2);
        world.run_for(1500 * MILLISECOND);
        assert_eq!([killed(), restarted(), paused()], [2, 1, 4]);
        Ok(())
    })
}

#[test]
fn drift_changes_a_sleep_in_progress_and_a_step_only_the_wall_clock() -> Result<(), String> {
    run(|seed| {
        let mut world = new_world(seed);
        world.start(1, async || {
            let started_at = Instant::now();
            let started_on_wall = SystemTime::now();
            sleep(10 * SECOND).await;
            assert_eq!(started_at.elapsed().as_secs(), 10);
            assert_eq!(started_on_wall.elapsed().ok(), Some(started_at.elapsed() - 3 * SECOND));
            interrupt();
        });
        let slow = start_counter(&mut world, 2, 100 * SECOND);
        world.set_clock_drift(2, -500_000);
        world.run_for(5 * SECOND);
        world.set_clock_drift(1, 250_000);
        world.step_wall_clock(1, -3_000_000);
        world.run_for(60 * SECOND);
        assert_eq!(world.elapsed().as_millis() / 10, 900);
        assert_eq!(slow(), 4);
        Ok(())
    })
}

/// What node 2 has seen of the numbers that node 1 sends to it.
#[derive(Default)]
struct Transfer {
    sent: u64,
    received: u64,
    /// The time that the last number has taken.
    delay: Duration,
    sent_at: Vec<Duration>,
    /// The first error of the sender since the test has taken it.
    error: Option<ErrorKind>,
}

type Shared = Arc<Mutex<Transfer>>;

async fn send_numbers(transfer: &Shared) -> io::Result<()> {
    let mut connection = sockets(1).connect(address(2)).await?;
    loop {
        let number = transfer.lock().sent;
        connection.write_u64(number).await?;
        transfer.lock().sent += 1;
        transfer.lock().sent_at.push(now());
        sleep(MILLISECOND * 2).await;
    }
}

async fn receive_numbers(transfer: Shared) -> io::Result<()> {
    let mut listener = sockets(2).listen(address(2)).await?;
    loop {
        let (mut connection, _) = listener.accept().await?;
        let mut previous = None;
        while let Ok(number) = connection.read_u64().await {
            assert!(previous.is_none_or(|previous| number == previous + 1), "{number} follows {previous:?}");
            previous = Some(number);
            let mut transfer = transfer.lock();
            transfer.received += 1;
            transfer.delay = now() - transfer.sent_at[number as usize];
        }
    }
}

fn start_receiver(world: &mut World, transfer: &Shared) {
    let transfer = transfer.clone();
    world.start(2, async move || receive_numbers(transfer).await.expect("the receiver should listen"));
}

/// Starts both nodes, and lets them connect.
fn start_transfer(seed: u64) -> (World, Shared) {
    let mut world = new_world(seed);
    let transfer = Shared::default();
    start_receiver(&mut world, &transfer);
    let sender = transfer.clone();
    world.start(1, async move || {
        while let Err(error) = send_numbers(&sender).await {
            sender.lock().error.get_or_insert(error.kind());
        }
    });
    assert_eq!(observe(&mut world, &transfer, SECOND), (true, None));
    (world, transfer)
}

/// Runs the world. Returns whether numbers have arrived, and the sender's first error.
fn observe(world: &mut World, transfer: &Shared, time: Duration) -> (bool, Option<ErrorKind>) {
    let before = transfer.lock().received;
    world.run_for(time);
    let mut transfer = transfer.lock();
    (transfer.received > before, transfer.error.take())
}

#[test]
fn held_slow_and_briefly_cut_links_deliver_everything_late() -> Result<(), String> {
    run(|seed| {
        let (mut world, transfer) = start_transfer(seed);
        for link in [Link::Held, Link::Cut] {
            world.set_link(1, 2, link);
            assert_eq!(observe(&mut world, &transfer, SECOND), (false, None));
            world.set_link(1, 2, Link::Open);
            // After a cut, the sender waits for its next retransmission.
            assert_eq!(observe(&mut world, &transfer, 10 * MILLISECOND), (link == Link::Held, None));
            assert_eq!(observe(&mut world, &transfer, SECOND), (true, None));
            assert!(transfer.lock().delay <= 5 * MILLISECOND);
        }
        world.set_link(1, 2, Link::Slow(300 * MILLISECOND));
        assert_eq!(observe(&mut world, &transfer, SECOND), (true, None));
        assert_eq!(transfer.lock().delay.as_millis() / 10, 30);
        Ok(())
    })
}

#[test]
fn long_cut_refusing_link_and_reset_break_the_connection() -> Result<(), String> {
    run(|seed| {
        let (mut world, transfer) = start_transfer(seed);
        world.reset_connections(2, 1);
        assert_eq!(observe(&mut world, &transfer, SECOND), (true, Some(ErrorKind::ConnectionReset)));
        world.set_link(1, 2, Link::Refusing);
        assert_eq!(observe(&mut world, &transfer, SECOND), (false, Some(ErrorKind::ConnectionReset)));
        assert_eq!(observe(&mut world, &transfer, SECOND), (false, Some(ErrorKind::ConnectionRefused)));
        world.set_link(1, 2, Link::Open);
        assert!(observe(&mut world, &transfer, SECOND).0);
        world.set_link(1, 2, Link::Cut);
        assert_eq!(observe(&mut world, &transfer, 120 * SECOND), (false, Some(ErrorKind::TimedOut)));
        Ok(())
    })
}

#[test]
fn killed_node_refuses_and_one_without_power_is_silent() -> Result<(), String> {
    run(|seed| {
        let (mut world, transfer) = start_transfer(seed);
        world.kill(2);
        assert_eq!(observe(&mut world, &transfer, SECOND), (false, Some(ErrorKind::ConnectionReset)));
        assert_eq!(observe(&mut world, &transfer, SECOND), (false, Some(ErrorKind::ConnectionRefused)));
        start_receiver(&mut world, &transfer);
        assert!(observe(&mut world, &transfer, SECOND).0);
        world.power_off(2);
        assert_eq!(observe(&mut world, &transfer, SECOND), (false, None));
        start_receiver(&mut world, &transfer);
        assert_eq!(observe(&mut world, &transfer, SECOND), (true, Some(ErrorKind::ConnectionReset)));
        Ok(())
    })
}

#[test]
fn sender_waits_for_a_paused_receiver_when_the_buffer_is_full() -> Result<(), String> {
    run(|seed| {
        let (mut world, transfer) = start_transfer(seed);
        world.pause(2);
        world.run_for(150 * SECOND);
        let unread = |transfer: &Transfer| transfer.sent - transfer.received;
        assert_eq!(unread(&transfer.lock()) * 8, 256 << 10);
        world.resume(2);
        assert_eq!(observe(&mut world, &transfer, SECOND), (true, None));
        assert!(unread(&transfer.lock()) < 5);
        Ok(())
    })
}

#[test]
fn panic_that_a_runtime_would_catch_fails_the_run() {
    let simulate = |seed| {
        let mut world = new_world(seed);
        world.start(2, async || drop(std::panic::catch_unwind(|| drop(PanicOnDrop))));
        world.run_for(SECOND);
        Ok(())
    };
    let error = run(simulate).expect_err("the run should fail");
    assert!(error.starts_with("node2 panicked at") && error.ends_with("a destructor has run"), "{error}");
}
