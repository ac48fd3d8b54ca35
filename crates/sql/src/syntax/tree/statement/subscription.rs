//! The statements about subscriptions.
//!
//! Invariant: a list of publications is never empty.

use crate::syntax::tree::{Name, Secret, StorageOption};

#[derive(Clone, PartialEq, Debug)]
pub enum SubscriptionAction {
    /// `CREATE SUBSCRIPTION name CONNECTION '…' PUBLICATION name, … [WITH (…)]`
    Create { connection: Secret, publications: Vec<Name>, options: Vec<StorageOption> },
    /// `ALTER SUBSCRIPTION name ENABLE` or `DISABLE`
    Enable(bool),
    /// `ALTER SUBSCRIPTION name CONNECTION '…'`
    Connection(Secret),
    /// `ALTER SUBSCRIPTION name REFRESH PUBLICATION [WITH (…)]`
    Refresh(Vec<StorageOption>),
    /// `ALTER SUBSCRIPTION name SET (…)`
    Set(Vec<StorageOption>),
    /// `DROP SUBSCRIPTION [IF EXISTS] name`
    Drop { if_exists: bool },
}

impl SubscriptionAction {
    /// Returns the command tag.
    pub fn tag(&self) -> &'static str {
        match self {
            SubscriptionAction::Create { .. } => "CREATE SUBSCRIPTION",
            SubscriptionAction::Drop { .. } => "DROP SUBSCRIPTION",
            _ => "ALTER SUBSCRIPTION",
        }
    }
}
