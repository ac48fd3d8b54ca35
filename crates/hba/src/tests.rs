//! Tests of the formats and of the choice of rules and roles.

use crate::{Origin, Policy};
use atoll_model::{Catalog, ErrorKind, HostRuleTexts, Result};
use atoll_ports::connection::{Addresses, ClientConnection, Proofs};
use atoll_ports::identity::Identity;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::net::SocketAddr;
use std::sync::Arc;

const RULES: &str = r#"# A comment.
local    all        all                     peer
hostssl  sales,"a b" "all", /^app_\d+$ 10.1.2.3/8 cert map=people clientname=DN
hostnossl sameuser  all   10.0.0.0 255.0.0.0 \
    md5
host     replication all  all               trust
host     all        +atoll ::1/128          reject # "
host     "/^x,?y$"  "say ""hi""" all        password
"#;

const MAPS: &str = r#"people /^(.*)@example\.com$ \1
people ann                 all
people group:readers       reader
people /^group:db_(.*)$    team_\1
people "CN=Bob,O=Example"  /^bob
other  eve                 atoll
"#;

fn parse(rules: &str, maps: &str) -> Result<Policy> {
    Policy::parse(&HostRuleTexts { rules: Some(rules.to_owned()), maps: Some(maps.to_owned()) })
}

fn origin(address: &str, is_tls: bool) -> Origin {
    Origin { address: address.parse().expect("an address"), is_tls }
}

#[test]
fn the_first_matching_rule_is_selected() -> Result<()> {
    let policy = parse(RULES, MAPS)?;
    for (address, is_tls, database, role, expected) in [
        ("10.9.9.9", true, "sales", "app_12", Some(3)),
        ("10.9.9.9", true, "a b", "all", Some(3)),
        ("10.9.9.9", true, "sales", "ann", None),
        ("10.9.9.9", false, "sales", "app_12", None),
        ("11.0.0.1", true, "sales", "app_12", None),
        ("10.9.9.9", false, "ann", "ann", Some(4)),
        ("10.9.9.9", true, "ann", "ann", None),
        ("127.0.0.1", false, "replication", "ann", None),
        ("::1", false, "sales", "atoll", Some(7)),
        ("::1", false, "sales", "ann", None),
        ("::2", false, "x,y", "say \"hi\"", Some(8)),
    ] {
        let rule = policy.select(&Catalog::initial(), origin(address, is_tls), database, role, None)?;
        assert_eq!(rule.map(|rule| rule.line), expected, "{address} {is_tls} {database} {role}");
    }
    assert_eq!(policy.warnings().len(), 2);
    Ok(())
}

#[test]
fn a_superuser_is_no_member_without_a_grant() -> Result<()> {
    let policy = parse("host all +pg_monitor all trust", "")?;
    assert!(policy.select(&Catalog::initial(), origin("::1", false), "atoll", "atoll", None)?.is_none());
    Ok(())
}

#[test]
fn maps_keep_users_and_groups_apart() -> Result<()> {
    let policy = parse(RULES, MAPS)?;
    let catalog = Catalog::initial();
    let rule = &policy.rules()[1];
    for (name, group, role, expected) in [
        ("eve@example.com", "", "eve", true),
        ("eve@example.com", "", "atoll", false),
        ("all@example.com", "", "atoll", false),
        ("ann", "", "atoll", true),
        ("eve", "", "atoll", false),
        ("eve", "readers", "reader", true),
        ("eve", "db_red", "team_red", true),
        ("group:readers", "", "reader", false),
        ("eve", "atoll@example.com", "group:atoll", false),
        ("CN=Bob,O=Example", "", "bobby", true),
    ] {
        let is_permitted = policy.permits(&catalog, rule, name, &[group.to_owned()], role)?;
        assert_eq!(is_permitted, expected, "{name} {group} {role}");
    }
    let groups = ["db_red".to_owned(), "readers".to_owned()];
    assert_eq!(policy.candidates(&catalog, rule, "ann", &groups)?, ["ann", "reader", "team_red"]);
    assert_eq!(policy.candidates(&catalog, rule, "eve", &groups)?, ["reader", "team_red"]);
    Ok(())
}

