//! Tests of DDL, written as scripts that apply commands to a catalog and check the results.

use crate::*;
use std::collections::BTreeMap;

mod access;
mod default_groups;
mod default_sites;
mod exact_types;
mod families;
mod follow;
mod global_indexes;
mod groups;
mod incremental;
mod losses;
mod publications;
mod repartition;
mod replica_moves;
mod topics;

/// A catalog to which a test applies commands.
struct Script {
    catalog: Catalog,
}

impl Script {
    fn new() -> Self {
        let mut script = Script { catalog: Catalog::initial() };
        for site in ["bj", "hk", "sh"] {
            script.ok(CatalogCommand::CreateSite {
                name: site.into(),
                engine: SiteEngine::Embedded,
                options: BTreeMap::new(),
            });
        }
        script
    }

    #[track_caller]
    fn ok(&mut self, command: CatalogCommand) {
        match incremental::apply_and_compare(&self.catalog, &command) {
            Ok(next) => {
                assert_eq!(next.version.0, self.catalog.version.0 + 1);
                assert_eq!(self.catalog.apply(&command).ok().as_ref(), Some(&next), "deterministic");
                self.catalog = next;
                self.assert_consistent();
            }
            Err(e) => panic!("{command:?}: {} {} {:?}", e.kind().sqlstate(), e.message(), e.detail_text()),
        }
    }

    /// Applies a command that must fail and returns its SQLSTATE and message.
    #[track_caller]
    fn error_of(&self, command: CatalogCommand) -> String {
        match incremental::apply_and_compare(&self.catalog, &command) {
            Ok(_) => panic!("accepted: {command:?}"),
            Err(e) => format!("{} {}", e.kind().sqlstate(), e.message()),
        }
    }

    fn create(&mut self, table: NewTable) {
        self.ok(CatalogCommand::CreateTable(Box::new(table)));
    }

    fn create_error(&self, table: NewTable) -> String {
        self.error_of(CatalogCommand::CreateTable(Box::new(table)))
    }

    fn table(&self, name: &str) -> &Table {
        self.catalog.table(RelationName::public(name)).unwrap_or_else(|| panic!("table {name}"))
    }

    /// Formats each fragment as `name [bounds] @ sites`.
    fn fragments(&self, table: &str) -> Vec<String> {
        let site = |id: &SiteId| self.catalog.sites[id].name.clone();
        let show = |f: &Fragment| {
            let bounds = match &f.bounds {
                FragmentBounds::All => "all".into(),
                FragmentBounds::Default => "default".into(),
                FragmentBounds::Hash { modulus, remainder } => format!("{remainder}/{modulus}"),
                FragmentBounds::List(values) => format!("list of {}", values.len()),
                FragmentBounds::Range { .. } => "range".into(),
                FragmentBounds::Regional { region, modulus, remainder } => format!("{region} {remainder}/{modulus}"),
                FragmentBounds::Nested(nested) => format!("level {}", nested.depth),
                FragmentBounds::Bucket { buckets, bucket, .. } => format!("bucket {bucket}/{buckets}"),
                FragmentBounds::Derived(parent_id) => {
                    let parents = self.catalog.tables.values().flat_map(|t| &t.fragments);
                    parents.filter(|p| p.id == *parent_id).map(|p| format!("with {}", p.name)).collect()
                }
            };
            format!("{} [{bounds}] @ {}", f.name, f.replicas.iter().map(site).collect::<Vec<_>>().join(" "))
        };
        self.table(table).fragments.iter().map(show).collect()
    }

