//! Converts DataFusion and Arrow errors to Atoll errors with PostgreSQL's SQLSTATEs.
//!
//! Invariant: an [`Error`] that enters DataFusion (from a site, function or rule) comes out unchanged. Plans are
//! already bound and typed, so DataFusion's own errors concern only arithmetic, resources and its limitations.

use arrow::error::ArrowError;
use atoll_model::{Error, ErrorKind};
use datafusion_common::DataFusionError;

/// The phrases with which Arrow's casts and kernels report a number that does not fit its type.
const OVERFLOW_PHRASES: [&str; 4] = ["overflow", "can't cast value", "to store in a decimal", "out of range"];

/// Wraps an Atoll error so that it passes through DataFusion.
pub(crate) fn external(error: Error) -> DataFusionError {
    DataFusionError::External(Box::new(error))
}

/// Converts a DataFusion error to the error reported to the client.
pub(crate) fn map_error(error: DataFusionError) -> Error {
    classify(&error, ErrorKind::Internal)
}

/// Converts the error of one of DataFusion's functions. One without a specific SQLSTATE is attributed to the arguments.
pub(crate) fn function_error(error: DataFusionError) -> Error {
    classify(&error, ErrorKind::InvalidParameterValue)
}

fn classify(error: &DataFusionError, otherwise: ErrorKind) -> Error {
    let root = error.find_root();
    let causes = || std::iter::successors(Some(root as &dyn std::error::Error), |cause| cause.source());
    if let Some(own) = causes().find_map(|cause| cause.downcast_ref::<Error>()) {
        return own.clone();
    }
    let message = root.strip_backtrace();
    match (root, causes().find_map(|cause| cause.downcast_ref::<ArrowError>())) {
        (DataFusionError::ResourcesExhausted(message), _) => {
            Error::new(ErrorKind::OutOfMemory, message.trim().to_owned())
                .hint("Increase the query memory limit, or reduce the amount of data that the query reads.")
        }
        (DataFusionError::ExecutionJoin(task), _) if task.is_panic() => Error::panicked(message),
        (DataFusionError::ExecutionJoin(_), _) => Error::new(ErrorKind::AdminShutdown, message),
        (DataFusionError::IoError(_), _) | (_, Some(ArrowError::IoError(..))) => Error::new(ErrorKind::Io, message),
        (DataFusionError::NotImplemented(_), _) | (_, Some(ArrowError::NotYetImplemented(_))) => {
            Error::unsupported(message)
        }
        (_, Some(ArrowError::DivideByZero)) => Error::new(ErrorKind::DivisionByZero, "division by zero"),
        _ if OVERFLOW_PHRASES.iter().any(|phrase| message.to_lowercase().contains(phrase)) => {
            Error::new(ErrorKind::NumericOutOfRange, "value out of range").detail(message)
        }
        _ => Error::new(otherwise, message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arrow::array::Int32Array;
    use arrow::compute::kernels::numeric;
    use std::sync::Arc;

    #[test]
    fn own_error_survives_wrapping() {
        let own = external(Error::new(ErrorKind::SerializationFailure, "conflict"));
        let through_arrow = DataFusionError::from(ArrowError::from(own));
        let error = map_error(DataFusionError::Shared(Arc::new(through_arrow)).context("in a join"));
        assert_eq!((error.kind(), error.message()), (ErrorKind::SerializationFailure, "conflict"));
    }

    #[test]
    fn classifies_arithmetic_errors() {
        for (divisor, kind) in [(0, ErrorKind::DivisionByZero), (-1, ErrorKind::NumericOutOfRange)] {
            let result = numeric::div(&Int32Array::from(vec![i32::MIN]), &Int32Array::from(vec![divisor]));
            assert_eq!(result.err().map(|error| map_error(error.into()).kind()), Some(kind));
        }
    }
}
