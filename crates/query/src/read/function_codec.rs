//! The interface through which the exchange encodes, and EXPLAIN describes, the functions that lowering creates.
//!
//! Invariant: a decoded function has the name, signature and results of the encoded one.

use crate::interrupt::Interrupt;
use atoll_model::Result;
use datafusion_expr::ScalarUDF;

/// Encodes the scalar functions that are defined outside this module.
pub trait FunctionCodec: Send + Sync {
    /// Returns `None` if the function is unknown, or can run only on the session's node.
    fn encode(&self, function: &ScalarUDF) -> Option<Vec<u8>>;

    /// Recreates a function. Its calls fail once `interrupt` has fired.
    ///
    /// # Errors
    /// `ProtocolViolation` if the encoding is invalid.
    fn decode(&self, bytes: &[u8], interrupt: &Interrupt) -> Result<ScalarUDF>;

    /// Writes a call as SQL, for EXPLAIN. Returns `None` if the function's name describes it.
    fn describe(&self, _function: &ScalarUDF, _arguments: &[String]) -> Option<String> {
        None
    }
}
