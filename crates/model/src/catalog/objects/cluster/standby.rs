//! The state of a cluster that is not a primary.
//!
//! ```text
//! primary ── START STANDBY ──────────────────> Following ── PROMOTE ──> Promoting ──> primary
//! primary ── DEMOTE ──> Demoting ── handover ──> Following
//! primary ── another cluster's promotion ──> Fenced ── START STANDBY ──> Following
//! ```

use super::repository::parse_duration;
use crate::{CatalogVersion, ClusterId, Error, ErrorKind, LogPosition, RelationId, Result};
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::time::Duration;

/// Why a cluster rejects writes, and whose changes it applies instead.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Standby {
    /// A number that changes each time that the cluster begins to follow. It invalidates earlier positions.
    pub id: CatalogVersion,
    /// The repository that has the primary's log.
    pub repository: RelationId,
    /// How the log is followed.
    pub options: StandbyOptions,
    /// The position that the rows of a former primary had when it began to follow. Without one, a copy is needed.
    pub origin: Option<LogPosition>,
    /// What the cluster is doing.
    pub phase: StandbyPhase,
    /// The reason why the last promotion was canceled.
    pub failure: Option<String>,
}

/// The options of START STANDBY and DEMOTE.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StandbyOptions {
    /// How old a commit must be before it is applied.
    pub delay: Duration,
    /// The text of a [`SiteMapping`](crate::SiteMapping).
    pub sites: Option<String>,
}

impl StandbyOptions {
    /// Parses the option `delay`.
    ///
    /// # Errors
    /// `InvalidParameterValue`.
    pub fn parse_delay(value: &str) -> Result<Duration> {
        let delay = if value == "0" { Some(Duration::ZERO) } else { parse_duration(value) };
        delay.ok_or_else(|| Error::invalid_value("option \"delay\" requires 0 or an interval of at least 1 second"))
    }
}

/// What a cluster that rejects writes is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StandbyPhase {
    /// A primary archives its last commits for a switchover.
    Demoting,
    /// A primary has found that this other cluster was promoted. It keeps the commits that it has not archived.
    Fenced(ClusterId),
    /// The cluster applies the primary's log.
    Following,
    /// The cluster is becoming the primary.
    Promoting(Promotion),
}

impl StandbyPhase {
    /// Returns the name that views and messages use.
    pub fn name(self) -> &'static str {
        match self {
            StandbyPhase::Demoting => "demoting",
            StandbyPhase::Fenced(_) => "fenced",
            StandbyPhase::Following => "following",
            StandbyPhase::Promoting(_) => "promoting",
        }
    }

    /// Returns the error for something that only a primary can do, such as `execute nextval()`.
    pub fn rejection(self, action: impl Display) -> Error {
        let detail = match self {
            StandbyPhase::Demoting => "This cluster is being demoted.",
            StandbyPhase::Fenced(_) => "This cluster is fenced, because another one has been promoted.",
            StandbyPhase::Following | StandbyPhase::Promoting(_) => "This cluster is a standby.",
        };
        Error::new(ErrorKind::ReadOnlyTransaction, format!("cannot {action} in a read-only transaction"))
            .detail(detail)
            .hint("Connect to the primary.")
    }

    /// Returns true if the cluster applies another's log, and has none of its own.
    pub fn follows(self) -> bool {
        matches!(self, StandbyPhase::Following | StandbyPhase::Promoting(_))
    }
}

/// A promotion in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// How much of the log is applied.
    pub target: PromotionTarget,
    /// True if the cluster becomes independent, and leaves the repository to the primary.
    pub is_detached: bool,
    /// The generation of the claim to make. A promotion that resumes late thus cannot displace a newer primary.
    pub generation: u64,
    /// The step that is running.
    pub step: PromotionStep,
}

/// The point of the log at which a standby is promoted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PromotionTarget {
    /// The end of the archive.
    Latest,
    /// This time, in microseconds since the Unix epoch.
    Time(i64),
    /// What the standby has applied, so that the repository is not needed.
    Applied,
}

/// The steps of a promotion, in order. Each can be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PromotionStep {
    /// The repository is claimed, and the primary's lease runs out.
    Claiming,
    /// The rest of the log is applied.
    Applying {
        /// True if the primary has handed over, so that the log has all its commits.
        is_switchover: bool,
    },
    /// The rows have reached their final position, or there is no copy.
    Applied(Option<LogPosition>),
}

/// A change between the roles of primary and standby.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StandbyChange {
    /// START STANDBY on an empty cluster. On a standby, it replaces the options.
    Start {
        /// The repository's name.
        repository: String,
        /// The options.
        options: StandbyOptions,
    },
    /// DEMOTE
    Demote(StandbyOptions),
    /// Stops a primary, because this cluster has been promoted.
    Fence(ClusterId),
    /// Turns off the log of a demoted or fenced primary, which then follows the new one.
    Follow {
        /// The options.
        options: StandbyOptions,
        /// The position that its rows have.
        origin: LogPosition,
    },
    /// PROMOTE. A demoted or fenced primary can only be detached, which takes effect at once.
    BeginPromotion {
        /// See [`Promotion::target`].
        target: PromotionTarget,
        /// See [`Promotion::generation`]. `None` detaches the cluster.
        generation: Option<u64>,
    },
    /// Begins the next step of a promotion.
    Advance(PromotionStep),
    /// Gives up a promotion or a demotion, for this reason.
    Cancel(String),
    /// Ends a promotion, and turns on writes and the log.
    Promote,
}
