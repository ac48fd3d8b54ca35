//! The helper functions of `information_schema`, which tools call in their own queries of the catalog.
//!
//! Invariant: they describe a type as the views of that schema do.

use super::context::{Call, Code};
use crate::system::measures::Measures;
use crate::system::reader::type_ref;
use atoll_model::{Error, ErrorKind, Result, TypeRef};
use atoll_sql::types::{Datum, FromDatum, Record};

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "_pg_char_max_length" => |_, call| Ok(measures(call)?.length().into()),
        "_pg_char_octet_length" => |_, call| Ok(measures(call)?.octets().into()),
        "_pg_numeric_precision" => |_, call| Ok(measures(call)?.precision().into()),
        "_pg_numeric_precision_radix" => |_, call| Ok(measures(call)?.radix().into()),
        "_pg_numeric_scale" => |_, call| Ok(measures(call)?.scale().into()),
        "_pg_datetime_precision" => |_, call| Ok(measures(call)?.second_digits().into()),
        "_pg_interval_type" => |_, call| Ok(measures(call)?.interval_fields().into()),
        "_pg_truetypid" => |_, call| Ok(of_base_type::<u32>(call, "atttypid", "typbasetype")?.into()),
        "_pg_truetypmod" => |_, call| Ok(of_base_type::<i32>(call, "atttypmod", "typtypmod")?.into()),
        _ => return None,
    };
    Some(code)
}

fn measures(call: &Call<'_>) -> Result<Measures> {
    Ok(Measures::of(TypeRef { modifier: call.argument(1)?, ..type_ref(call.argument(0)?) }))
}

/// Given the rows of a column in `pg_attribute` and of its type in `pg_type`, returns a field of the second if the type
/// is a domain, and otherwise a field of the first.
fn of_base_type<T>(call: &Call<'_>, of_column: &str, of_domain: &str) -> Result<Option<T>>
where
    T: for<'a> FromDatum<'a>,
{
    let column: &Record = call.argument(0)?;
    let ty: &Record = call.argument(1)?;
    if field::<u8>(ty, "typtype")? == Some(b'd') { field(ty, of_domain) } else { field(column, of_column) }
}

fn field<T: for<'a> FromDatum<'a>>(row: &Record, name: &str) -> Result<Option<T>> {
    let mut fields = row.row_type().fields.iter().zip(row.values());
    match fields.find(|(field, _)| field.name == name) {
        Some((_, Datum::Null)) => Ok(None),
        found => found.and_then(|(_, value)| T::from_datum(value)).map(Some).ok_or_else(|| {
            Error::new(ErrorKind::DatatypeMismatch, "arguments must be rows of pg_attribute and pg_type")
        }),
    }
}
