//! The events and the progress of a changefeed.
//!
//! Invariant: a changefeed's events are a function of the repository's contents, so a [`FeedPosition`] identifies the
//! same event whenever it is read.

use crate::change_log::{LogPosition, Stamp};
use atoll_model::{Catalog, RelationId, Row, Table};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The point up to which a changefeed has published its events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedPosition {
    /// The source of the next event.
    pub phase: FeedPhase,
    /// The last complete transaction, or the moment of the snapshot.
    pub after: LogPosition,
    /// The number of published events of the next transaction, or of the snapshot.
    pub offset: u64,
    /// Set from an online rewrite of a table until its rows have been published again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub republication: Option<Republication>,
}

impl FeedPosition {
    /// Returns true if the changefeed must take a backup before it continues.
    pub fn needs_backup(&self) -> bool {
        match &self.phase {
            FeedPhase::Snapshot { backup, .. } => backup.is_none(),
            FeedPhase::Log => self.republication.as_ref().is_some_and(|own| own.backup.is_none()),
            FeedPhase::Gap(_) => false,
        }
    }

    /// Records the backup that [is needed](FeedPosition::needs_backup), which has the rows at `moment`.
    pub fn set_backup(&mut self, id: String, moment: LogPosition) {
        if let FeedPhase::Snapshot { backup, .. } = &mut self.phase {
            *backup = Some(id);
            self.after = moment;
        } else if let Some(republication) = &mut self.republication {
            republication.backup = Some((id, moment.stamp));
        }
    }
}

/// The rows that a changefeed owes its readers, because a schema change has given them new values without logging them
/// together. It publishes the log up to the moment of a later backup, and then that backup's rows of these tables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Republication {
    /// The tables.
    pub tables: BTreeSet<RelationId>,
    /// The backup's ID and its stamp, once it has been taken.
    pub backup: Option<(String, Stamp)>,
}

/// The source of a changefeed's next event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FeedPhase {
    /// The rows of a backup.
    Snapshot {
        /// The backup's ID, once it has been taken.
        backup: Option<String>,
        /// True if a truncation of each table comes first, because readers may have its older rows.
        truncates: bool,
    },
    /// The change log.
    Log,
    /// The change log, once an operator has accepted the gap that this message describes.
    Gap(String),
}

/// The stored state of a changefeed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedProgress {
    /// The position after the last published event.
    pub position: FeedPosition,
    /// True between PAUSE and RESUME.
    pub is_paused: bool,
    /// The number of published events.
    pub events: u64,
    /// The ID of the last event in a topic that is stored in a table.
    pub last_event: Option<String>,
    /// The error that keeps the changefeed from advancing.
    pub error: Option<String>,
}

/// The metrics of a changefeed.
#[derive(Clone, Debug)]
pub struct FeedMetrics {
    /// The changefeed's name.
    pub name: String,
    /// The number of published events.
    pub events: u64,
    /// The age of the changefeed's position.
    pub lag_seconds: f64,
    /// True while an error keeps the changefeed from advancing.
    pub is_failing: bool,
}

/// One change of a table.
#[derive(Clone, Debug)]
pub struct ChangeEvent {
    /// The catalog at the time of the change.
    pub catalog: Arc<Catalog>,
    /// The table in that catalog.
    pub table: Arc<Table>,
    /// The stamp of the transaction or snapshot.
    pub stamp: Stamp,
    /// The event's number within the transaction or snapshot.
    pub number: u64,
    /// The row before the change. Both rows are missing for a truncation.
    pub before: Option<Row>,
    /// The row after the change.
    pub after: Option<Row>,
    /// True if the event repeats an existing row.
    pub is_snapshot: bool,
}
