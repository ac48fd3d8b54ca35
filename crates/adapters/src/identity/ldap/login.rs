//! The requests of one login: find the user's entry, bind as it, and read its groups.
//!
//! Invariant: an empty password is never sent. Servers take such a bind for an anonymous one, and report success.

use atoll_model::identity::{BindAccount, LdapBind, LdapGroups, LdapOptions, LdapScope};
use atoll_ports::identity::Denial;
use ldap3::{Ldap, LdapError, Scope, SearchEntry, SearchOptions, SearchResult};

use super::names;

/// The name that requests no attributes.
const NO_ATTRIBUTES: &str = "1.1";
const SUCCESS: u32 = 0;
const SIZE_LIMIT_EXCEEDED: u32 = 4;
/// The results of a bind that concern the user: constraintViolation, noSuchObject, invalidDNSyntax,
/// inappropriateAuthentication, invalidCredentials, insufficientAccessRights and unwillingToPerform. Servers use the
/// first and the last for locked accounts.
const REJECTIONS: [u32; 7] = [19, 32, 34, 48, 49, 50, 53];

/// Credentials that may be sent to a directory.
pub(super) struct Login<'a> {
    options: &'a LdapOptions,
    user: &'a str,
    password: &'a str,
}

impl<'a> Login<'a> {
    pub(super) fn new(options: &'a LdapOptions, user: &'a str, password: &'a str) -> Result<Self, Denial> {
        // A server that is written in C may end the password at a NUL.
        if password.is_empty() || password.contains('\0') {
            return Err(Denial::Rejected("the password is empty or contains a NUL character".to_owned()));
        }
        Ok(Login { options, user, password })
    }

    /// Checks the password, and returns the user's groups.
    pub(super) async fn run(&self, mut client: Ldap) -> Result<Vec<String>, Denial> {
        let result = self.authenticate(&mut client).await;
        // The result stands even if the server has already closed the connection.
        let _ = client.unbind().await;
        result
    }

    async fn authenticate(&self, client: &mut Ldap) -> Result<Vec<String>, Denial> {
        let name = self.bind_name(client).await?;
        match client.simple_bind(&name, self.password).await.map_err(failed)?.rc {
            SUCCESS => {}
            code if REJECTIONS.contains(&code) => {
                return Err(Denial::Rejected(describe("the bind of the user", code)));
            }
            code => return Err(Denial::Unavailable(describe("the bind of the user", code))),
        }
        match &self.options.groups {
            Some(groups) => self.read_groups(client, groups, &name).await,
            None => Ok(vec![]),
        }
    }

    async fn bind_name(&self, client: &mut Ldap) -> Result<String, Denial> {
        match &self.options.bind {
            LdapBind::Simple { prefix, suffix } if self.options.bind.uses_dn() => {
                Ok(names::distinguished_name(prefix, self.user, suffix))
            }
            LdapBind::Simple { prefix, suffix } => names::account_name(prefix, self.user, suffix),
            LdapBind::Search { base_dn, scope, filter, account } => {
                bind_account(client, account.as_ref()).await?;
                find_user(client, base_dn, *scope, &names::filter(filter, &[("$username", self.user)])).await
            }
        }
    }

    async fn read_groups(&self, client: &mut Ldap, source: &LdapGroups, dn: &str) -> Result<Vec<String>, Denial> {
        // Users often may not read groups. Without a search account, the connection stays bound as the user.
        if let LdapBind::Search { account, .. } = &self.options.bind {
            bind_account(client, account.as_ref()).await?;
        }
        let (entries, code) = match source {
            LdapGroups::Attribute(name) => search(client, dn, Scope::Base, "(objectClass=*)", name).await?,
            LdapGroups::Search { base_dn, filter } => {
                let filter = names::filter(filter, &[("$dn", dn), ("$username", self.user)]);
                search(client, base_dn, Scope::Subtree, &filter, NO_ATTRIBUTES).await?
            }
        };
        // With only some of the groups, the user could get another role than the intended one.
        if code != SUCCESS {
            return Err(Denial::Unavailable(describe("the search for groups", code)));
        }
        let entries = entries.into_iter();
        let mut groups: Vec<String> = match source {
            LdapGroups::Attribute(_) => entries.flat_map(|entry| entry.attrs.into_values().flatten()).collect(),
            LdapGroups::Search { .. } => entries.map(|entry| entry.dn).collect(),
        };
        // Replicas may return different orders.
        groups.sort();
        Ok(groups)
    }
}

async fn bind_account(client: &mut Ldap, account: Option<&BindAccount>) -> Result<(), Denial> {
    let Some(account) = account else { return Ok(()) };
    match client.simple_bind(&account.dn, &account.password).await.map_err(failed)?.rc {
        SUCCESS => Ok(()),
        code => Err(Denial::Unavailable(describe("the bind of ldapbinddn", code))),
    }
}

/// Returns the distinguished name of the only entry that matches `filter`.
async fn find_user(client: &mut Ldap, base_dn: &str, scope: LdapScope, filter: &str) -> Result<String, Denial> {
    let scope = match scope {
        LdapScope::Base => Scope::Base,
        LdapScope::OneLevel => Scope::OneLevel,
        LdapScope::Subtree => Scope::Subtree,
    };
    client.with_search_options(SearchOptions::new().sizelimit(2));
    let (entries, code) = search(client, base_dn, scope, filter, NO_ATTRIBUTES).await?;
    match (entries.as_slice(), code) {
        // A bind with an empty name can be anonymous.
        ([entry], SUCCESS) if !entry.dn.is_empty() => Ok(entry.dn.clone()),
        ([] | [_], SUCCESS) => Err(Denial::Rejected("the directory has no such user".to_owned())),
        (_, SUCCESS | SIZE_LIMIT_EXCEEDED) => Err(Denial::Rejected("the user name matches several entries".to_owned())),
        (_, code) => Err(Denial::Unavailable(describe("the search for the user", code))),
    }
}

/// Returns the entries that a search finds, and its result code. Referrals are not followed.
async fn search(
    client: &mut Ldap,
    base_dn: &str,
    scope: Scope,
    filter: &str,
    attribute: &str,
) -> Result<(Vec<SearchEntry>, u32), Denial> {
    let attributes: Vec<String> = vec![attribute.to_owned()];
    let SearchResult(entries, result) = client.search(base_dn, scope, filter, attributes).await.map_err(failed)?;
    Ok((entries.into_iter().map(SearchEntry::construct).collect(), result.rc))
}

fn failed(error: LdapError) -> Denial {
    let reason = match error {
        LdapError::FilterParsing => "a filter of the rule is not valid",
        _ => "the connection was closed",
    };
    Denial::Unavailable(reason.to_owned())
}

/// Describes a result without the server's own message, which could quote the request.
fn describe(request: &str, code: u32) -> String {
    let meaning = match code {
        SIZE_LIMIT_EXCEEDED => " (too many entries)",
        8 | 13 => " (the server requires TLS)",
        10 => " (a referral to another server)",
        32 => " (no such entry)",
        34 => " (invalid distinguished name)",
        49 => " (invalid credentials)",
        50 => " (insufficient access rights)",
        _ => "",
    };
    format!("{request} failed with LDAP result code {code}{meaning}")
}
