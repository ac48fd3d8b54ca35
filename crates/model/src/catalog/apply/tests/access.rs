//! Tests of roles, owners and privileges.

use super::*;

fn role(name: &str) -> CatalogCommand {
    CatalogCommand::CreateRole { name: name.into(), attributes: RoleChange::default() }
}

fn grant(on: &str, privileges: Privileges, grantor: &str, grantee: Option<&str>, grantable: bool) -> Grant {
    let grantees = vec![grantee.map(str::to_owned)];
    Grant {
        object: GrantObject::Named(RelationName::public(on)),
        privileges,
        grantees,
        grantor: grantor.into(),
        grantable,
    }
}

fn grant_command(on: &str, privileges: Privileges, grantor: &str, grantee: Option<&str>) -> CatalogCommand {
    CatalogCommand::Grant(grant(on, privileges, grantor, grantee, false))
}

fn revoke_command(from: Grant, cascade: bool) -> CatalogCommand {
    CatalogCommand::Revoke { from, cascade }
}

fn member(role: &str, member: &str) -> CatalogCommand {
    let role = role.into();
    let member = member.into();
    CatalogCommand::GrantRole {
        role,
        member,
        admin: false,
        options: Default::default(),
        grantor: BOOTSTRAP_ROLE.into(),
    }
}

fn set_owner_command(relation: &str, owner: &str) -> CatalogCommand {
    CatalogCommand::SetOwner { relation: RelationName::public(relation), owner: owner.into() }
}

impl Script {
    /// Creates several roles and a table with a sequence, owned by `ann`.
    fn with_roles() -> Self {
        let mut s = Script::new();
        for name in ["ann", "bob", "cem", "staff"] {
            s.ok(role(name));
        }
        s.create(on_sites(table("t", "id integer key, n integer serial"), &["bj"]));
        s.ok(set_owner_command("t", "ann"));
        s
    }

    fn acl_letters(&self, role: &str, relation: &str) -> String {
        let id =
            self.catalog.names().secured_relation(RelationName::public(relation)).expect("the relation should exist");
        self.catalog
            .security()
            .privileges_of(role, Securable::Relation(id))
            .iter()
            .map(|(_, letter, _)| letter)
            .collect()
    }
}

#[test]
fn owner_has_all_privileges_and_others_need_grants() {
    let mut s = Script::with_roles();
    assert_eq!(
        (s.acl_letters("ann", "t"), s.acl_letters("bob", "t"), s.acl_letters("atoll", "t")),
        ("arwdDxt".into(), "".into(), "arwdDxt".into())
    );
    assert_eq!(
        (s.acl_letters("ann", "t_n_seq"), s.acl_letters("bob", "t_n_seq")),
        ("rwU".into(), "".into()),
        "the sequence belongs to the table's owner"
    );
    s.ok(grant_command("t", Privileges::SELECT, "ann", Some("bob")));
    s.ok(grant_command("t", Privileges::INSERT, "ann", None));
    assert_eq!(
        (s.acl_letters("bob", "t"), s.acl_letters("cem", "t"), s.acl_letters("nobody", "t")),
        ("ar".into(), "a".into(), "a".into())
    );
    s.ok(revoke_command(grant("t", Privileges::TABLE, "ann", None, false), false));
    assert_eq!((s.acl_letters("bob", "t"), s.acl_letters("cem", "t")), ("r".into(), "".into()));
    // An owner can revoke its own privileges.
    s.ok(revoke_command(grant("t", Privileges::SELECT, "ann", Some("ann"), false), false));
    assert_eq!((s.acl_letters("ann", "t"), s.acl_letters("atoll", "t")), ("awdDxt".into(), "arwdDxt".into()));
    s.ok(set_owner_command("t", "cem"));
    assert_eq!(
        (s.acl_letters("ann", "t"), s.acl_letters("bob", "t"), s.acl_letters("cem", "t")),
        ("".into(), "r".into(), "awdDxt".into())
    );
}

