//! Maps Atoll's types to PostgreSQL column types and back. `docs/reference/types.md` lists both mappings.
//!
//! Invariant: any value that a column can hold is read back unchanged, and text sorts by bytes, as it does elsewhere in
//! Atoll.

use atoll_model::{Column, Error, ExactType, Result, SqlType};

/// The maximum precision of [`SqlType::Numeric`].
const MAX_PRECISION: i32 = 38;

/// The offset that PostgreSQL adds to a length in a type modifier (`VARHDRSZ`).
const MODIFIER_HEADER: i32 = 4;

/// Returns the site's type for a column, including the collation.
pub(super) fn site_column_type(column: &Column) -> Result<String> {
    let ty = &column.ty;
    let unsupported = |reason: &str| {
        Err(Error::unsupported(format!(
            "column \"{}\" of type {ty} at a PostgreSQL site is not supported",
            column.name
        ))
        .detail(reason))
    };
    if let SqlType::Array(item) = ty
        && matches!(**item, SqlType::Array(_))
    {
        return unsupported("PostgreSQL supports multidimensional arrays, but not arrays of arrays.");
    }
    Ok(if is_text(ty) { format!("{ty} COLLATE \"C\"") } else { ty.to_string() })
}

/// Returns true if values of the type are ordered by a collation.
pub(super) fn is_text(ty: &SqlType) -> bool {
    match ty {
        SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_) => true,
        SqlType::Array(item) | SqlType::Exact(ExactType::Array(item)) => is_text(item),
        _ => false,
    }
}

pub(super) fn is_array(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Array(_) | SqlType::Exact(ExactType::Array(_)))
}

/// Returns the cast, if any, that an element from `unnest` needs to get the given type. Array values are sent as text.
pub(super) fn unnest_cast(ty: &SqlType) -> String {
    // A lookup value may have more fractional second digits than the column.
    if is_array(ty) { format!("::{}", ty.without_second_digits()) } else { String::new() }
}

/// Maps a site's type OID and modifier to an Atoll type. Returns `None` if Atoll cannot represent its values. The
/// type is exact only if no other type has its modifier.
pub(super) fn from_site_type(oid: u32, modifier: i32) -> Option<SqlType> {
    let type_modifier = (modifier >= MODIFIER_HEADER).then_some(modifier - MODIFIER_HEADER);
    let digits = u8::try_from(modifier).ok();
    let base_type = SqlType::from_pg_oid(oid).filter(|ty| ty.pg_oid() == oid)?;
    Some(match base_type {
        SqlType::Varchar(_) => SqlType::Varchar(type_modifier.and_then(|n| u32::try_from(n).ok())),
        SqlType::Char(_) => SqlType::Char(u32::try_from(type_modifier?).ok()?),
        SqlType::Numeric(_) => match type_modifier {
            None => SqlType::Numeric(None),
            Some(packed) => {
                let precision = packed >> 16 & 0xffff;
                let scale = (packed & 0x7ff ^ 1024) - 1024;
                if precision > MAX_PRECISION || !(0..=precision).contains(&scale) {
                    let limits = (u16::try_from(precision).ok()?, i16::try_from(scale).ok()?);
                    return Some(SqlType::Exact(ExactType::Numeric(Some(limits))));
                }
                SqlType::Numeric(Some((u8::try_from(precision).ok()?, i8::try_from(scale).ok()?)))
            }
        },
        SqlType::Time(_) => SqlType::Time(digits),
        SqlType::Timestamp(_) => SqlType::Timestamp(digits),
        SqlType::TimestampTz(_) => SqlType::TimestampTz(digits),
        // An array's modifier applies to its elements.
        SqlType::Array(item) => match from_site_type(item.pg_oid(), modifier)? {
            item if item.is_exact() => SqlType::Exact(ExactType::Array(Box::new(item))),
            item => SqlType::Array(Box::new(item)),
        },
        other => other,
    })
}

/// Returns true if a site column of type `site` can store a column that Atoll defines with type `table`. The types must
/// match or both be text of unlimited length.
pub(super) fn is_compatible(site: &SqlType, table: &SqlType) -> bool {
    let is_unlimited_text = |ty: &SqlType| matches!(ty, SqlType::Text | SqlType::Varchar(None));
    site.exact().has_same_values_as(&table.exact()) || (is_unlimited_text(site) && is_unlimited_text(table))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_type_modifiers() {
        for (oid, modifier, ty) in [
            (1043, -1, Some(SqlType::Varchar(None))),
            (1043, 24, Some(SqlType::Varchar(Some(20)))),
            (1042, 5, Some(SqlType::Char(1))),
            (1700, -1, Some(SqlType::Numeric(None))),
            (1700, ((10 << 16) | 2) + 4, Some(SqlType::Numeric(Some((10, 2))))),
            // numeric(40, 2), numeric(3, -2)
            (1700, ((40 << 16) | 2) + 4, Some(SqlType::Exact(ExactType::Numeric(Some((40, 2)))))),
            (1700, ((3 << 16) | (-2 & 0x7ff)) + 4, Some(SqlType::Exact(ExactType::Numeric(Some((3, -2)))))),
            (1186, -1, Some(SqlType::Interval)),
            (600, -1, None),
            (19, -1, None),
            (1007, -1, Some(SqlType::Array(Box::new(SqlType::Int4)))),
            (1015, 9, Some(SqlType::Array(Box::new(SqlType::Varchar(Some(5)))))),
            (1187, -1, Some(SqlType::Array(Box::new(SqlType::Interval)))),
            (1114, -1, Some(SqlType::Timestamp(None))),
            (1114, 0, Some(SqlType::Timestamp(Some(0)))),
            (1184, 3, Some(SqlType::TimestampTz(Some(3)))),
            (1183, 6, Some(SqlType::Array(Box::new(SqlType::Time(Some(6)))))),
        ] {
            assert_eq!(from_site_type(oid, modifier), ty, "{oid} {modifier}");
        }
    }

    #[test]
    fn fractional_second_precision_must_match() {
        assert!(is_compatible(&SqlType::Timestamp(Some(6)), &SqlType::Timestamp(None)));
        assert!(!is_compatible(&SqlType::Timestamp(Some(3)), &SqlType::Timestamp(None)));
        assert!(!is_compatible(&SqlType::Timestamp(None), &SqlType::Timestamp(Some(3))));
    }
}