#[test]
fn an_error_names_its_line_and_its_cause() {
    let invalid = ErrorKind::ConfigurationFile;
    let unsupported = ErrorKind::NotSupported;
    for (line, kind, cause) in [
        ("host all all", invalid, "end-of-line"),
        ("host,local all all all trust", invalid, "multiple values"),
        ("host all all 10.0.0.0/33 trust", invalid, "CIDR"),
        ("host all all 10.0.0.1 trust", invalid, "mask"),
        ("host all /( all trust", invalid, "regular expression"),
        ("host all \"a all trust", invalid, "quote"),
        ("host all all all cert", invalid, "hostssl"),
        ("host all all all md5 clientcert=verify-ca", invalid, "hostssl"),
        ("hostssl all all all cert clientcert=verify-ca", invalid, "verify-full"),
        ("host all all all md5 map=a", invalid, "map"),
        ("host all all all ldap ldapbindpasswd=open sesame", invalid, "name=value"),
        ("host all all all radius", unsupported, "radius"),
        ("host all all samenet trust", unsupported, "samenet"),
        ("host all all .example.com trust", unsupported, "host name"),
        ("host all all 10.0.0.0 255.0.255.0 trust", unsupported, "non-contiguous"),
        ("host all @admins all trust", unsupported, "@"),
        ("include_dir rules.d", unsupported, "include_dir"),
    ] {
        let error = parse(&format!("\n{line}"), "").err().expect(line);
        let message = error.message();
        assert_eq!(error.kind(), kind, "{line}");
        assert!(message.contains("line 2 of host_rules") && message.contains(cause), "{line}: {message}");
        assert!(!message.contains("sesame"), "{message}");
    }
    for line in ["m a", "m a b c", "m a,b c", r"m /^a$ \1"] {
        assert!(parse("", line).is_err(), "{line}");
    }
}

#[test]
fn a_slow_pattern_fails_instead_of_skipping_its_rule() -> Result<()> {
    let policy = parse("host all /^(.*)(.*)(.*)\\3\\2\\1x$ all reject\nhost all all all trust", "")?;
    let role = format!("{}bx", "a".repeat(5000));
    let selected = policy.select(&Catalog::initial(), origin("::1", false), "atoll", &role, None);
    assert_eq!(selected.err().map(|error| error.kind()), Some(ErrorKind::ProgramLimit));
    Ok(())
}

#[test]
fn a_directory_user_needs_the_same_provider_and_role() -> Result<()> {
    let method = "ldap ldapserver=a ldapprefix=uid= map=m";
    let provider = parse(&format!("host all all all {method}"), "")?.rules()[0].method.provider();
    let identity = Identity { name: "ann".to_owned(), groups: vec![], expires: None };
    let proofs = Proofs { certificate: None, identity: provider.map(|provider| Arc::new((provider, identity))) };
    let address = SocketAddr::from(([192, 0, 2, 1], 1));
    let connection = ClientConnection { addresses: Addresses { client: address, server: address }, tls: None, proofs };
    for (rules, maps, is_accepted) in [
        (format!("host all all all {method}"), "m ann atoll", true),
        (format!("host all all all {method}"), "m bob atoll", false),
        (format!("host all atoll all {method}"), "m ann atoll", false),
        (format!("host all all all {method} ldapport=1"), "m ann atoll", false),
    ] {
        let checked = parse(&rules, maps)?.check_no_lockout(&Catalog::initial(), &connection, "atoll", "atoll", None);
        assert_eq!(checked.is_ok(), is_accepted, "{rules}, {maps}");
    }
    Ok(())
}

fn mutate(text: &str, edits: &[(usize, usize, String)]) -> String {
    let mut characters: Vec<char> = text.chars().collect();
    for (position, removed, inserted) in edits {
        let start = position % characters.len();
        let end = characters.len().min(start + removed);
        drop(characters.splice(start..end, inserted.chars()));
    }
    characters.into_iter().collect()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn mutated_texts_are_parsed_or_refused(
        edits in prop::collection::vec((0..1000_usize, 0..4_usize, "[\"#,/+@=\\\\(é1 \r\n]{0,3}"), 1..4),
    ) {
        for texts in [parse(&mutate(RULES, &edits), MAPS), parse(RULES, &mutate(MAPS, &edits))] {
            match texts {
                Ok(policy) => {
                    let catalog = Catalog::initial();
                    prop_assert!(policy.select(&catalog, origin("10.0.0.1", true), "sales", "app_1", None).is_ok());
                    for rule in policy.rules() {
                        prop_assert!(policy.candidates(&catalog, rule, "é@example.com", &["db_é".to_owned()]).is_ok());
                    }
                }
                Err(error) => prop_assert!(error.message().starts_with("line ")),
            }
        }
    }
}