#[test]
fn members_inherit_role_privileges() {
    let mut s = Script::with_roles();
    s.ok(grant_command("t", Privileges::SELECT, "ann", Some("staff")));
    s.ok(member("staff", "bob"));
    s.ok(member("bob", "cem"));
    assert_eq!((s.acl_letters("bob", "t"), s.acl_letters("cem", "t")), ("r".into(), "r".into()));
    assert_eq!(s.error_of(member("cem", "staff")), "0LP01 role \"cem\" is a member of role \"staff\"");
    let attributes = RoleChange { inherit: Some(false), ..RoleChange::default() };
    s.ok(CatalogCommand::AlterRole { name: "bob".into(), attributes });
    assert_eq!(
        (s.acl_letters("bob", "t"), s.acl_letters("cem", "t")),
        ("".into(), "".into()),
        "NOINHERIT requires SET ROLE"
    );
    assert!(
        s.catalog.security().is_member("cem", "staff") && !s.catalog.security().has_privileges_of_role("cem", "staff")
    );
    assert!(!s.catalog.security().is_administrator("cem"));
    s.ok(role(ADMIN_ROLE));
    s.ok(member(ADMIN_ROLE, "cem"));
    assert!(s.catalog.security().is_administrator("cem") && !s.catalog.security().is_administrator("bob"));
    // SET ROLE also reaches roles whose privileges are not inherited.
    assert!(
        s.catalog.security().may_become_administrator(ADMIN_ROLE)
            && !s.catalog.security().may_become_administrator("bob")
    );
    s.ok(member(ADMIN_ROLE, "staff"));
    assert!(!s.catalog.security().is_administrator("bob") && s.catalog.security().may_become_administrator("bob"));
    assert!(!s.catalog.security().may_become_administrator("ann"));
    s.ok(member(BOOTSTRAP_ROLE, "ann"));
    assert!(!s.catalog.roles().is_superuser("ann") && s.catalog.security().may_become_administrator("ann"));
    s.ok(CatalogCommand::RevokeRole {
        role: "staff".into(),
        member: "bob".into(),
        admin_only: false,
        options: Default::default(),
    });
    assert!(!s.catalog.security().is_member("cem", "staff"));
}

#[test]
fn revoke_cascades_to_dependent_grants() {
    let mut s = Script::with_roles();
    let id = Securable::Relation(s.catalog.names().secured_relation("t").expect("t"));
    s.ok(CatalogCommand::Grant(grant("t", Privileges::SELECT, "ann", Some("bob"), true)));
    assert_eq!(s.catalog.security().grantor_for("bob", id, Privileges::TABLE), ("bob".into(), Privileges::SELECT));
    assert_eq!(s.catalog.security().grantor_for("cem", id, Privileges::TABLE).1, Privileges::NONE);
    assert_eq!(
        s.catalog.security().grantor_for("atoll", id, Privileges::SELECT).0,
        "ann",
        "a superuser grants as the owner"
    );
    s.ok(CatalogCommand::Grant(grant("t", Privileges::SELECT, "bob", Some("cem"), true)));
    let circular = CatalogCommand::Grant(grant("t", Privileges::SELECT, "cem", Some("bob"), true));
    assert_eq!(s.error_of(circular), "0LP01 grant options cannot be granted back to your own grantor");
    let public = CatalogCommand::Grant(grant("t", Privileges::SELECT, "ann", None, true));
    assert_eq!(s.error_of(public), "0LP01 grant options can only be granted to roles");
    let from_bob = || grant("t", Privileges::SELECT, "ann", Some("bob"), false);
    assert_eq!(s.error_of(revoke_command(from_bob(), false)), "2BP01 dependent privileges exist");
    s.ok(revoke_command(from_bob(), true));
    assert_eq!((s.acl_letters("bob", "t"), s.acl_letters("cem", "t")), ("".into(), "".into()));
    assert_eq!(s.catalog.access().stored_acl(id).map(Vec::len), Some(1), "only the owner's entry remains");
    // DROP OWNED always cascades.
    s.ok(CatalogCommand::Grant(grant("t", Privileges::SELECT, "ann", Some("bob"), true)));
    s.ok(grant_command("t", Privileges::SELECT, "bob", Some("cem")));
    s.ok(CatalogCommand::RevokeAll { database: DatabaseId::DEFAULT, role: "bob".into() });
    assert_eq!((s.acl_letters("bob", "t"), s.acl_letters("cem", "t")), ("".into(), "".into()));
}

