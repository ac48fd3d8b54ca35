//! Runs jobs, such as the steps of workloads, in the processes of the nodes.
//!
//! Invariant: each job yields exactly one result. That of a job whose process has ended is [`Failure::Pending`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_ports::task::TaskSet;
use atoll_sim::Rng;
use parking_lot::Mutex;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

use super::placement;
use super::roster::Roster;
use super::workload::{Context, Failure, Shape, SharedTable, Verdict};
use super::workloads::NamedWorkload;
use crate::cluster::simulation::node::NodeHandle;
use crate::cluster::simulation::world::{self, World};

/// The table in which each node shows that it can write.
const CREATE_WRITES: &str = "CREATE TABLE liveness (node int)";

#[derive(Clone, Debug)]
pub enum Job {
    SetUpCluster(Shape),
    SetUp(NamedWorkload),
    PartitionTables,
    Step(NamedWorkload),
    ReadLatest(NamedWorkload),
    Write,
    CheckGroups,
    CheckAvailable,
    Conclude(NamedWorkload),
    CheckSettled,
    Check(NamedWorkload),
    CheckReplicas,
}

impl Job {
    async fn run(&self, cx: &mut Context) -> Verdict {
        // These jobs cannot be repeated as a whole, and a new cluster may still be moving groups and tables.
        if matches!(self, Job::SetUp(_) | Job::PartitionTables) {
            cx.client.retry_if_busy();
        }
        match self {
            Job::SetUpCluster(shape) => {
                placement::set_up_cluster(*shape, cx).await?;
                cx.client.query(CREATE_WRITES).await?;
                Ok(())
            }
            Job::SetUp(named) => named.workload.set_up(cx).await,
            Job::PartitionTables => placement::partition_tables(cx).await,
            Job::Step(named) => named.workload.step(cx).await,
            Job::ReadLatest(named) => named.workload.read_latest(cx).await,
            Job::Write => {
                cx.client.query(&format!("INSERT INTO liveness VALUES ({})", cx.node)).await?;
                Ok(())
            }
            Job::CheckGroups => placement::check_groups(cx).await,
            Job::CheckAvailable => placement::check_available(cx).await,
            Job::Conclude(named) => named.workload.conclude(cx).await,
            Job::CheckSettled => placement::check_settled(cx).await,
            Job::Check(named) => named.workload.check(cx).await,
            Job::CheckReplicas => {
                placement::verify(cx, "ALL").await?;
                // This comes last, because it overwrites the rows in which replicas could differ.
                placement::check_writable(cx).await
            }
        }
    }

    /// Returns the name of the workload, if the job is a step.
    pub fn step_of(&self) -> Option<&'static str> {
        if let Job::Step(named) = self { Some(named.name) } else { None }
    }

    /// Returns the name of the workload, if the job is a read of its latest writes.
    pub fn read_of(&self) -> Option<&'static str> {
        if let Job::ReadLatest(named) = self { Some(named.name) } else { None }
    }
}

pub type JobId = u64;

/// A job that has been sent to a node.
#[derive(Clone)]
pub struct Assignment {
    pub id: JobId,
    pub job: Job,
    pub node: u16,
    pub sent_at: Duration,
    seed: u64,
}

impl fmt::Display for Assignment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at node {} (job {}, sent at {:.3?})", self.job, self.node, self.id, self.sent_at)
    }
}

/// What the scenario shares with the clients of all nodes.
struct Shared {
    roster: Arc<Roster>,
    tables: Arc<[SharedTable]>,
    results: Mutex<Vec<(JobId, Verdict)>>,
}

/// The scenario's end of the connection to one process.
struct Process {
    /// The workloads limit the number of jobs.
    jobs: UnboundedSender<Assignment>,
    has_started: Arc<AtomicBool>,
}

/// The clients of one process.
pub struct NodeClients {
    jobs: UnboundedReceiver<Assignment>,
    has_started: Arc<AtomicBool>,
    shared: Arc<Shared>,
}

pub struct Clients {
    shared: Arc<Shared>,
    processes: BTreeMap<u16, Process>,
    running: BTreeMap<JobId, Assignment>,
    /// The steps that have succeeded since the last call of [`Clients::take_successful_steps`].
    successful_steps: Vec<(NamedWorkload, u16)>,
    last_id: JobId,
    rng: Rng,
}

