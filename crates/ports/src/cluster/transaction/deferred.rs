//! The checks and triggers that wait for the commit.

use crate::cluster::{DeferredTrigger, DueTriggers};
use atoll_macros::dyn_async;
use atoll_model::{RelationId, RelationName, Result};

/// Defers constraints and constraint triggers.
#[dyn_async]
pub trait DeferredConstraints: Send + Sync {
    /// Sets the named deferrable constraints (`None` for all) to deferred or immediate. Making a constraint immediate
    /// also runs its pending checks.
    ///
    /// # Errors
    /// `UndefinedObject`, `WrongObjectType` if a constraint is not deferrable, or `ForeignKeyViolation`.
    async fn set_constraints(&self, names: Option<&[RelationName]>, deferred: bool) -> Result<()>;

    /// Lets rows conflict under deferrable unique and exclusion constraints until the commit. Unlike after SET
    /// CONSTRAINTS, each write is still checked, and only those with a conflict are checked again.
    fn tolerate_transient_conflicts(&self);

    /// Keeps the event of a constraint trigger if that trigger is currently deferred, and returns true if so.
    ///
    /// # Errors
    /// Those of spill files.
    fn defer_trigger(&self, trigger: DeferredTrigger) -> Result<bool>;

    /// Returns true if events of deferred triggers are pending. The transaction cannot commit until they are taken.
    fn has_deferred_triggers(&self) -> bool;

    /// Returns the tables that have pending events.
    fn deferred_trigger_tables(&self) -> Vec<RelationId>;

    /// Takes all pending events, or those whose triggers are no longer deferred. A rollback to an earlier savepoint
    /// makes them pending again. Returns `None` if there are none.
    fn take_deferred_triggers(&self, all: bool) -> Option<DueTriggers>;

    /// Returns the next of the taken events in their order, or none at the end.
    ///
    /// # Errors
    /// Those of spill files.
    fn read_deferred_triggers(&self, due: &mut DueTriggers) -> Result<Vec<DeferredTrigger>>;
}