#[test]
fn referenced_roles_cannot_be_dropped() {
    let mut s = Script::with_roles();
    let drop = |name: &str| CatalogCommand::DropRole { name: name.into() };
    assert_eq!(s.error_of(drop("ann")), "2BP01 role \"ann\" cannot be dropped because some objects depend on it");
    s.ok(grant_command("t", Privileges::SELECT, "ann", Some("bob")));
    assert_eq!(s.error_of(drop("bob")), "2BP01 role \"bob\" cannot be dropped because some objects depend on it");
    s.ok(CatalogCommand::RevokeAll { database: DatabaseId::DEFAULT, role: "bob".into() });
    s.ok(member("staff", "bob"));
    s.ok(drop("bob"));
    assert!(s.catalog.access.members.is_empty());
    let revoke_all = |role: &str| CatalogCommand::RevokeAll { database: DatabaseId::DEFAULT, role: role.into() };

    assert_eq!(
        s.error_of(revoke_all(BOOTSTRAP_ROLE)),
        "2BP01 cannot drop objects owned by role atoll because they are required by the database system"
    );
    s.ok(CatalogCommand::ReassignOwned { database: DatabaseId::DEFAULT, from: "ann".into(), to: "atoll".into() });
    assert_eq!(
        s.catalog.security().effective_acl(Securable::Relation(s.table("t").id))[0].grantee.as_deref(),
        Some("atoll")
    );
    s.ok(drop("ann"));
    assert_eq!(s.error_of(role("pg_x")), "42939 role name \"pg_x\" is reserved");
}

#[test]
fn privileges_follow_their_objects() {
    let mut s = Script::with_roles();
    s.ok(grant_command("t_n_seq", Privileges::USAGE, "ann", Some("bob")));
    s.ok(CatalogCommand::Truncate { tables: vec!["t".into()], restart_identity: true, cascades: false });
    assert_eq!(s.acl_letters("bob", "t_n_seq"), "U", "the grant must survive the change of sequence ID");
    s.create(on_sites(table("u", "id integer key"), &["bj"]));
    s.ok(set_owner_command("u", "ann"));
    assert_eq!(s.catalog.security().owner_of(s.table("u").id), "ann");
    s.ok(CatalogCommand::DropTable { name: "t".into(), cascade: false });
    s.ok(CatalogCommand::DropTable { name: "u".into(), cascade: false });
    assert!(s.catalog.access.is_empty());
}

#[test]
fn reads_catalog_without_owners() {
    let mut s = Script::new();
    s.create(on_sites(table("t", "id integer key"), &["bj"]));
    let mut stored = serde_json::to_value(&s.catalog).expect("the catalog should serialize");
    let object = stored.as_object_mut().expect("the catalog should be a JSON object");
    assert!(!object.contains_key("access"), "default access control must not be serialized");
    object.insert("format".into(), 1.into());
    let atoll = serde_json::json!({ "name": "atoll", "login": true, "superuser": true, "password": null });
    object.insert("roles".into(), serde_json::json!({ "atoll": atoll }));
    let read: Catalog = serde_json::from_value(stored).expect("the catalog should deserialize");
    assert_eq!(read.security().owner_of(s.table("t").id), BOOTSTRAP_ROLE);
    assert!(read.roles().is_superuser("atoll") && read.roles["atoll"].inherit);
    s.ok(role("ann"));
    s.ok(set_owner_command("t", "ann"));
    let round_tripped: Catalog =
        serde_json::from_value(serde_json::to_value(&s.catalog).expect("written")).expect("read");
    assert_eq!(round_tripped, s.catalog);
}

#[test]
fn predefined_roles_imply_privileges_and_need_format_11() {
    let with_member = |role: &str| {
        let mut s = Script::with_roles();
        assert!(s.catalog.written_format() < 11 && !s.catalog.security().is_protected_role("bob"));
        s.ok(member(role, "staff"));
        s.ok(member("staff", "bob"));
        assert!(s.catalog.written_format() == 11 && s.catalog.security().is_protected_role("bob"));
        s
    };
    for (role, on_table, on_sequence) in [
        ("pg_read_all_data", "r", "r"),
        ("pg_write_all_data", "awd", "w"),
        ("pg_maintain", "m", ""),
        ("pg_monitor", "", ""),
    ] {
        let s = with_member(role);
        assert_eq!([s.acl_letters("bob", "t"), s.acl_letters("bob", "t_n_seq")], [on_table, on_sequence], "{role}");
        assert_eq!(s.acl_letters("cem", "t"), "");
    }
    let s = with_member("pg_monitor");
    assert!(s.catalog.security().has_privileges_of_role("bob", "pg_read_all_stats"));
    assert!(s.error_of(member("bob", "pg_read_all_stats")).starts_with("0LP01"));
    assert!(s.error_of(set_owner_command("t", "pg_monitor")).starts_with("0A000"));

    let mut s = Script::with_roles();
    s.ok(grant_command("t", Privileges::SELECT, "ann", Some("pg_database_owner")));
    assert_eq!((s.catalog.written_format(), s.acl_letters("bob", "t")), (11, String::new()));
    s.ok(member(BOOTSTRAP_ROLE, "bob"));
    assert_eq!(s.acl_letters("bob", "t"), "r");
}
