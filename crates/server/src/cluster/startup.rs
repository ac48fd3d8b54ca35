//! The lifecycle of a node once it is listening. The node validates its store, joins the cluster, and serves under each
//! successive coordinator. This ends when the node is stopped, or when the high-water marks show that a store's history
//! has diverged. A high-water mark records how far a node's store has advanced, and peers remember each other's marks.
//!
//! Invariant: Raft starts only after [`HighWaterMarks`] has confirmed that the store is not stale, or has erased the
//! store's consensus state.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_adapters::site::remote::SiteServer;
use atoll_front::{Availability, Unavailable};
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, NodeRegion, Result, SiteId};
use atoll_node::{Peers, Replicator};
use atoll_peers::bootstrap::Bootstrap;
use atoll_peers::consensus::{self, Consensus, StoredState};
use atoll_peers::coordinator::{self, Coordination};
use atoll_peers::disks::DiskMonitor;
use atoll_peers::marks::{HighWaterMarks, Phase, StoreStatus};
use atoll_peers::membership::{self, Identity, Members};
use atoll_peers::resets::ReportHandler;
use atoll_peers::timestamps::{self, ClusterTimestamps};
use atoll_ports::exchange::ExchangeLinks;
use atoll_ports::transport::Transport;
use atoll_query::LoweredFunctions;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::healing::{self, DataDirectory};
use super::joining::ClusterJoiner;
use super::process::{ThisNode, configured_policy};
use super::services::Services;
use super::site_host::EmbeddedSiteHost;
use super::statement_runtime::create_on;
use super::term::TermManager;
use super::{groups, majority_errors, recovery, releases, waiting};
use crate::config::ServeConfig;
use crate::{components, disk_errors};

/// The ID of the default site. Node-local values can be accessed through any embedded site.
const FIRST_SITE: SiteId = SiteId(1);

/// The time for which a node that its disk has stopped shows the reason, before it starts again.
const RESTART_DELAY: Duration = Duration::from_secs(5);

/// The sender for the outcome of the startup. `None` once the outcome has been sent.
type StartupSender = Option<oneshot::Sender<Result<()>>>;

/// The parts of a node that exist before it uses its store.
pub(super) struct Startup {
    pub(super) config: ServeConfig,
    /// The runtime for statements.
    pub(super) statements: tokio::runtime::Handle,
    /// The runtime for background jobs that handle rows.
    pub(super) background: tokio::runtime::Handle,
    /// The runtime that serves the requests of other nodes.
    pub(super) event_loop: tokio::runtime::Handle,
    pub(super) me: NodeId,
    pub(super) address: String,
    pub(super) engine: Arc<EmbeddedEngine>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) services: Services,
    pub(super) marks: Arc<HighWaterMarks>,
    pub(super) disk: Arc<DiskMonitor>,
    pub(super) bootstrap: Arc<Bootstrap>,
    pub(super) set_cluster: Box<dyn Fn(ClusterId) + Send + Sync>,
    pub(super) process: Arc<ThisNode>,
    pub(super) availability: watch::Sender<Availability>,
    pub(super) consensus: Arc<OnceLock<Arc<Consensus>>>,
    pub(super) started_at: Instant,
    pub(super) request_restart: watch::Sender<bool>,
}

impl Startup {
    /// Runs the node until the task is aborted. After a fatal error the node keeps listening, so that clients get the
    /// reason and peers still receive its high-water marks. An error of the disk may pass, so it causes a restart.
    pub(super) async fn run(self, stored: StoredState, started: oneshot::Sender<Result<()>>) {
        let mut started = Some(started);
        let error = tokio::select! {
            biased;
            conflict = self.marks.wait_for_conflict() => conflict,
            served = self.serve_unless_refused(stored, &mut started) => match (served, started.take()) {
                (Ok(()), _) => return,
                (Err(error), Some(started)) => return drop(started.send(Err(error))),
                (Err(error), None) => error,
            },
        };
        tracing::error!(detail = error.detail_text(), hint = error.hint_text(), "{}", error.message());
        let is_disk_error = disk_errors::is_disk_error(&error);
        self.availability.send_modify(|published| *published = Err(Unavailable::Indefinite(error)));
        report_started(&mut started);
        self.halt().await;
        if is_disk_error {
            tokio::time::sleep(RESTART_DELAY).await;
            self.request_restart.send_replace(true);
        }
        std::future::pending().await
    }

