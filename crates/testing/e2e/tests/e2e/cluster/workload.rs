//! The clients that keep a cluster busy while a test injects a fault.

use atoll_e2e::bank::{TOTAL_BALANCE, Teller};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::pacer::Pacer;
use atoll_e2e::server::Server;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Runs `clients` threads for `duration`. Each thread receives its zero-based index and a stop flag.
pub(super) fn run_concurrently<T: Send>(
    clients: usize,
    duration: Duration,
    work: impl Fn(usize, &AtomicBool) -> Result<T, atoll_e2e::wire::Error> + Sync,
) -> Result<Vec<T>, atoll_e2e::wire::Error> {
    let work = &work;
    let stop = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..clients).map(|n| scope.spawn(move || work(n, stop))).collect();
        std::thread::sleep(duration);
        stop.store(true, Ordering::Relaxed);
        workers.into_iter().map(|worker| worker.join().expect("client thread should not panic")).collect()
    })
}

/// Injects a fault while the workload runs, and keeps the workload running for a few more seconds. Returns the longest
/// interval between two acknowledged writes of a separate probe client.
pub(super) fn run_with_fault(
    cluster: &Cluster,
    tellers: &mut [Teller],
    inject_fault: impl FnOnce() -> std::io::Result<()>,
) -> Result<Duration, Box<dyn std::error::Error>> {
    let stop = AtomicBool::new(false);
    let clients = tellers.len() + 1 + cluster.size();
    let run_teller = |teller: &mut Teller| {
        teller.run_across_faults(cluster, Pacer::one_of(clients), |_| stop.load(Ordering::Relaxed))
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = tellers.iter_mut().map(|t| scope.spawn(move || run_teller(t))).collect();
        let prober = scope.spawn(|| longest_write_gap(cluster, Pacer::one_of(clients), &stop));
        let stop_flag = &stop;
        let readers: Vec<_> = (1..=cluster.size())
            .map(|id| scope.spawn(move || check_sums(cluster, id, Pacer::one_of(clients), stop_flag)))
            .collect();
        std::thread::sleep(Duration::from_millis(500));
        let fault_result = inject_fault();
        std::thread::sleep(Duration::from_secs(4));
        stop.store(true, Ordering::Relaxed);
        for worker in workers {
            worker.join().expect("client thread should not panic")?;
        }
        fault_result?;
        let sums: Vec<usize> = readers
            .into_iter()
            .map(|reader| reader.join().expect("reader thread should not panic"))
            .collect::<Result<_, String>>()?;
        println!("correct sums read on each node: {sums:?}");
        Ok(prober.join().expect("probe thread should not panic"))
    })
}

/// Repeatedly sums all accounts on one node and checks that concurrent transfers never change the total. Returns the
/// number of successful reads.
fn check_sums(cluster: &Cluster, id: usize, mut pacer: Pacer, stop: &AtomicBool) -> Result<usize, String> {
    let mut successful_reads = 0;
    let mut client = None;
    while !stop.load(Ordering::Relaxed) {
        pacer.pause();
        let connection = match client.take() {
            Some(client) => Ok(client),
            None => cluster.node(id).connect(),
        };
        let read = connection.and_then(|mut connection| {
            connection.set_timeout(Duration::from_secs(5))?;
            let sum = connection.query("SELECT sum(balance) FROM accounts")?;
            Ok((connection, sum.scalar().map(str::to_owned)))
        });
        match read {
            Ok((connection, sum)) if sum == Some(TOTAL_BALANCE.to_string()) => {
                (successful_reads, client) = (successful_reads + 1, Some(connection));
            }
            Ok((_, sum)) => return Err(format!("node {id} read a sum of {sum:?} instead of {TOTAL_BALANCE}")),
            Err(_) => {}
        }
    }
    Ok(successful_reads)
}

/// Updates the probe row repeatedly, reconnecting after each failure. Returns the longest interval between successful
/// writes.
fn longest_write_gap(cluster: &Cluster, mut pacer: Pacer, stop: &AtomicBool) -> Duration {
    let mut last_write_at = Instant::now();
    let mut longest = Duration::ZERO;
    let mut client = None;
    while !stop.load(Ordering::Relaxed) {
        pacer.pause();
        let connection = match client.take() {
            Some(client) => Ok(client),
            None => cluster.connect(),
        };
        let result = connection.and_then(|mut connection| {
            connection.set_timeout(Duration::from_secs(5))?;
            connection.query("UPDATE probe SET n = n + 1 WHERE id = 1")?;
            Ok(connection)
        });
        if let Ok(connection) = result {
            client = Some(connection);
            longest = longest.max(last_write_at.elapsed());
            last_write_at = Instant::now();
        }
    }
    longest.max(last_write_at.elapsed())
}