    /// Asserts the catalog's invariants, in particular that the name index lists exactly the named objects.
    #[track_caller]
    fn assert_consistent(&self) {
        let mut names: Vec<String> = vec![];
        for t in self.catalog.tables.values() {
            names.push(t.name.to_string());
            names.extend(t.primary_key.clone());
            names.extend(t.indexes.iter().map(|i| i.name.clone()));
            let declared =
                |f: &&Fragment| self.catalog.fragment(t.name.sibling(&f.name)).is_some_and(|(o, _)| o.id == t.id);
            names.extend(t.fragments.iter().filter(declared).map(|f| f.name.clone()));
            for key in &t.foreign_keys {
                assert!(self.catalog.tables.contains_key(&key.parent), "{}", key.name);
            }
            if let Fragmentation::Derived { parent, .. } = t.fragmentation {
                let parent = &self.catalog.tables[&parent];
                let sites = |t: &Table| t.fragments.iter().map(|f| f.replicas.clone()).collect::<Vec<_>>();
                assert_eq!(sites(t), sites(parent), "{} must be co-located with {}", t.name, parent.name);
            }
        }
        names.extend(self.catalog.views.values().map(|v| v.name.to_string()));
        names.extend(self.catalog.sequences.values().map(|s| s.name.to_string()));
        names.sort();
        assert_eq!(names, self.catalog.names.keys().map(ToString::to_string).collect::<Vec<_>>());
        let ids: Vec<u32> = self.catalog.tables.values().flat_map(|t| t.fragments.iter().map(|f| f.id.0)).collect();
        assert_eq!(ids.iter().collect::<std::collections::BTreeSet<_>>().len(), ids.len());
    }
}

/// Builds a table from a column list such as `id integer key, name text unique`.
fn table(name: &str, columns: &str) -> NewTable {
    let mut new = NewTable::new(RelationName::public(name), vec![]);
    let mut key = vec![];
    for column in columns.split(',') {
        let mut words = column.split_whitespace();
        let name = words.next().unwrap_or_default();
        let ty = words.next().unwrap_or_default();
        let mut identity = None;
        for word in words {
            match word {
                "key" => key.push(name.to_string()),
                "unique" => new.uniques.push(index(name)),
                "serial" => identity = Some((false, sequence(&format!("{}_{name}_seq", new.name)))),
                other => panic!("{other}"),
            }
        }
        let ty = SqlType::parse(ty).unwrap_or_else(|| panic!("type {ty}"));
        new.columns.push(NewColumn { identity, ..column_of(name, ty) });
    }
    new.primary_key = (!key.is_empty()).then_some((None, key));
    new
}

fn column_of(name: &str, ty: SqlType) -> NewColumn {
    NewColumn::new(name, ty)
}

fn sequence(name: &str) -> NewSequence {
    NewSequence {
        name: RelationName::public(name),
        start: 1,
        increment: 1,
        min: 1,
        max: 100,
        cycle: false,
        traits: Default::default(),
    }
}

fn index(column: &str) -> NewIndex {
    NewIndex { unique: true, constraint: true, ..NewIndex::new(vec![column.into()]) }
}

fn with_fragmentation(mut table: NewTable, fragmentation: NewFragmentation) -> NewTable {
    table.fragmentation = fragmentation;
    table
}

fn on_sites(mut table: NewTable, sites: &[&str]) -> NewTable {
    table.sites = sites.iter().map(|s| s.to_string()).collect();
    table
}

fn derived(table: NewTable, parent: &str, column: &str) -> NewTable {
    with_fragmentation(table, NewFragmentation::Derived { parent: RelationName::public(parent), column: column.into() })
}

fn new_foreign_key(columns: &[&str], parent: &str, parent_columns: &[&str]) -> NewForeignKey {
    NewForeignKey {
        parent_columns: parent_columns.iter().map(|c| c.to_string()).collect(),
        ..NewForeignKey::new(columns.iter().map(|c| c.to_string()).collect(), RelationName::public(parent))
    }
}

fn with_foreign_key(mut table: NewTable, key: NewForeignKey) -> NewTable {
    table.foreign_keys.push(key);
    table
}

fn fragment(table: &str, name: &str, bounds: FragmentBounds, sites: &[&str]) -> CatalogCommand {
    let sites = sites.iter().map(|s| s.to_string()).collect();
    let fragment = NewFragment::new(name, bounds, sites);
    CatalogCommand::CreateFragment { table: RelationName::public(table), fragment }
}

