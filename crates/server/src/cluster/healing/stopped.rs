//! Opens the store of a cluster node. If it is damaged and the cluster permits a reset, this discards the damaged
//! members or sites, or else replaces the store with an empty one.
//!
//! Invariant: the data directory is locked from before the permission is requested until the data is discarded.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use atoll_adapters::transport::sockets::{Sockets, Tcp};
use atoll_adapters::transport::tcp::{self, TcpTransport};
use atoll_front::{Availability, FrontConfig, Process, Unavailable};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, probes};
use atoll_peers::marks::FormerCluster;
use atoll_peers::resets::Reporter;
use atoll_protocol::reset::{Obstacle, Situation, Verdict};
use atoll_storage::{Store, StoreOptions};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::directory::{DataDirectory, Plan};
use crate::components::{self, StartError};
use crate::config::ServeConfig;
use crate::systemd;
use crate::units::Addresses;

/// Time for which a node that could serve with its damaged store waits for the permission.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time after which a waiting node opens its listeners, in order to tell clients and health probes why it waits.
const LISTEN_DELAY: Duration = Duration::from_secs(3);
/// The smallest cluster that has a majority without one of its nodes.
const MIN_NODES: usize = 3;

const WAIT_HINT: &str = "Start the other nodes of the cluster. If their data is lost too, run atoll salvage.";

/// The options for [`open_store`].
pub(crate) struct OpenOptions {
    pub(crate) store: StoreOptions,
    /// The network through which the node asks for a reset.
    pub(crate) sockets: Arc<dyn Sockets>,
    /// True if the node opens its client listeners while it waits for the answer.
    pub(crate) has_listeners: bool,
}

impl OpenOptions {
    pub(crate) fn of(config: &ServeConfig) -> OpenOptions {
        OpenOptions { store: components::store_options(config), sockets: Arc::new(Tcp), has_listeners: true }
    }
}

/// Opens the store of node `me`.
///
/// # Errors
/// `DataCorrupted` if the store cannot be used and must not be replaced, and the errors of opening it.
pub(crate) async fn open_store(
    config: &ServeConfig,
    me: NodeId,
    options: OpenOptions,
) -> Result<Arc<Store>, StartError> {
    let reset = Reset { config, me, options: &options, directory: DataDirectory::new(&config.data) };
    reset.resume().await?;
    let mut discarded = None;
    let store = loop {
        match components::open_store(config, options.store.clone()).await {
            // A store that was repaired can have further damage.
            Err(StartError::Engine(damage))
                if damage.kind() == ErrorKind::DataCorrupted && discarded != Some(Discarded::Store) =>
            {
                discarded = Some(reset.run(&damage, None).await?);
            }
            opened => break opened?,
        }
    };
    store.set_replicated();
    if let Some(marker) = reset.directory.marker() {
        store.report_damage(marker.damage());
    }
    Ok(store)
}

/// Returns [`StartError::Damaged`] if damage of the open store may be the reason why the node could not start.
pub(crate) fn explain_failed_start(data: &Path, store: &Store, error: StartError) -> StartError {
    match store.damage() {
        Some(damage) if DataDirectory::new(data).write_marker(&damage, Plan::Abandon).is_ok() => {
            StartError::Damaged(damage)
        }
        _ => error,
    }
}

/// What a reset has given up.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Discarded {
    Parts,
    Store,
}

/// The reset of a node that has not opened its store.
struct Reset<'a> {
    config: &'a ServeConfig,
    me: NodeId,
    options: &'a OpenOptions,
    directory: DataDirectory,
}