    async fn serve_unless_refused(&self, stored: StoredState, started: &mut StartupSender) -> Result<()> {
        tokio::select! {
            biased;
            refusal = self.marks.wait_for_refusal() => Err(refusal),
            served = Box::pin(self.serve(stored, started)) => served,
        }
    }

    async fn serve(&self, stored: StoredState, started: &mut StartupSender) -> Result<()> {
        let joiner = ClusterJoiner {
            config: &self.config,
            me: self.me,
            address: &self.address,
            local_site: self.engine.site(FIRST_SITE)?,
            marks: &self.marks,
            bootstrap: &self.bootstrap,
            availability: &self.availability,
            set_cluster: &*self.set_cluster,
        };
        let has_cluster = stored.cluster().is_some();
        let has_peers = stored.members().iter().any(|m| m.node != self.me);
        // Check the cluster ID only at addresses that do not belong to known members. At a member's address, a
        // different ID is not a configuration error: the founding node may have lost its disk and founded a new
        // cluster, and this node must still contact it.
        let mut non_members = self.config.join.clone();
        non_members.retain(|seed| stored.members().iter().all(|member| member.address != *seed));
        drop(stored);
        if has_cluster {
            consensus::check_cluster(&*self.transport, &self.address, &non_members).await?;
        }
        self.marks.start().await?;
        if !has_cluster {
            joiner.detect_former_cluster(has_peers).await?;
        } else if self.marks.phase() != Phase::Joining && self.verify_store(started).await == StoreStatus::Stale {
            tracing::warn!("this node's data directory is older than the cluster's record of it; rejoining");
            self.marks.begin_rejoining(None).await?;
        }

        let options = consensus::Options::new(self.me, self.address.clone());
        let consensus = Consensus::open(options, self.engine.store().clone(), self.transport.clone()).await?;
        self.consensus.get_or_init(|| consensus.clone());
        self.marks.follow_membership(&consensus);
        self.services.consensus.set(consensus.clone());
        let cluster = joiner.become_member(&consensus).await?;
        (self.set_cluster)(cluster);
        joiner.with_wait_reason(waiting::for_conversion, releases::prepare_cluster(&consensus, &self.marks)).await?;
        self.engine.store().allow_large_values();
        consensus::complete_upgrade(&consensus);
        if self.config.witness {
            // Its role cannot be recorded before, so the coordinator would give it a site and rows.
            joiner.with_wait_reason(waiting::for_upgrade, releases::wait_for_upgrade(&consensus)).await;
        }

        let handler = ReportHandler { consensus: consensus.clone(), examiner: self.process.clone() };
        self.services.resets.set(Arc::new(handler));
        let directory = DataDirectory::new(&self.config.data);
        let identity_updates = healing::keep_identity(directory, self.me, cluster, &consensus).await;
        consensus::record_zone(&consensus, self.me, self.config.zone.clone()).await;
        let region = self.config.region.clone().map(|name| NodeRegion { name, is_witness: self.config.witness });
        consensus::record_region(&consensus, region).await;
        let terms = self.start_components(cluster, consensus).await?;
        self.process.terms.get_or_init(|| terms.clone());
        report_started(started);
        tokio::select! {
            biased;
            () = terms.clone().run(&self.availability) => {}
            () = self.disk.run(&*self.transport, &terms.consensus, &terms.coordination) => {}
            () = identity_updates => {}
            () = terms.follow_primary_region() => {}
            () = releases::allow_store_formats(&terms.consensus, &self.engine) => {}
        }
        Ok(())
    }

    /// Waits until the store is confirmed to be current or stale. While the check waits for other nodes to start, the
    /// error returned to clients names those nodes.
    async fn verify_store(&self, started: &mut StartupSender) -> StoreStatus {
        if let Some(verdict) = self.marks.verdict() {
            return verdict;
        }
        report_started(started);
        let reason = || majority_errors::store_unverified_error(self.me, &self.marks);
        waiting::report_reason_while(
            &self.availability,
            self.started_at + majority_errors::DISCOVERY_DELAY,
            reason,
            self.marks.wait_for_verdict(),
        )
        .await
    }

