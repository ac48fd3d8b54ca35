//! The capability of a backend that belongs to a session: sequences, routines and the functions that need the catalog.

use crate::algebra::RoutineCall;
use crate::catalog::Function;
use crate::functions::Rows;
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::Result;

/// Computing the expressions that need a session.
#[dyn_async]
#[allow(clippy::missing_errors_doc, reason = "the errors depend on the implementation")]
pub trait Calls: Send {
    /// Runs a user-defined function that returns one value. See also
    /// [`FunctionCall::is_implicit`](crate::algebra::FunctionCall::is_implicit).
    async fn call_routine(&mut self, call: &RoutineCall, arguments: Vec<Datum>, is_implicit: bool) -> Result<Datum>;

    /// Like [`Calls::call_routine`], for a function that returns a set. Each row has one value.
    async fn call_routine_set(&mut self, call: &RoutineCall, arguments: Vec<Datum>, is_implicit: bool) -> Result<Rows>;

    /// Announces further calls of [`Calls::next_identity`].
    fn reserve_identities(&mut self, sequence: u32, count: u32);

    /// Returns the next value for an identity column.
    async fn next_identity(&mut self, sequence: u32) -> Result<i64>;

    /// Returns true if no call can tell that a change has read further rows of its input before it has applied the
    /// earlier ones.
    fn can_read_ahead(&self) -> bool;

    /// Returns true if the statement has one call of `nextval`, and needs its value for every row of the operator.
    fn reserves_next_values(&self) -> bool;

    /// Announces further evaluations of that call.
    fn reserve_next_values(&mut self, count: u32);

    /// Runs a function that has no entry in the [registry](crate::functions::lookup) because it needs the catalog or
    /// the session, such as `nextval` or `current_setting`.
    async fn call_session_function(
        &mut self,
        function: &Function,
        arguments: &[Datum],
        is_implicit: bool,
    ) -> Result<Datum>;

    /// Like [`Calls::call_session_function`], for a function that returns a set. Each row has one value.
    async fn call_session_set(&mut self, function: &Function, arguments: &[Datum], is_implicit: bool) -> Result<Rows>;
}