fn list(values: &[&str]) -> FragmentBounds {
    FragmentBounds::List(values.iter().map(|v| Value::Text((*v).into())).collect())
}

fn range(from: i32, to: i32) -> FragmentBounds {
    let bound = |v| vec![RangeBound::Value(Value::Int4(v))];
    FragmentBounds::Range { from: bound(from), to: bound(to) }
}

fn hash(modulus: u32, remainder: u32) -> FragmentBounds {
    FragmentBounds::Hash { modulus, remainder }
}

fn drop(name: &str, cascade: bool) -> CatalogCommand {
    CatalogCommand::DropTable { name: RelationName::public(name), cascade }
}

fn alter(table: &str, change: TableChange) -> CatalogCommand {
    CatalogCommand::AlterTable { table: RelationName::public(table), change }
}

fn view(name: &str, query: &str, depends_on: &[&str]) -> CatalogCommand {
    CatalogCommand::CreateView {
        name: RelationName::public(name),
        columns: vec![],
        query: query.into(),
        depends_on: depends_on.iter().map(|d| RelationName::public(d)).collect(),
        replace: false,
    }
}

/// Returns part of the example schema of a news site: `users`, fragmented by region, and `reads`, derived from `users`.
fn news_schema() -> Script {
    let mut s = Script::new();
    s.create(with_fragmentation(table("users", "uid text key, region text"), NewFragmentation::List("region".into())));
    s.ok(fragment("users", "users_bj", list(&["Beijing"]), &["bj"]));
    s.create(derived(table("reads", "rid bigint key, uid text"), "users", "uid"));
    s.ok(fragment("users", "users_hk", list(&["Hong Kong"]), &["hk", "bj"]));
    s
}

#[test]
fn assigns_fragments_to_sites() {
    let mut s = news_schema();
    assert_eq!(s.fragments("users"), ["users_bj [list of 1] @ bj", "users_hk [list of 1] @ hk bj"]);
    assert_eq!(s.fragments("reads"), ["reads_bj [with users_bj] @ bj", "reads_hk [with users_hk] @ hk bj"]);
    let reads = s.table("reads");
    assert_eq!(reads.indexes.iter().map(|i| i.name.as_str()).collect::<Vec<_>>(), ["reads_uid_idx"]);
    assert_eq!(reads.foreign_keys.iter().map(|k| k.name.as_str()).collect::<Vec<_>>(), ["reads_uid_fkey"]);

    s.create(table("plain", "a integer"));
    assert_eq!(
        s.fragments("plain"),
        ["plain_0 [0/4] @ main", "plain_1 [1/4] @ bj", "plain_2 [2/4] @ hk", "plain_3 [3/4] @ sh"]
    );
    assert!(s.table("plain").has_hidden_key() && s.table("plain").columns[1].hidden);
    let mut copied = on_sites(table("copied", "a integer key"), &["bj", "hk", "sh"]);
    (copied.fragments, copied.replicas) = (Some(2), 2);
    s.create(copied);
    assert_eq!(s.fragments("copied"), ["copied_0 [0/2] @ bj hk", "copied_1 [1/2] @ hk sh"]);
    s.create(derived(table("direct", "b integer, a integer"), "copied", "a"));
    assert_eq!(s.fragments("direct"), ["direct_0 [0/2] @ bj hk", "direct_1 [1/2] @ hk sh"]);
    s.create(with_fragmentation(
        on_sites(table("everywhere", "a integer key"), &["bj", "hk"]),
        NewFragmentation::Replicated,
    ));
    assert_eq!(s.fragments("everywhere"), ["everywhere [all] @ bj hk"]);
}