    /// Starts all components of a cluster member other than Raft.
    async fn start_components(&self, cluster: ClusterId, consensus: Arc<Consensus>) -> Result<Arc<TermManager>> {
        let Startup { config, me, engine, transport, services, marks, .. } = self;
        let store = engine.store();
        let directory = DataDirectory::new(&config.data);
        let incarnation = recovery::begin_incarnation(marks, engine, &consensus, &directory, cluster, *me).await?;

        let address_source = consensus.clone();
        let links = ExchangeLinks {
            node: *me,
            transport: transport.clone(),
            address: Arc::new(move |node| address_source.address(node)),
            views: engine.views(),
            statements: self.statements.clone(),
        };
        let workspace = components::workspace(config)?;
        let (workspace, exchange) = create_on(&self.statements, || workspace.with_exchange(links, &LoweredFunctions));
        services.exchange.set(exchange);
        let sites = create_on(&self.statements, || {
            SiteServer::new(Arc::new(EmbeddedSiteHost { engine: engine.clone(), workspace: workspace.clone() }))
        });
        if marks.phase() == Phase::Trusted {
            services.sites.set(sites.clone());
        }
        let groups = groups::GroupHost::new(workspace.clone());
        let group_sites = create_on(&self.statements, || SiteServer::new(groups.clone()));
        services.groups.set(group_sites.clone());
        let address_source = consensus.clone();
        let peers = Peers {
            me: *me,
            transport: transport.clone(),
            address: Box::new(move |node| address_source.address(node)),
        };
        let replicator = create_on(&self.background, || Replicator::new(engine.clone(), Some(peers)));
        services.leaderless.set_on(self.background.clone(), replicator.clone());

        let identity = Identity { cluster, node: *me, incarnation_record: incarnation, address: self.address.clone() };
        let seeds = consensus.members().into_iter().map(|member| member.address).chain(config.join.iter().cloned());
        let membership_options = membership::Options::new(config.cluster.heartbeat.0, config.cluster.timeout.0)
            .map_err(|error| Error::new(ErrorKind::InvalidParameterValue, error.to_string()))?;
        let members =
            services.membership.start(|| Members::begin(membership_options, transport.clone(), identity, seeds));
        consensus::maintain_voters(&consensus, members.clone());
        members.start_measuring(store)?;
        let options = coordinator::Options { policy: configured_policy(config.cluster.election), ..Default::default() };
        let coordination = Coordination::start(options, consensus.clone(), members.clone());
        let dependencies = timestamps::TimestampContext {
            store: store.clone(),
            transport: transport.clone(),
            consensus: consensus.clone(),
            members: members.clone(),
            coordination: coordination.clone(),
        };
        let timestamps = ClusterTimestamps::begin(timestamps::Options::default(), dependencies).await?;
        services.timestamps.set(timestamps.clone());

        Ok(Arc::new(TermManager {
            config: config.clone(),
            me: *me,
            run: incarnation,
            engine: engine.clone(),
            replicator,
            workspace,
            statements: self.statements.clone(),
            background: self.background.clone(),
            event_loop: self.event_loop.clone(),
            transport: transport.clone(),
            consensus,
            marks: marks.clone(),
            disk: self.disk.clone(),
            members,
            coordination,
            sites,
            groups,
            group_sites,
            joined_as: watch::Sender::new(0),
            timestamps,
            sessions: parking_lot::Mutex::default(),
            services: services.clone(),
            catch_up: Default::default(),
            heartbeats_started_at: Instant::now(),
            is_shutting_down: AtomicBool::new(false),
        }))
    }

    /// Stops everything that could read or change data, here or on other nodes.
    async fn halt(&self) {
        self.engine.set_offline(true);
        if let Some(terms) = self.process.terms.get() {
            terms.abandon();
        }
        if let Some(consensus) = self.consensus.get() {
            consensus.close().await;
        }
    }
}

fn report_started(started: &mut StartupSender) {
    if let Some(started) = started.take() {
        // The receiver is gone if the process is stopping.
        let _ = started.send(Ok(()));
    }
}
