//! Tests that the jobs which run as the bootstrap role do not lend it to the code of other roles.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run};

#[test]
fn retention_fires_the_triggers_of_a_cascade_as_their_owner() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE ROLE ann; CREATE TABLE seen (who text); GRANT INSERT ON seen TO ann");
    run(
        &mut client,
        "CREATE TOPIC events (kind text); GRANT ALL ON events TO ann; GRANT CREATE ON SCHEMA public TO ann",
    );
    run(
        &mut client,
        "SET ROLE ann; CREATE TABLE notes (event uuid REFERENCES events ON DELETE CASCADE);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
             AS $$BEGIN INSERT INTO seen VALUES (current_user); RETURN NULL; END$$;
         CREATE TRIGGER each_row AFTER DELETE ON notes FOR EACH ROW EXECUTE FUNCTION note();
         CREATE TRIGGER once AFTER DELETE ON notes EXECUTE FUNCTION note();
         CREATE CONSTRAINT TRIGGER later AFTER DELETE ON notes INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()",
    );
    run(&mut client, "INSERT INTO events (kind) VALUES ('old'); INSERT INTO notes SELECT event_id FROM events");
    run(&mut client, "RESET ROLE; ALTER TOPIC events SET (retention = '1 second')");
    await_query_result(&mut client, "SELECT count(*) FROM events", &["0"]);
    assert_eq!(rows(&mut client, "TABLE seen"), ["ann", "ann", "ann"]);
}