#[test]
fn bounds_never_overlap() {
    let mut s = news_schema();
    let mut errors = vec![
        s.error_of(fragment("users", "users_bj", list(&["x"]), &[])),
        s.error_of(fragment("users", "u", list(&["x", "Beijing"]), &[])),
        s.error_of(fragment("users", "u", range(1, 2), &[])),
        s.error_of(fragment("users", "u", FragmentBounds::List(vec![Value::Int4(1)]), &[])),
        s.error_of(fragment("reads", "r", list(&["x"]), &[])),
        s.error_of(fragment("users", "u", list(&["x"]), &["nowhere"])),
    ];
    s.ok(fragment("users", "users_rest", FragmentBounds::Default, &[]));
    errors.push(s.error_of(fragment("users", "u", FragmentBounds::Default, &[])));
    s.create(with_fragmentation(table("r", "a integer key"), NewFragmentation::Range(vec!["a".into()])));
    s.ok(fragment("r", "r1", range(0, 10), &[]));
    s.ok(fragment("r", "r2", range(10, 20), &[]));
    errors.push(s.error_of(fragment("r", "r3", range(19, 30), &[])));
    errors.push(s.error_of(fragment("r", "r3", range(30, 30), &[])));
    s.create(with_fragmentation(table("h", "a integer key"), NewFragmentation::Hash(vec!["a".into()])));
    s.ok(fragment("h", "h1", hash(4, 1), &[]));
    errors.push(s.error_of(fragment("h", "h2", hash(2, 1), &[])));
    errors.push(s.error_of(fragment("h", "h2", hash(6, 0), &[])));
    errors.push(s.error_of(fragment("h", "h2", hash(4, 4), &[])));
    errors.push(s.error_of(fragment("h", "h2", FragmentBounds::Default, &[])));
    s.ok(fragment("h", "h2", hash(2, 0), &[]));
    assert_eq!(
        errors,
        [
            "42P07 relation \"users_bj\" already exists",
            "42P17 partition \"u\" would overlap partition \"users_bj\"",
            "42P16 invalid bound specification for a list partition",
            "42804 specified value cannot be cast to type text for column \"region\"",
            "42809 \"reads\" is not partitioned",
            "42704 site \"nowhere\" does not exist",
            "42P17 partition \"u\" conflicts with existing default partition \"users_rest\"",
            "42P17 partition \"r3\" would overlap partition \"r2\"",
            "42P17 empty range bound specified for partition \"r3\"",
            "42P17 partition \"h2\" would overlap partition \"h1\"",
            "42P17 every hash partition modulus must be a factor of the next larger modulus",
            "42P16 remainder for hash partition must be less than modulus",
            "42P16 a hash-partitioned table may not have a default partition",
        ]
    );
}

#[test]
fn rejects_invalid_table_definitions() {
    let mut s = news_schema();
    let mut many = table("many", "a integer key");
    many.replicas = 5;
    let errors = [
        s.create_error(table("users", "a integer")),
        s.create_error(table("t", "a integer, a text")),
        s.create_error(NewTable { primary_key: Some((None, vec!["b".into()])), ..table("t", "a integer") }),
        s.create_error(NewTable { uniques: vec![index("b")], ..table("t", "a integer") }),
        s.create_error(table("t", "a json key")),
        s.create_error(table("t", "a numeric(39)")),
        s.create_error(with_fragmentation(table("t", "a integer"), NewFragmentation::List("b".into()))),
        s.create_error(derived(table("t", "a integer"), "users", "a")),
        s.create_error(derived(table("t", "a integer"), "nothing", "a")),
        s.create_error(many),
        s.create_error(on_sites(table("t", "a integer"), &["nowhere"])),
        s.create_error(NewTable { fragments: Some(5000), ..table("t", "a integer") }),
    ];
    assert_eq!(
        errors,
        [
            "42P07 relation \"users\" already exists",
            "42701 column \"a\" specified more than once",
            "42703 column \"b\" named in key does not exist",
            "42703 column \"b\" named in key does not exist",
            "42704 data type json has no default operator class for access method \"btree\"",
            "0A000 NUMERIC precision 39 must be between 1 and 38",
            "42703 column \"b\" named in partition key does not exist",
            "42804 type of column \"a\" does not match the referenced column of \"users\"",
            "42P01 relation \"nothing\" does not exist",
            "22023 cannot place 5 replicas on 4 sites",
            "42704 site \"nowhere\" does not exist",
            "22023 \"fragments\" must be between 1 and 4096",
        ]
    );
    let wide: Vec<String> = (0..1601).map(|i| format!("c{i} integer")).collect();
    assert_eq!(s.create_error(table("wide", &wide.join(","))), "54000 there can be at most 1600 columns in a table");
    s.create(table("wide", &wide[..1600].join(",")));
}