impl Clients {
    pub fn new(roster: Arc<Roster>, workloads: &[NamedWorkload], rng: Rng) -> Clients {
        let tables = workloads.iter().flat_map(|named| named.workload.tables()).collect();
        let shared = Arc::new(Shared { roster, tables, results: Mutex::default() });
        Clients {
            shared,
            processes: BTreeMap::new(),
            running: BTreeMap::new(),
            successful_steps: vec![],
            last_id: 0,
            rng,
        }
    }

    /// Returns the clients for a new process of a node.
    pub fn connect(&mut self, node: u16) -> NodeClients {
        let (sender, receiver) = mpsc::unbounded_channel();
        let has_started = Arc::new(AtomicBool::new(false));
        self.processes.insert(node, Process { jobs: sender, has_started: has_started.clone() });
        NodeClients { jobs: receiver, has_started, shared: self.shared.clone() }
    }

    /// Returns the nodes whose processes accept jobs.
    pub fn started_nodes(&self) -> Vec<u16> {
        let started = self.processes.iter().filter(|(_, process)| process.has_started.load(Ordering::Relaxed));
        started.map(|(node, _)| *node).collect()
    }

    /// Sends a job to one of the [started nodes](Clients::started_nodes).
    pub fn send(&mut self, node: u16, job: Job) -> JobId {
        self.last_id += 1;
        let assignment = Assignment { id: self.last_id, job, node, sent_at: world::now(), seed: self.rng.bits() };
        self.running.insert(assignment.id, assignment.clone());
        // If the process has ended, `take_results` reports that.
        let _ = self.processes[&node].jobs.send(assignment);
        self.last_id
    }

    pub fn running(&self) -> impl Iterator<Item = &Assignment> {
        self.running.values()
    }

    /// Returns the jobs that have ended. Call it before a node gets a new process.
    pub fn take_results(&mut self, world: &World) -> Vec<(Assignment, Verdict)> {
        let results = std::mem::take(&mut *self.shared.results.lock());
        let mut ended: Vec<(Assignment, Verdict)> =
            results.into_iter().filter_map(|(id, verdict)| Some((self.running.remove(&id)?, verdict))).collect();
        for (assignment, verdict) in &ended {
            if let (Job::Step(named), Ok(())) = (&assignment.job, verdict) {
                self.successful_steps.push((named.clone(), assignment.node));
            }
        }
        self.processes.retain(|node, _| world.is_running(*node));
        let lost = self.running.extract_if(.., |_, assignment| !world.is_running(assignment.node));
        ended.extend(lost.map(|(_, assignment)| (assignment, Err(Failure::Pending("its process has ended".into())))));
        ended
    }

    /// Returns the workload and the node of each step that has just succeeded.
    pub fn take_successful_steps(&mut self) -> Vec<(NamedWorkload, u16)> {
        std::mem::take(&mut self.successful_steps)
    }
}

impl NodeClients {
    /// Runs each job in a task of its own. The steps and reads of a workload reuse their sessions, until one fails.
    pub async fn run(mut self, node: NodeHandle) {
        self.has_started.store(true, Ordering::Relaxed);
        let idle_clients = Arc::new(Mutex::new(BTreeMap::<_, Vec<_>>::new()));
        // A shutdown drops this future, and with it the sessions.
        let mut tasks = TaskSet::default();
        while let Some(Assignment { id, job, seed, .. }) = self.jobs.recv().await {
            let workload = job.step_of().or(job.read_of());
            let idle_client = idle_clients.lock().get_mut(&workload).and_then(Vec::pop);
            let mut cx = Context {
                node: node.node,
                client: idle_client.unwrap_or_else(|| node.client()),
                process: node.process.clone(),
                rng: Rng::new(seed),
                roster: self.shared.roster.clone(),
                tables: self.shared.tables.clone(),
            };
            let shared = self.shared.clone();
            let idle_clients = idle_clients.clone();
            tasks.spawn(async move {
                let verdict = job.run(&mut cx).await;
                if verdict.is_ok() && workload.is_some() {
                    idle_clients.lock().entry(workload).or_default().push(cx.client);
                }
                shared.results.lock().push((id, verdict));
                world::interrupt();
            });
        }
    }
}
