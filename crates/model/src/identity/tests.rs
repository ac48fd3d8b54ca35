//! Tests of the options of `ldap`, `oauth` and `jwt`.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::{BindAccount, Endpoint, LdapBind, LdapEncryption, LdapGroups, LdapOptions, LdapScope, OAuthOptions};

const SEARCH: &str = "ldapurl=ldaps://[::1]:1636/ou=a%20b,dc=c?mail?sub ldapbinddn=cn=reader ldapbindpasswd=hunter2 \
                      ldapgroupbasedn=dc=c ldapgroupfilter=(&(member=$dn)(cn=x*))";
const TOKEN: &str = "issuer=https://login.example.com:8443/staff audience=atoll algorithms=RS256,EdDSA";

fn pairs(text: &str) -> Vec<(String, String)> {
    let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.replace('+', " "))).collect()
}

fn ldap(text: &str) -> Result<LdapOptions, String> {
    LdapOptions::parse(&pairs(text))
}

fn oauth(text: &str) -> Result<OAuthOptions, String> {
    OAuthOptions::parse(&pairs(text))
}

#[test]
fn reads_several_servers_and_a_simple_bind() -> Result<(), String> {
    let options = ldap("ldapserver=a+b:1389+::1 ldaptls=1 ldapprefix=uid= ldapsuffix=,dc=c")?;
    let servers: Vec<String> = options.servers.iter().map(Endpoint::to_string).collect();
    assert_eq!(servers, ["a:389", "b:1389", "[::1]:389"]);
    assert_eq!(options.encryption, LdapEncryption::StartTls);
    assert_eq!(options.bind, LdapBind::Simple { prefix: "uid=".into(), suffix: ",dc=c".into() });
    assert_eq!(ldap("ldapserver=a ldapscheme=ldaps ldapsuffix=@c")?.servers[0].port, 636);
    Ok(())
}

#[test]
fn reads_a_search_from_a_url_and_hides_its_password() -> Result<(), String> {
    let options = ldap(SEARCH)?;
    let expected = LdapOptions {
        servers: vec![Endpoint { host: "::1".into(), port: 1636 }],
        encryption: LdapEncryption::Ldaps,
        ca_file: None,
        bind: LdapBind::Search {
            base_dn: "ou=a b,dc=c".into(),
            scope: LdapScope::Subtree,
            filter: "(mail=$username)".into(),
            account: Some(BindAccount { dn: "cn=reader".into(), password: "hunter2".into() }),
        },
        groups: Some(LdapGroups::Search { base_dn: "dc=c".into(), filter: "(&(member=$dn)(cn=x*))".into() }),
    };
    assert_eq!(options, expected);
    assert!(!format!("{options:?}").contains("hunter2"));
    Ok(())
}

#[test]
fn refuses_directory_options_that_are_unsafe_or_in_conflict() {
    for (text, expected) in [
        ("ldapbasedn=c", "authentication option \"ldapserver\" is required"),
        ("ldapserver=a", "method \"ldap\" requires ldapbasedn, ldapprefix or ldapsuffix"),
        ("ldapserver=a ldapserver=b", "authentication option \"ldapserver\" is specified more than once"),
        ("ldapserver=a issuer=b", "unrecognized authentication option name: \"issuer\""),
        ("ldapserver=a ldapbasedn=c ldapprefix=", "cannot use ldapbasedn together with ldapprefix or ldapsuffix"),
        ("ldapserver=a ldapbasedn=c ldaptls=true", "ldaptls must be 0 or 1"),
        ("ldapserver=a ldapbasedn=c ldapcafile=f", "ldapcafile requires ldapscheme=ldaps or ldaptls=1"),
        ("ldapserver=a ldapbasedn=c ldapbinddn=d", "ldapbinddn and ldapbindpasswd must be used together"),
        ("ldapserver=a ldapbasedn=c ldapsearchfilter=(uid=x)", "ldapsearchfilter must contain $username"),
        ("ldapurl=ldap://a/c???(a=$username))", "ldapsearchfilter must be one filter with matching parentheses"),
        ("ldapurl=ldap://me:hunter2@a/c", "LDAP servers must have the form HOST or HOST:PORT, separated by spaces"),
        (
            "ldapserver=a ldapsuffix=@c ldapgroupattribute=memberOf",
            "groups require ldapbasedn, or an ldapprefix that begins a distinguished name",
        ),
    ] {
        assert_eq!(ldap(text), Err(expected.to_owned()), "{text}");
    }
}

#[test]
fn an_issuer_needs_tls_unless_it_is_local() {
    for (issuer, is_accepted) in [
        ("https://example.com", true),
        ("http://localhost:3000/a", true),
        ("http://[::1]", true),
        ("http://example.com", false),
        ("http://localhost.example.com", false),
        ("http://localhost@example.com", false),
        ("https://example.com/a?b", false),
        ("example.com", false),
    ] {
        assert_eq!(oauth(&format!("issuer={issuer} audience=a")).is_ok(), is_accepted, "{issuer}");
    }
}

#[test]
fn tokens_need_an_audience_and_a_public_key_algorithm() -> Result<(), String> {
    assert_eq!(oauth(TOKEN)?.algorithms, ["RS256", "EdDSA"]);
    assert_eq!(oauth("issuer=https://a/.well-known/openid-configuration audience=b")?.issuer, "https://a");
    for rest in ["", "audience=", "audience=b algorithms=HS256", "audience=b algorithms=none"] {
        assert!(oauth(&format!("issuer=https://a {rest}")).is_err(), "{rest}");
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(2000) })]

    #[test]
    fn mutated_options_cause_no_panic(
        edits in prop::collection::vec((any::<prop::sample::Index>(), "[()%?:/$é \\[\\]]{0,2}"), 1..4),
    ) {
        for text in [SEARCH, TOKEN] {
            let mut pieces: Vec<String> = text.chars().map(String::from).collect();
            for (position, replacement) in &edits {
                position.get_mut(&mut pieces).clone_from(replacement);
            }
            let text = pieces.concat();
            prop_assert!(ldap(&text).is_err() || oauth(&text).is_err());
        }
    }
}