/// Checks which foreign keys connect rows in corresponding fragments.
#[test]
fn detects_co_located_foreign_keys() {
    let mut s = news_schema();
    s.create(with_fragmentation(
        on_sites(table("articles", "aid integer key, code text unique"), &["bj", "hk"]),
        NewFragmentation::Replicated,
    ));
    s.create(table("spread", "id integer key, other integer, tag text"));
    // Also derived from `users`, on the same column.
    s.create(derived(table("logins", "uid text key, n integer"), "users", "uid"));
    let visits = derived(table("visits", "uid text, n integer"), "users", "uid");
    s.create(with_foreign_key(
        with_foreign_key(visits, new_foreign_key(&["uid"], "logins", &[])),
        new_foreign_key(&["n"], "spread", &[]),
    ));
    let likes = derived(table("likes", "uid text, aid integer, code text"), "users", "uid");
    s.create(with_foreign_key(
        with_foreign_key(likes, new_foreign_key(&["aid"], "articles", &[])),
        new_foreign_key(&["code"], "articles", &["code"]),
    ));
    s.create(with_foreign_key(
        table("entries", "id integer key, up integer"),
        new_foreign_key(&["up"], "entries", &[]),
    ));
    s.create(with_foreign_key(
        on_sites(table("tree", "id integer key, up integer"), &["bj"]),
        new_foreign_key(&["up"], "tree", &[]),
    ));
    let co_location_of = |name: &str| -> Vec<String> {
        let child = s.table(name);
        let key = |key: &ForeignKey| {
            let parent = &s.catalog.tables[&key.parent];
            let word =
                if s.catalog.placement().is_foreign_key_co_located(child, parent, key) { "beside" } else { "apart" };
            format!("{} {word}", key.name)
        };
        child.foreign_keys.iter().map(key).collect()
    };
    assert_eq!(co_location_of("visits"), ["visits_uid_fkey beside", "visits_n_fkey apart", "visits_uid_fkey1 beside"]);
    assert_eq!(co_location_of("likes"), ["likes_aid_fkey apart", "likes_code_fkey apart", "likes_uid_fkey beside"]);
    assert_eq!(co_location_of("entries"), ["entries_up_fkey apart"]);
    // Not co-located: the table has only one fragment now, but it is fragmented by hash and could be split.
    assert_eq!(co_location_of("tree"), ["tree_up_fkey apart"]);
    let errors = [
        s.create_error(with_foreign_key(table("t", "tag text"), new_foreign_key(&["tag"], "spread", &["tag"]))),
        s.create_error(with_foreign_key(table("t", "tag text"), new_foreign_key(&["tag"], "spread", &[]))),
        s.create_error(with_foreign_key(table("t", "tag text"), new_foreign_key(&["nothing"], "spread", &[]))),
        s.create_error(with_foreign_key(table("t", "a integer"), new_foreign_key(&["a"], "nothing", &[]))),
        s.create_error(with_foreign_key(table("t", "a integer"), new_foreign_key(&["a"], "spread", &["id", "tag"]))),
    ];
    assert_eq!(
        errors,
        [
            "42830 there is no unique constraint matching given keys for referenced table \"spread\"",
            "42804 foreign key constraint \"t_tag_fkey\" cannot be implemented",
            "42703 column \"nothing\" referenced in foreign key constraint does not exist",
            "42P01 relation \"nothing\" does not exist",
            "42830 number of referencing and referenced columns for foreign key disagree",
        ]
    );
}

