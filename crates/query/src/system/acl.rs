//! Privileges as shown by system catalogs and functions: access control lists in PostgreSQL's text format, and the
//! results of `has_…_privilege`.

use atoll_model::{AccessEntry, Catalog, Error, ErrorKind, Privileges, READ_ALL_DATA_ROLE, Result, Securable};

/// Returns an object's access control list as in `pg_class.relacl`, or `None` if it has the default privileges.
pub(crate) fn format_acl(catalog: &Catalog, object: Securable) -> Option<Vec<String>> {
    catalog.access().stored_acl(object).map(|list| list.iter().map(format_entry).collect())
}

/// Formats an entry as `grantee=privileges/grantor`. An asterisk follows each privilege that has the grant option.
pub(crate) fn format_entry(entry: &AccessEntry) -> String {
    let letters: String = entry
        .privileges
        .iter()
        .flat_map(|(privilege, letter, _)| {
            std::iter::once(letter).chain(entry.grantable.contains(privilege).then_some('*'))
        })
        .collect();
    format!("{}={letters}/{}", entry.grantee.as_deref().map(quoted).unwrap_or_default(), quoted(&entry.grantor))
}

/// Quotes the name of a role as an `aclitem` does.
pub(super) fn quoted(name: &str) -> String {
    if name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
        name.into()
    } else {
        format!("\"{}\"", name.replace('"', "\"\""))
    }
}

/// Returns true if `role` (`None` for PUBLIC) has any of the privileges listed in `text`, such as
/// `SELECT, INSERT WITH GRANT OPTION`.
///
/// # Errors
/// `InvalidParameterValue` if a privilege is unknown or does not apply to this kind of object.
pub(crate) fn has_any(
    catalog: &Catalog,
    role: Option<&str>,
    object: Securable,
    valid_privileges: Privileges,
    text: &str,
) -> Result<bool> {
    let mut any = false;
    for (privilege, with_grant_option) in parse_privileges(valid_privileges, text)? {
        let role = role.unwrap_or_default();
        any |= if with_grant_option {
            catalog.security().grantor_for(role, object, privilege).1.contains(privilege)
        } else if let (Securable::Relation(id), true) = (object, privilege == Privileges::MAINTAIN) {
            catalog.security().may_maintain(role, id)
        } else {
            catalog.security().privileges_of(role, object).contains(privilege)
        };
    }
    Ok(any)
}

/// Returns true if a role may read the system table with this name.
pub(crate) fn may_read_system_table(catalog: &Catalog, role: &str, table: &str) -> bool {
    match table {
        "pg_statistic" => catalog.security().has_privileges_of_role(role, READ_ALL_DATA_ROLE),
        "pg_hba_file_rules" | "pg_ident_file_mappings" | "authentication" => catalog.roles().is_superuser(role),
        _ => true,
    }
}

/// Parses a comma-separated list of privileges. Each is paired with true if it has WITH GRANT OPTION.
///
/// # Errors
/// `InvalidParameterValue`.
pub(crate) fn parse_privileges(valid_privileges: Privileges, text: &str) -> Result<Vec<(Privileges, bool)>> {
    text.split(',')
        .map(|word| {
            let word = word.trim().to_ascii_uppercase();
            let (name, with_grant_option) = match word.strip_suffix(" WITH GRANT OPTION") {
                Some(name) => (name.trim(), true),
                None => (word.as_str(), false),
            };
            let privilege = Privileges::from_name(name).filter(|p| valid_privileges.nameable().contains(*p));
            privilege.map(|p| (p, with_grant_option)).ok_or_else(|| {
                let original_word =
                    text.split(',').find(|w| w.trim().to_ascii_uppercase() == word).unwrap_or(text).trim();
                unrecognized_privilege(original_word)
            })
        })
        .collect()
}

pub(super) fn unrecognized_privilege(name: &str) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, format!("unrecognized privilege type: \"{name}\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_acls_like_postgresql() -> serde_json::Result<()> {
        let entry = |grantee: Option<&str>, privileges, grantable| AccessEntry {
            grantee: grantee.map(Into::into),
            grantor: "ann".into(),
            privileges,
            grantable,
        };
        let list = [
            entry(None, Privileges::USAGE, Privileges::NONE),
            entry(Some("a b"), Privileges::SCHEMA, Privileges::CREATE),
        ];
        let public = Securable::Schema(atoll_model::SchemaId::PUBLIC);
        let mut stored = serde_json::to_value(Catalog::initial())?;
        stored["access"]["schema"] = serde_json::to_value(list)?;
        let catalog: Catalog = serde_json::from_str(&stored.to_string())?;
        assert_eq!(format_acl(&catalog, public), Some(vec!["=U/ann".to_owned(), "\"a b\"=UC*/ann".to_owned()]));
        assert!(parse_privileges(Privileges::TABLE, "select, INSERT with grant option").is_ok());
        assert!(parse_privileges(Privileges::TABLE, "usage").is_err());
        Ok(())
    }
}
