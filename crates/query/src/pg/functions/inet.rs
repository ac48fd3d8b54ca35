//! Network address functions.

use super::scalar::{Scalar, text};
use atoll_model::text::{Inet, invalid_text};
use atoll_model::{Error, Result, SqlType, Value};

pub(super) fn functions() -> Vec<Scalar> {
    let inet_function = |name, ty, f: fn(Inet) -> Value| {
        Scalar::new(name, 1..=1, ty, move |_, args| Inet::parse(text(&args[0])).map(f))
    };
    vec![
        inet_function("atoll_inet", SqlType::Inet, |address| Value::Text(address.to_string())),
        inet_function("atoll_inet_key", SqlType::Text, |address| Value::Text(address.key())),
        inet_function("host", SqlType::Text, |address| Value::Text(address.host())),
        inet_function("masklen", SqlType::Int4, |address| Value::Int4(address.bits.into())),
        inet_function("family", SqlType::Int4, |address| Value::Int4(if address.address.is_ipv4() { 4 } else { 6 })),
        Scalar::new("atoll_cidr", 1..=1, SqlType::Inet, |_, args| cidr(text(&args[0])).map(Value::Text)),
    ]
}

/// Parses a `cidr` value, which must have no host bits set.
fn cidr(input: &str) -> Result<String> {
    let address = Inet::parse(input).map_err(|_| invalid_text("cidr", input))?;
    if address.network().address != address.address {
        return Err(invalid_text("cidr", input).detail("Value has bits set to right of mask."));
    }
    if address.is_host() {
        return Err(
            Error::unsupported(format!("single-host cidr value \"{input}\" is not supported")).hint("Use inet.")
        );
    }
    Ok(address.to_string())
}