#[test]
fn rejects_dropping_objects_with_dependents() {
    let mut s = news_schema();
    s.create(with_fragmentation(
        on_sites(table("p", "id integer key, n integer unique"), &["bj"]),
        NewFragmentation::Replicated,
    ));
    s.create(with_foreign_key(on_sites(table("c", "p integer"), &["bj"]), new_foreign_key(&["p"], "p", &["n"])));
    s.ok(view("v", "SELECT id FROM p", &["p"]));
    s.ok(view("w", "SELECT id FROM v", &["v"]));
    let errors = [
        s.error_of(drop("p", false)),
        s.error_of(drop("users", true)),
        s.error_of(drop("v", false)),
        s.error_of(drop("nothing", false)),
        s.error_of(CatalogCommand::DropView { name: "v".into(), cascade: false }),
        s.error_of(CatalogCommand::DropIndex { name: "p_pkey".into() }),
        s.error_of(alter("p", TableChange::DropConstraint { name: "p_n_key".into() })),
        s.error_of(alter("reads", TableChange::DropConstraint { name: "reads_uid_fkey".into() })),
        s.error_of(CatalogCommand::DropSite { name: "bj".into() }),
        s.error_of(CatalogCommand::DropFragment { name: "users_bj".into() }),
        s.error_of(CatalogCommand::Truncate { tables: vec!["users".into()], restart_identity: false, cascades: false }),
        s.error_of(alter("users", TableChange::DropColumn { name: "region".into(), cascade: true })),
        s.error_of(alter("p", TableChange::DropColumn { name: "n".into(), cascade: false })),
        s.error_of(CatalogCommand::DropRole { name: "atoll".into() }),
    ];
    assert_eq!(
        errors,
        [
            "2BP01 cannot drop table p because other objects depend on it",
            "2BP01 cannot drop table users because other objects depend on it",
            "42809 \"v\" is not a table",
            "42P01 table \"nothing\" does not exist",
            "2BP01 cannot drop view v because other objects depend on it",
            "2BP01 cannot drop index p_pkey because constraint p_pkey on table p requires it",
            "2BP01 cannot drop index p_n_key because other objects depend on it",
            "2BP01 cannot drop constraint reads_uid_fkey on table reads because its fragmentation requires it",
            "2BP01 cannot drop site \"bj\" because it stores fragments",
            "2BP01 cannot drop table users_bj because other objects depend on it",
            "0A000 cannot truncate a table referenced in a foreign key constraint",
            "42P16 cannot drop column \"region\" because it is part of the partition key of relation \"users\"",
            "2BP01 cannot drop column n of table p because other objects depend on it",
            "2BP01 cannot drop role atoll because it is required by the database system",
        ]
    );
    s.ok(drop("p", true));
    assert!(s.catalog.views.is_empty() && s.table("c").foreign_keys.is_empty());
    let before = s.fragments("reads");
    s.ok(CatalogCommand::Truncate {
        tables: vec!["users".into(), "reads".into()],
        restart_identity: false,
        cascades: false,
    });
    assert_eq!(s.fragments("reads"), before, "fragments must still be co-located with their parents under the new IDs");
    s.ok(drop("reads", false));
    s.ok(drop("users", false));
}

