//! Puts user names into filters and bind names.
//!
//! Invariant: a user name is always one value, and never changes the structure around it.

use atoll_ports::identity::Denial;
use ldap3::{dn_escape, ldap_escape};

/// Replaces the placeholders in a filter, in one pass, so that a placeholder within a value stays text.
pub(super) fn filter(template: &str, values: &[(&str, &str)]) -> String {
    let mut filter = String::new();
    let mut rest = template;
    while let Some(character) = rest.chars().next() {
        match values.iter().find(|(placeholder, _)| rest.starts_with(*placeholder)) {
            Some((placeholder, value)) => {
                filter.push_str(&ldap_escape(*value));
                rest = &rest[placeholder.len()..];
            }
            None => {
                filter.push(character);
                rest = &rest[character.len_utf8()..];
            }
        }
    }
    filter
}

/// Returns the distinguished name of a simple bind.
pub(super) fn distinguished_name(prefix: &str, user: &str, suffix: &str) -> String {
    format!("{prefix}{}{suffix}", dn_escape(user))
}

/// Returns a name such as `user@domain` or `DOMAIN\user`. These forms have no escapes.
pub(super) fn account_name(prefix: &str, user: &str, suffix: &str) -> Result<String, Denial> {
    let has_domain = !prefix.is_empty() || !suffix.is_empty();
    if user.contains(['\\', '=']) || (has_domain && user.contains('@')) {
        return Err(Denial::Rejected("the user name has a character that could select another domain".to_owned()));
    }
    Ok(format!("{prefix}{user}{suffix}"))
}

#[cfg(test)]
mod tests {
    use super::{account_name, distinguished_name, filter};

    #[test]
    fn user_names_stay_values() {
        let values = [("$username", "*)(uid=$dn\\"), ("$dn", "cn=$username")];
        assert_eq!(filter("(|(é=$username)(b=$dn)$)", &values), r"(|(é=\2a\29\28uid=$dn\5c)(b=cn=$username)$)");
        assert_eq!(distinguished_name("uid=", "a,ou=b+c", ",dc=d"), r"uid=a\2cou\3db\2bc,dc=d");
        assert_eq!(account_name("", "ann", "@corp").as_deref(), Ok("ann@corp"));
        for user in ["other\\ann", "ann@other", "cn=ann"] {
            assert!(account_name("", user, "@corp").is_err(), "{user}");
        }
    }
}
