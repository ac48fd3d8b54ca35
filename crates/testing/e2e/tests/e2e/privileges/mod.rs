//! Tests that no role gains another role's privileges or data, and that Atoll authenticates the servers that it uses.

mod audit;
mod boundaries;
mod databases;
mod host_rules;
mod interfaces;
mod large_objects;
mod maintenance;
mod md5_passwords;
mod predefined_roles;
mod reused_names;
mod search_path;
mod secrets;
mod snapshots;
mod tls_certificates;
mod tls_clients;
mod violations;

use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{connect, run};
use atoll_e2e::wire::Client;

/// Creates the role `ann`, which may create objects. Returns sessions of the superuser and of `ann`.
fn admin_and_ann(server: &dyn Server) -> (Client, Client) {
    let mut admin = connect(server);
    run(&mut admin, "CREATE ROLE ann LOGIN; GRANT CREATE ON SCHEMA public TO ann");
    (admin, Client::connect(server.address(), "ann", server.database()).expect("ann should be able to log in"))
}

/// Creates a function in `public` that fails when it is called.
fn overload_function(client: &mut Client, signature: &str, result: &str) {
    let body = "BEGIN RAISE 'overload was called'; END";
    run(
        client,
        &format!("CREATE OR REPLACE FUNCTION public.{signature} RETURNS {result} LANGUAGE plpgsql AS $${body}$$"),
    );
}

/// Creates a comparison operator in `public` that fails when it is called.
fn overload_operator(client: &mut Client, left: &str, symbol: &str, right: &str) {
    overload_function(client, &format!("compare({left}, {right})"), "bool");
    run(client, &format!("CREATE OPERATOR public.{symbol} (LEFTARG = {left}, RIGHTARG = {right}, FUNCTION = compare)"));
}
