//! `pg_advisory_lock(…)` and related functions.
//!
//! Invariant: the functions wait asynchronously, so cancel requests and timeouts can interrupt them.
//! [`rewrite`](crate::pg::rewrite) appends a unique number as an extra argument, so that the optimizer does not merge
//! two identical calls.

use super::scalar::values;
use super::session::SessionHooks;
use async_trait::async_trait;
use atoll_model::text::parse_i64;
use atoll_model::{Error, ErrorKind, SqlType, Value};
use atoll_ports::advisory::AdvisoryKey;
use datafusion::arrow::array::{ArrayRef, BooleanArray, StringArray};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{DataFusionError, Result};
use datafusion::logical_expr::async_udf::{AsyncScalarUDF, AsyncScalarUDFImpl};
use datafusion::logical_expr::{
    ColumnarValue, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, TypeSignature, Volatility,
};
use std::sync::Arc;

/// The lifetime of an advisory lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum AdvisoryScope {
    /// Held until it is released or the session ends.
    Session,
    /// Held until the transaction ends.
    Transaction,
}

/// An advisory lock operation for the session to perform.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AdvisoryCall {
    /// Acquires a lock.
    Lock {
        /// The lock key.
        key: AdvisoryKey,
        /// True for a shared lock, false for an exclusive one.
        shared: bool,
        /// The lifetime of the lock.
        scope: AdvisoryScope,
        /// Whether to wait if the lock is not available.
        waits: bool,
    },
    /// Releases one acquisition of a session-level lock.
    Unlock {
        /// The lock key.
        key: AdvisoryKey,
        /// True for a shared lock, false for an exclusive one.
        shared: bool,
    },
    /// Releases all session-level locks.
    UnlockAll,
}

impl AdvisoryCall {
    /// Returns the operation that the function `name` performs on a key.
    pub(crate) fn of_function(name: &str, key: AdvisoryKey) -> AdvisoryCall {
        let shared = name.ends_with("_shared");
        if name.contains("_unlock") {
            return AdvisoryCall::Unlock { key, shared };
        }
        let scope = if name.contains("_xact_") { AdvisoryScope::Transaction } else { AdvisoryScope::Session };
        AdvisoryCall::Lock { key, shared, scope, waits: !name.contains("_try_") }
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct AdvisoryLockFunction {
    name: &'static str,
    signature: Signature,
}

pub(crate) const NAMES: [&str; 11] = [
    "pg_advisory_lock",
    "pg_advisory_lock_shared",
    "pg_try_advisory_lock",
    "pg_try_advisory_lock_shared",
    "pg_advisory_xact_lock",
    "pg_advisory_xact_lock_shared",
    "pg_try_advisory_xact_lock",
    "pg_try_advisory_xact_lock_shared",
    "pg_advisory_unlock",
    "pg_advisory_unlock_shared",
    "pg_advisory_unlock_all",
];

pub(super) fn functions() -> impl Iterator<Item = ScalarUDF> {
    NAMES.into_iter().map(|name| {
        let arguments = match name {
            "pg_advisory_unlock_all" => vec![TypeSignature::Any(1)],
            _ => vec![TypeSignature::Any(2), TypeSignature::Any(3)],
        };
        let signature = Signature::one_of(arguments, Volatility::Volatile);
        let function = AdvisoryLockFunction { name, signature };
        AsyncScalarUDF::new(Arc::new(function)).into_scalar_udf()
    })
}

impl AdvisoryLockFunction {
    /// Returns true if PostgreSQL's function returns `void`, which is represented as an empty string.
    fn is_void(&self) -> bool {
        self.name == "pg_advisory_unlock_all" || !(self.name.contains("_try_") || self.name.contains("_unlock"))
    }

    fn call(&self, args: &[Value]) -> atoll_model::Result<Option<AdvisoryCall>> {
        let as_i64 = |value: &Value| match value {
            Value::Text(text) => parse_i64(text),
            value => value.as_i64().ok_or_else(|| self.undefined_function_error()),
        };
        let as_i32 = |value: &Value| i32::try_from(as_i64(value)?).map_err(|_| self.undefined_function_error());
        let key = match args {
            [] => return Ok(Some(AdvisoryCall::UnlockAll)),
            args if args.iter().any(Value::is_null) => return Ok(None),
            [single_key] => AdvisoryKey::One(as_i64(single_key)?),
            [first, second, ..] => AdvisoryKey::Two(as_i32(first)?, as_i32(second)?),
        };
        Ok(Some(AdvisoryCall::of_function(self.name, key)))
    }

    fn undefined_function_error(&self) -> Error {
        Error::new(
            ErrorKind::UndefinedFunction,
            format!("function {} does not exist for these argument types", self.name),
        )
        .hint("The function accepts one bigint or two integers.")
    }
}

impl ScalarUDFImpl for AdvisoryLockFunction {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(if self.is_void() { DataType::Utf8 } else { DataType::Boolean })
    }

    fn invoke_with_args(&self, _: ScalarFunctionArgs) -> Result<ColumnarValue> {
        datafusion::common::not_impl_err!("{}() is supported only in the select list or WHERE clause", self.name)
    }
}

#[async_trait]
impl AsyncScalarUDFImpl for AdvisoryLockFunction {
    async fn invoke_async_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let external = |error: Error| DataFusionError::External(Box::new(error));
        let hooks = args.config_options.extensions.get::<SessionHooks>().and_then(|hooks| hooks.0.clone());
        let session = hooks.ok_or_else(|| {
            external(Error::new(ErrorKind::NotSupported, "advisory locks are not available in this context"))
        })?;
        let key_args = args.args.iter().zip(&args.arg_fields).take(args.args.len().saturating_sub(1));
        let columns: Vec<Vec<Value>> = key_args
            .map(|(column, field)| {
                let ty = SqlType::of_field(field).ok_or_else(|| external(self.undefined_function_error()))?;
                values(&column.to_array(args.number_rows)?, &ty).map_err(external)
            })
            .collect::<Result<_>>()?;
        let mut results: Vec<Option<bool>> = Vec::with_capacity(args.number_rows);
        for row in 0..args.number_rows {
            let key_args: Vec<Value> = columns.iter().map(|column| column[row].clone()).collect();
            results.push(match self.call(&key_args).map_err(external)? {
                Some(call) => Some(session.advisory(call).await.map_err(external)?),
                None => None,
            });
        }
        let results: ArrayRef = if self.is_void() {
            Arc::new(results.iter().map(|result| result.map(|_| "")).collect::<StringArray>())
        } else {
            Arc::new(BooleanArray::from(results))
        };
        Ok(ColumnarValue::Array(results))
    }
}
