//! The options of views, and the commands that change triggers, policies and these options. Together, they are the
//! *rules* of a relation.
//!
//! Invariant: rules are not part of a [`Table`](crate::Table), so sites never receive them.

use crate::{Policy, Revision, Trigger};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The options and column defaults of a view.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ViewOptions {
    /// WITH CHECK OPTION
    pub check_option: Option<CheckOption>,
    /// True if the conditions of a query must not see the rows that the view excludes.
    pub security_barrier: bool,
    /// True if the view reads its tables as the current role instead of as its owner.
    pub security_invoker: bool,
    /// The defaults as SQL, by column index.
    pub defaults: BTreeMap<usize, String>,
}

/// The conditions that a row must satisfy if it is written through a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckOption {
    /// The condition of the view itself.
    Local,
    /// The conditions of the view and of all views below it.
    Cascaded,
}

/// A change to the rules of a relation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RuleChange {
    /// Replaces the trigger with the same ID, or adds the trigger with a new ID.
    PutTrigger(Box<Trigger>),
    /// Replaces the policy with the same ID, or adds the policy with a new ID.
    PutPolicy(Box<Policy>),
    /// Turns the foreign key checks and actions for changes to a table on or off.
    EnableForeignKeys(bool),
    /// Sets [`RowSecurity::enabled`](crate::RowSecurity::enabled).
    EnableRowSecurity(bool),
    /// Sets [`RowSecurity::forced`](crate::RowSecurity::forced).
    ForceRowSecurity(bool),
    /// Replaces the options of a view.
    SetViewOptions(ViewOptions),
}

impl Revision for ViewOptions {}
