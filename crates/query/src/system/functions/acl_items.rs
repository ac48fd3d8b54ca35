//! The functions that build, search and take apart access control lists.
//!
//! Invariant: an `aclitem` is its text, `grantee=privileges/grantor`, and an empty grantee stands for PUBLIC.

use super::context::{Call, CallContext, Code};
use crate::system::{acl, definitions};
use atoll_model::text::invalid_text;
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Array, Datum};

/// All of PostgreSQL's privileges, in its order.
#[rustfmt::skip]
const PRIVILEGES: [(char, &str); 15] = [
    ('a', "INSERT"), ('r', "SELECT"), ('w', "UPDATE"), ('d', "DELETE"), ('D', "TRUNCATE"), ('x', "REFERENCES"),
    ('t', "TRIGGER"), ('X', "EXECUTE"), ('U', "USAGE"), ('C', "CREATE"), ('T', "TEMPORARY"), ('c', "CONNECT"),
    ('s', "SET"), ('A', "ALTER SYSTEM"),
    ('m', "MAINTAIN"),
];

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "acldefault" => default_list,
        "aclcontains" => contains,
        "makeaclitem" => make_item,
        "aclitemin" => input,
        "hash_aclitem" => hash,
        "aclexplode" => explode,
        _ => return None,
    };
    Some(code)
}

/// Returns the privileges that a kind of object has before any GRANT or REVOKE.
fn default_list(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let (of_public, of_owner) = match char::from(call.argument::<u8>(0)?) {
        'c' => ("", ""),
        'r' => ("", "arwdDxt"),
        's' => ("", "rwU"),
        'd' => ("Tc", "CTc"),
        'f' => ("X", "X"),
        'l' | 'T' => ("U", "U"),
        'L' => ("", "rw"),
        'n' => ("", "UC"),
        'p' => ("", "sA"),
        't' => ("", "C"),
        'F' | 'S' => ("", "U"),
        other => {
            let message = format!("unrecognized object type abbreviation: {}", other.escape_default());
            return Err(Error::new(ErrorKind::InvalidParameterValue, message));
        }
    };
    let owner = role_name(cx, call.argument(1)?);
    let entries = [("", of_public), (owner.as_str(), of_owner)].into_iter().filter(|(_, letters)| !letters.is_empty());
    let items = entries.map(|(grantee, letters)| Datum::from(format!("{grantee}={letters}/{owner}")));
    Ok(Array::from_elements(TypeId::ACLITEM, items.collect()).into())
}

/// Returns one row for each privilege of each item.
fn explode(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let mut rows = Vec::new();
    for item in call.argument::<&Array>(0)?.elements() {
        let (grantee, letters, grantor) = read_item(cx, item)?;
        for (letter, name) in PRIVILEGES {
            if let Some((_, after)) = letters.split_once(letter) {
                rows.push(vec![Datum::Oid(grantor), Datum::Oid(grantee), name.into(), after.starts_with('*').into()]);
            }
        }
        check_value_size(rows.len() * size_of::<[Datum; 4]>())?;
    }
    Ok(call.records(rows))
}

fn make_item(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let grantee: u32 = call.argument(0)?;
    let privilege: &str = call.argument(2)?;
    let mut known = PRIVILEGES.into_iter().chain([('T', "TEMP")]);
    let Some((letter, _)) = known.find(|(_, name)| name.eq_ignore_ascii_case(privilege)) else {
        let message = format!("unrecognized privilege type: \"{privilege}\"");
        return Err(Error::new(ErrorKind::InvalidParameterValue, message));
    };
    let grantee = if grantee == 0 { String::new() } else { role_name(cx, grantee) };
    let option = if call.flag(3) { "*" } else { "" };
    let grantor = role_name(cx, call.argument(1)?);
    Ok(format!("{grantee}={letter}{option}/{grantor}").into())
}