#[test]
fn alter_table_updates_dependent_objects() {
    let mut s = Script::new();
    s.create(table("t", "id integer key, n integer serial, m integer unique"));
    s.ok(alter("t", TableChange::AddColumn(column_of("extra", SqlType::Text))));
    let object = ObjectId::Column(s.table("t").id, ColumnId(3));
    s.ok(CatalogCommand::Object(ObjectCommand::Rename { object, name: "measure".into() }));
    s.ok(alter("t", TableChange::Rename("u".into())));
    assert!(s.catalog.table("t").is_none());
    s.ok(alter("u", TableChange::DropColumn { name: "measure".into(), cascade: false }));
    assert!(s.table("u").indexes.is_empty());
    let old = s.catalog.sequence("t_n_seq").map(|q| q.id);
    s.ok(CatalogCommand::Truncate { tables: vec!["u".into()], restart_identity: true, cascades: false });
    assert_ne!(s.catalog.sequence("t_n_seq").map(|q| q.id), old, "the sequence must restart");
    assert_eq!(
        s.error_of(CatalogCommand::DropSequence { name: "t_n_seq".into() }),
        "2BP01 cannot drop sequence t_n_seq because other objects depend on it"
    );
    s.ok(alter("u", TableChange::DropColumn { name: "n".into(), cascade: false }));
    assert!(s.catalog.sequences.is_empty());
    // A new column that reuses a dropped column's name gets a new ID.
    s.ok(alter("u", TableChange::AddColumn(column_of("measure", SqlType::Int4))));
    let ids: Vec<u16> = s.table("u").columns.iter().map(|c| c.id.0).collect();
    assert_eq!(ids, [1, 4, 5]);
    for (change, expected) in [
        (
            TableChange::AddColumn(column_of("id", SqlType::Int4)),
            "42701 column \"id\" of relation \"u\" already exists",
        ),
        (
            TableChange::DropColumn { name: "nothing".into(), cascade: false },
            "42703 column \"nothing\" of relation \"u\" does not exist",
        ),
        (TableChange::SetNotNull { column: "id".into(), not_null: false }, "42P16 column \"id\" is in a primary key"),
        (TableChange::DropConstraint { name: "x".into() }, "42704 constraint \"x\" of relation \"u\" does not exist"),
    ] {
        assert_eq!(s.error_of(alter("u", change)), expected);
    }
}

#[test]
fn generates_names_like_postgresql() {
    let mut s = Script::new();
    s.create(table("t", "a integer key, b integer unique"));
    let plain = || NewIndex::new(vec!["a".into(), "b".into()]);
    for _ in 0..3 {
        s.ok(CatalogCommand::CreateIndex { table: "t".into(), index: plain() });
    }
    let names: Vec<&str> = s.table("t").indexes.iter().map(|i| i.name.as_str()).collect();
    assert_eq!(names, ["t_b_key", "t_a_b_idx", "t_a_b_idx1", "t_a_b_idx2"]);
    let long = "x".repeat(60);
    s.create(table(&long, "a integer key"));
    assert_eq!(s.table(&long).primary_key.as_deref(), Some(format!("{}_pkey", "x".repeat(58)).as_str()));
}

fn adopting(mut command: CatalogCommand, name: &str) -> CatalogCommand {
    match &mut command {
        CatalogCommand::CreateFragment { fragment, .. } => fragment.adopted = Some(name.into()),
        CatalogCommand::CreateTable(table) => table.adopted = Some(name.into()),
        other => panic!("{other:?}"),
    }
    command
}

fn postgres_site(name: &str) -> CatalogCommand {
    let options = [("url".to_owned(), "postgres://app@h/d".to_owned())].into();
    CatalogCommand::CreateSite { name: name.into(), engine: SiteEngine::Postgres, options }
}