impl Reset<'_> {
    /// Continues what the previous process has begun.
    async fn resume(&self) -> Result<(), StartError> {
        if self.directory.is_moving() {
            let _lock = self.lock()?;
            self.directory.run(DataDirectory::finish_moving).await?;
        }
        let Some(marker) = self.directory.marker() else { return Ok(()) };
        let deadline = match marker.plan {
            Plan::Serve | Plan::Postpone => return Ok(()),
            Plan::Leave => Some(Instant::now() + LEAVE_TIMEOUT),
            Plan::Abandon => None,
        };
        let damage = marker.damage();
        match self.run(&damage, deadline).await {
            Err(StartError::Engine(refusal)) if refusal.kind() == ErrorKind::DataCorrupted => {
                self.directory.write_marker(&damage, Plan::Postpone)?;
                if marker.plan == Plan::Abandon {
                    return Err(refusal.into());
                }
                tracing::warn!(error = %refusal, "this node continues with its damaged store");
                Ok(())
            }
            result => result.map(drop),
        }
    }

    fn lock(&self) -> Result<File, Error> {
        let message = || format!("could not lock data directory {}", self.config.data.display());
        let hint = "Stop any other process that uses it.";
        self.directory.lock().ok_or_else(|| Error::new(ErrorKind::CannotConnectNow, message()).hint(hint))
    }

    /// Discards the damaged data as soon as the cluster permits that. Fails with `DataCorrupted` if it does not.
    async fn run(&self, damage: &Error, deadline: Option<Instant>) -> Result<Discarded, StartError> {
        let _lock = self.lock()?;
        let Some(cluster) = self.directory.cluster(self.me) else {
            // The directory may not be this node's.
            return Err(refusal_error(damage, "neither of its files IDENTITY and IDENTITY2 names this node").into());
        };
        if cluster.roster.addresses.len() < MIN_NODES {
            return Err(refusal_error(damage, "the cluster has no majority without it").into());
        }
        tracing::warn!(error = %damage, "the store of this node is damaged; asking the cluster to rebuild the node");
        let permission = self.wait_for_permission(&cluster, damage, deadline);
        tokio::pin!(permission);
        match tokio::time::timeout(LISTEN_DELAY, &mut permission).await {
            Ok(permitted) => permitted?,
            Err(_) if self.options.has_listeners => self.listen_during(permission).await?,
            Err(_) => permission.await?,
        }
        self.discard(damage.clone()).await
    }

    async fn discard(&self, damage: Error) -> Result<Discarded, StartError> {
        let Err(error) = self.directory.run(move |directory| directory.discard_parts(&damage)).await else {
            probes::rare("healing: only the damaged parts are discarded");
            return Ok(Discarded::Parts);
        };
        tracing::info!(%error, "cannot rebuild only a part of the store");
        self.directory.run(DataDirectory::set_store_aside).await?;
        probes::rare("healing: a damaged store is set aside");
        let directory = self.directory.old_store();
        tracing::warn!(directory = %directory.display(), "moved the damaged store aside; rejoining with an empty one");
        Ok(Discarded::Store)
    }

    async fn wait_for_permission(
        &self,
        cluster: &FormerCluster,
        damage: &Error,
        deadline: Option<Instant>,
    ) -> Result<(), StartError> {
        let tls = components::peer_tls(self.config)?;
        let sockets = self.options.sockets.clone();
        let options = tcp::Options { tls, sockets, ..tcp::Options::new(self.me, self.config.cluster.advertised()) };
        let transport = TcpTransport::new(options);
        transport.set_cluster(cluster.id);
        let mut reporter = Reporter::new(self.me, Arc::new(transport), damage);
        let mut logged = String::new();
        loop {
            let (reason, is_final) = match reporter.send(&cluster.roster, Situation::Stopped).await {
                Ok(Verdict::Accepted) => return Ok(()),
                Ok(Verdict::Refused(obstacle)) => (obstacle.to_string(), matches!(obstacle, Obstacle::OnlyCopy(_))),
                Ok(Verdict::Outdated) => ("other nodes are reporting damage".to_owned(), false),
                Err(error) => {
                    let is_final = matches!(error.kind(), ErrorKind::NotSupported | ErrorKind::UndefinedObject);
                    (error.message().to_owned(), is_final)
                }
            };
            if is_final || deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(refusal_error(damage, &reason).into());
            }
            if reason != logged {
                tracing::warn!(error = %damage, hint = WAIT_HINT, "this node cannot be rebuilt yet because {reason}");
                logged = reason;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Rejects clients until `wait` ends.
    async fn listen_during(&self, wait: impl Future<Output = Result<(), StartError>>) -> Result<(), StartError> {
        let (_sender, reasons) = watch::channel(waiting());
        // No client can log in, so the listeners may use any address.
        let front = FrontConfig { has_password: true, ..components::front(self.config)? };
        let front = atoll_front::serve(front, reasons.clone(), Arc::new(StoppedNode(self.me))).await?;
        tracing::info!(sql = %front.sql_addr(), http = %Addresses::from(front.http_addrs()), "listening");
        let result = tokio::select! {
            result = wait => result,
            never = systemd::serving(front.sql_addr(), reasons) => match never {},
        };
        front.shutdown().await;
        result
    }
}

/// Returns the reason for clients, who see it before they have authenticated.
fn waiting() -> Availability {
    let message = "this node has a damaged store, and is waiting for its cluster to rebuild it";
    let error = Error::new(ErrorKind::CannotConnectNow, message);
    Err(Unavailable::Indefinite(error.detail("The log of the node names the file and the obstacle.").hint(WAIT_HINT)))
}

fn refusal_error(damage: &Error, reason: &str) -> Error {
    let message = format!("{}; this node cannot rebuild itself because {reason}", damage.message());
    Error::new(ErrorKind::DataCorrupted, message).hint(
        "Copy the data directory, and save what is readable with atoll salvage. Then start the node with a backup of \
the directory, or with an empty one and --join.",
    )
}

/// The process of a node that has no store.
struct StoppedNode(NodeId);

#[dyn_async]
impl Process for StoppedNode {
    async fn status(&self) -> serde_json::Value {
        serde_json::json!({ "version": env!("CARGO_PKG_VERSION"), "node": self.0, "nodes": [] })
    }

    fn is_disk_degraded(&self) -> bool {
        true
    }
}