/// Returns true if one item of a list has the roles of another item, and at least its privileges and grant options.
fn contains(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let (grantee, wanted, grantor) = read_item(cx, call.argument(1)?)?;
    let level = |letters: &str, letter: char| letters.split_once(letter).map(|(_, after)| after.starts_with('*'));
    let mut found = false;
    for item in call.argument::<&Array>(0)?.elements() {
        let (own_grantee, held, own_grantor) = read_item(cx, item)?;
        found |= (own_grantee, own_grantor) == (grantee, grantor)
            && PRIVILEGES.into_iter().all(|(letter, _)| level(held, letter) >= level(wanted, letter));
    }
    Ok(found.into())
}

/// Checks an item, and returns its canonical text. The default grantor is the bootstrap superuser.
fn input(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let text = call.argument::<&str>(0)?.trim();
    let item = text.strip_prefix("group ").or_else(|| text.strip_prefix("user ")).unwrap_or(text);
    let completed = format!("{item}/{}", role_name(cx, definitions::OWNER));
    // `R` is the obsolete privilege RULE.
    let is_known = |c: char| matches!(c, '*' | 'R') || PRIVILEGES.iter().any(|(letter, _)| *letter == c);
    let (grantee, letters, grantor) = split(item)
        .or_else(|| split(&completed))
        .filter(|(_, letters, grantor)| letters.chars().all(is_known) && !grantor.is_empty())
        .ok_or_else(|| invalid_text("aclitem", text))?;
    let grantee = role_oid(cx, grantee.trim())?;
    let grantor = role_oid(cx, grantor.trim())?;
    let mut ordered = String::new();
    for (letter, _) in PRIVILEGES.into_iter().filter(|(letter, _)| letters.contains(*letter)) {
        ordered.push(letter);
        ordered.extend(letters.contains(&format!("{letter}*")).then_some('*'));
    }
    let grantee = if grantee == 0 { String::new() } else { role_name(cx, grantee) };
    Ok(format!("{grantee}={ordered}/{}", role_name(cx, grantor)).into())
}

/// Adds the OIDs of the roles to a mask, which has the privileges in its low half and the grant options above them.
fn hash(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let (grantee, letters, grantor) = read_item(cx, call.argument(0)?)?;
    let mut mask = 0_u32;
    for (bit, (letter, _)) in PRIVILEGES.into_iter().enumerate() {
        if let Some((_, after)) = letters.split_once(letter) {
            mask |= (1 | (u32::from(after.starts_with('*')) << 16)) << bit;
        }
    }
    Ok(Datum::Int4(mask.wrapping_add(grantee).wrapping_add(grantor).cast_signed()))
}

/// Like [`split`], with the OIDs of the roles.
fn read_item<'a>(cx: &CallContext<'_>, item: &'a Datum) -> Result<(u32, &'a str, u32)> {
    let Some(text) = item.get::<Option<&str>>()? else {
        return Err(Error::new(ErrorKind::NullValueNotAllowed, "ACL arrays must not contain null values"));
    };
    let (grantee, letters, grantor) = split(text).ok_or_else(|| invalid_text("aclitem", text))?;
    Ok((role_oid(cx, grantee)?, letters, role_oid(cx, grantor)?))
}

/// Splits an item into the grantee, the privileges and the grantor.
fn split(item: &str) -> Option<(&str, &str, &str)> {
    let mut is_quoted = false;
    let (grantee, rest) = item.split_once(|c: char| {
        is_quoted ^= c == '"';
        c == '=' && !is_quoted
    })?;
    let (letters, grantor) = rest.split_once('/')?;
    Some((grantee, letters, grantor))
}

fn role_name(cx: &CallContext<'_>, oid: u32) -> String {
    definitions::role_by_oid(cx.catalog, oid).map_or_else(|| oid.to_string(), acl::quoted)
}

fn role_oid(cx: &CallContext<'_>, written: &str) -> Result<u32> {
    if written.is_empty() {
        return Ok(0);
    }
    let name = written.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(written);
    Ok(definitions::role_oid(cx.catalog, &cx.catalog.roles().require(&name.replace("\"\"", "\""))?.name))
}