#[test]
fn external_table_can_be_adopted_only_once() {
    let mut s = news_schema();
    s.ok(postgres_site("pg"));
    s.ok(postgres_site("pg2"));
    let partition = |name: &str, value: &str, sites: &[&str]| fragment("users", name, list(&[value]), sites);
    s.ok(adopting(partition("users_pg", "pg", &["pg"]), "users"));
    assert_eq!(s.table("users").fragments[2].adopted.values().collect::<Vec<_>>(), ["public.users"]);
    // The same name on another site is a different table.
    s.ok(adopting(partition("users_pg2", "pg2", &["pg2"]), "public.users"));
    let adopt_whole = |table: NewTable| adopting(CatalogCommand::CreateTable(Box::new(table)), "shop.t");
    let table_on_pg =
        |columns: &str| with_fragmentation(on_sites(table("t", columns), &["pg"]), NewFragmentation::Replicated);
    let errors = [
        s.error_of(adopting(partition("u", "x", &["pg"]), "public.users")),
        s.error_of(adopting(partition("u", "x", &["pg", "pg2"]), "public.u")),
        s.error_of(adopting(partition("u", "x", &["bj"]), "public.u")),
        s.error_of(adopting(partition("u", "x", &["pg"]), ".u")),
        s.error_of(adopt_whole(table_on_pg("a integer"))),
        s.error_of(adopt_whole(on_sites(table("t", "a integer key"), &["pg"]))),
        s.error_of(adopt_whole(with_foreign_key(
            table_on_pg("a integer key, uid text"),
            new_foreign_key(&["uid"], "users", &["uid"]),
        ))),
    ];
    assert_eq!(
        errors,
        [
            "42P07 table public.users of site \"pg\" is already adopted by \"users_pg\"",
            "22023 adopting a table requires exactly one site",
            "22023 cannot adopt a table from embedded site \"bj\"",
            "22023 invalid external table name \".u\"",
            "42P16 table \"t\" must have a primary key to adopt an external table",
            "42P16 only an unfragmented table can be adopted as a whole",
            "0A000 cannot adopt rows into table \"t\" because it has foreign keys",
        ]
    );
    s.ok(adopt_whole(table_on_pg("a integer key")));
    // TRUNCATE keeps the IDs of adopted fragments, because a new ID would not empty them.
    let before: Vec<FragmentId> = s.table("users").fragments.iter().map(|f| f.id).collect();
    s.ok(drop("reads", false));
    s.ok(CatalogCommand::Truncate { tables: vec!["users".into()], restart_identity: false, cascades: false });
    let after: Vec<FragmentId> = s.table("users").fragments.iter().map(|f| f.id).collect();
    assert_eq!(before.iter().zip(&after).map(|(a, b)| a == b).collect::<Vec<_>>(), [false, false, true, true]);
    // After its fragment is dropped, the table can be adopted again.
    s.ok(drop("users_pg", false));
    s.ok(adopting(partition("users_again", "pg", &["pg"]), "users"));
}

#[test]
fn alter_site_adds_sets_and_drops_options() {
    let mut s = news_schema();
    s.ok(postgres_site("pg"));
    let change = |site: &str, changes: &[OptionChange]| CatalogCommand::AlterSite {
        name: site.into(),
        changes: changes.to_vec(),
    };
    let add = |option: &str| OptionChange::Add(option.into(), "1".into());
    let set = |option: &str| OptionChange::Set(option.into(), "2".into());
    s.ok(change("pg", &[add("pool_size"), set("url")]));
    s.ok(change("pg", &[set("pool_size"), OptionChange::Drop("pool_size".into()), add("schema")]));
    let options = s.catalog.sites().named("pg").map(|site| site.options.clone()).unwrap_or_default();
    assert_eq!(options.into_iter().collect::<Vec<_>>(), [("schema".into(), "1".into()), ("url".into(), "2".into())]);
    assert_eq!(
        [
            s.error_of(change("pg", &[add("url")])),
            s.error_of(change("pg", &[set("pool_size")])),
            s.error_of(change("pg", &[OptionChange::Drop("url".into())])),
            s.error_of(change("bj", &[add("url")])),
            s.error_of(change("nowhere", &[])),
        ],
        [
            "42710 option \"url\" provided more than once",
            "42704 option \"pool_size\" not found",
            "22023 option \"url\" is required for engine postgres",
            "22023 cannot change the options of an embedded site",
            "42704 site \"nowhere\" does not exist",
        ]
    );
}

/// An earlier build wrote these catalogs, in a delta and in a backup.
#[test]
fn stored_catalogs_are_written_back_unchanged() -> serde_json::Result<()> {
    for stored in include_str!("tests/stored.jsonl").lines() {
        assert_eq!(serde_json::to_string(&serde_json::from_str::<Catalog>(stored)?)?, stored);
    }
    Ok(())
}
