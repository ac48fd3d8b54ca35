//! Tests of replica identities in catalogs of earlier releases.

use super::{Script, table};
use crate::{CatalogCommand, DatabaseId, PublicationCommand, PublicationOptions, ReplicaIdentity};

#[test]
fn keyless_tables_of_an_earlier_release_have_the_identity_full() {
    for (records_identities, expected) in [(false, ReplicaIdentity::Full), (true, ReplicaIdentity::Default)] {
        let mut s = Script::new();
        s.catalog.records_identities = records_identities;
        s.create(table("keyless", "id integer"));
        s.create(table("keyed", "id integer key"));
        s.ok(CatalogCommand::Publication(PublicationCommand::Create {
            database: DatabaseId::DEFAULT,
            name: "p".into(),
            all_tables: true,
            options: PublicationOptions::default(),
        }));
        s.create(table("later", "id integer"));
        let identities = ["keyless", "keyed", "later"].map(|name| s.catalog.publishing().identity(s.table(name), None));
        assert_eq!(identities, [expected, ReplicaIdentity::Default, ReplicaIdentity::Default]);
    }
}
