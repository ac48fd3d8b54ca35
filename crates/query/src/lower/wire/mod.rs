//! Encodes the functions of lowered plans for the tasks of a distributed query.
//!
//! Expressions and types are encoded as flat lists, so a task's message has a fixed nesting depth. Any change here
//! needs a new plan format.
//!
//! Invariant: a function is sent only if decoding it yields an equal function. Any other stays on the session's node.

mod environment;
mod expr;
#[cfg(test)]
mod tests;
mod types;

use super::codec::{Codec, Digits, DisplayScale, Form, Output};
use super::function::{RowFunction, SharedEnvironment};
use super::primitive::Primitive;
use crate::interrupt::Interrupt;
use crate::read::FunctionCodec;
use atoll_model::{Error, ErrorKind, Result, SqlType};
use atoll_sql::types::Type;
use datafusion_expr::ScalarUDF;
use environment::WireEnvironment;
use expr::WireExpr;
use serde::{Deserialize, Serialize};
use types::{TypeTable, WireType};

/// The codec of the functions that lowering creates.
#[derive(Debug)]
pub struct LoweredFunctions;

#[derive(Serialize, Deserialize)]
enum WireFunction {
    Primitive(Primitive),
    Row(Box<WireRowFunction>, WireEnvironment),
}

impl FunctionCodec for LoweredFunctions {
    fn encode(&self, function: &ScalarUDF) -> Option<Vec<u8>> {
        let encoded = match function.inner().downcast_ref::<RowFunction>() {
            Some(row) => {
                let environment = WireEnvironment::new(row.environment.settings(), row.environment.statement_time())?;
                WireFunction::Row(WireRowFunction::new(row)?.into(), environment)
            }
            None => WireFunction::Primitive(function.inner().downcast_ref::<Primitive>()?.clone()),
        };
        postcard::to_vec(&encoded).ok()
    }

    fn decode(&self, bytes: &[u8], interrupt: &Interrupt) -> Result<ScalarUDF> {
        let function = match postcard::from_bytes::<WireFunction>(bytes) {
            Ok(WireFunction::Primitive(primitive)) => Some(ScalarUDF::from(primitive)),
            Ok(WireFunction::Row(row, environment)) => row.decode(environment.decode(interrupt)?).map(ScalarUDF::from),
            Err(_) => None,
        };
        function.ok_or_else(|| Error::new(ErrorKind::ProtocolViolation, "invalid function in a distributed query"))
    }

    fn describe(&self, function: &ScalarUDF, arguments: &[String]) -> Option<String> {
        if let Some(row) = function.inner().downcast_ref::<RowFunction>() {
            return Some(row.describe(arguments));
        }
        match function.inner().downcast_ref::<Primitive>()? {
            Primitive::OnlyRow => arguments.last().cloned(),
            Primitive::RowId(_) => Some("ctid".to_owned()),
            Primitive::MinimalScale => None,
        }
    }
}

#[derive(Serialize, Deserialize)]
struct WireRowFunction {
    name: String,
    expr: WireExpr,
    inputs: Vec<WireCodec>,
    /// `None` for the comparison key.
    output: Option<WireCodec>,
    types: Vec<WireType>,
}

impl WireRowFunction {
    fn new(function: &RowFunction) -> Option<Self> {
        let mut types = TypeTable::default();
        let encoded = WireRowFunction {
            name: function.name.clone(),
            expr: WireExpr::new(&function.expr, &mut types)?,
            inputs: function.inputs.iter().map(|codec| WireCodec::new(codec, &mut types)).collect::<Option<_>>()?,
            output: match &function.output {
                Output::Value(codec) => Some(WireCodec::new(codec, &mut types)?),
                Output::Key => None,
            },
            types: types.encoded,
        };
        (encoded.decode(function.environment.clone())? == *function).then_some(encoded)
    }

    fn decode(&self, environment: SharedEnvironment) -> Option<RowFunction> {
        let types = types::decode(&self.types)?;
        let inputs = self.inputs.iter().map(|codec| codec.decode(&types)).collect::<Option<_>>()?;
        let output = match &self.output {
            Some(codec) => Output::Value(codec.decode(&types)?),
            None => Output::Key,
        };
        Some(RowFunction::new(self.name.clone(), self.expr.decode(&types)?, inputs, output, environment))
    }
}

#[derive(Serialize, Deserialize)]
struct WireCodec {
    ty: u32,
    form: WireForm,
}

#[derive(Serialize, Deserialize)]
enum WireForm {
    Stored(SqlType),
    Decimal(Digits, DisplayScale),
    Printed(usize),
    Encoded,
}

impl WireCodec {
    fn new(codec: &Codec, types: &mut TypeTable) -> Option<Self> {
        let form = match &codec.form {
            Form::Stored(ty) => WireForm::Stored(ty.clone()),
            Form::Decimal(digits, display) => WireForm::Decimal(*digits, *display),
            Form::Printed(ty) => WireForm::Printed(types.add(ty)?),
            Form::Encoded => WireForm::Encoded,
        };
        Some(WireCodec { ty: codec.ty.oid(), form })
    }

    fn decode(&self, types: &[Type]) -> Option<Codec> {
        let form = match &self.form {
            WireForm::Stored(ty) => Form::Stored(ty.clone()),
            WireForm::Decimal(digits, display) => Form::Decimal(*digits, *display),
            WireForm::Printed(ty) => Form::Printed(types.get(*ty)?.clone()),
            WireForm::Encoded => Form::Encoded,
        };
        Some(Codec { ty: types::type_id(self.ty)?, form })
    }
}
