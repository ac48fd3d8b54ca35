//! `get_byte` and `set_byte`.

use super::scalar::{Scalar, integer};
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, text::parse_bytea};

pub(super) fn functions() -> Vec<Scalar> {
    vec![
        bytea_function("get_byte", 2, SqlType::Int4, |bytes, args| {
            let index = checked_index(bytes.len(), &args[1])?;
            Ok(Value::Int4(bytes[index].into()))
        }),
        bytea_function("set_byte", 3, SqlType::Bytea, |mut bytes, args| {
            let index = checked_index(bytes.len(), &args[1])?;
            // Truncate to a byte, as PostgreSQL does.
            bytes[index] = integer(&args[2]) as u8;
            Ok(Value::Bytea(bytes))
        }),
    ]
}

/// Defines a function whose first argument is a `bytea`, or a literal that is parsed as one.
fn bytea_function(
    name: &'static str,
    arguments: usize,
    returns: SqlType,
    body: impl Fn(Vec<u8>, &[Value]) -> Result<Value> + Send + Sync + 'static,
) -> Scalar {
    Scalar::new(name, arguments..=arguments, returns.clone(), move |_, args| match &args[0] {
        Value::Bytea(bytes) => body(bytes.clone(), args),
        literal => body(parse_bytea(super::scalar::text(literal))?, args),
    })
    .returning_by_literal(move |types, literals| match (&types[0], literals.first()) {
        (SqlType::Bytea, _) | (SqlType::Text, None | Some(Some(_))) => Ok(returns.clone()),
        (other, _) => {
            Err(Error::new(ErrorKind::UndefinedFunction, format!("function {name}({other}, …) does not exist")))
        }
    })
}

/// Validates an index into `count` bytes.
fn checked_index(count: usize, index: &Value) -> Result<usize> {
    let index = integer(index);
    usize::try_from(index).ok().filter(|index| *index < count).ok_or_else(|| {
        let message = format!("index {index} out of valid range, 0..{}", count as i64 - 1);
        Error::new(ErrorKind::ArraySubscript, message)
    })
}
