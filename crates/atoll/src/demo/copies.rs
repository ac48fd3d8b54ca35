//! Copies for a cluster: no node of the demo is the only one that has something.
//!
//! The schema puts most fragments at one site. In a cluster of three nodes or more each of these gets a second copy, at the last node, which
//! the schema leaves without a site of its own. Fewer nodes have no majority when one dies, so copies would be of no use there.

use atoll_cli::client::{Client, ClientError};

/// Fragments that a single node has.
const AT_ONE_NODE: &str = "SELECT r.fragment_id FROM atoll.replicas r JOIN atoll.sites s ON s.name = r.site \
     GROUP BY r.fragment_id HAVING count(DISTINCT s.node) = 1 AND count(s.node) = count(*)";

/// The nodes of the schema's sites. The server's own choice skips nodes that it has not heard from yet.
const NODE_OF_SITE: [(&str, u16); 2] = [("beijing", 1), ("hongkong", 2)];

/// The site of second copies in a cluster of so many nodes.
pub fn second_site(nodes: u16) -> Option<String> {
    (nodes >= 3).then(|| format!("node{nodes}"))
}

/// What makes the same as a statement of the schema, with copies at two sites at least, of which one may be down while the others are written to.
pub fn doubled(sql: &str, second: &str) -> Vec<String> {
    if let Some((_, node)) = NODE_OF_SITE.iter().find(|(site, _)| sql == format!("CREATE SITE {site} ENGINE embedded"))
    {
        return vec![format!("{sql} OPTIONS (node '{node}')")];
    }
    let Some(name) = sql.strip_prefix("CREATE TABLE ").and_then(|rest| rest.split_whitespace().next()) else {
        return vec![sql.to_owned()];
    };
    if let Some((table, site)) = sql.trim_end().split_once(" TABLESPACE ") {
        return vec![format!("{table} WITH (sites = '{site}, {second}', replication = 'all')")];
    }
    let mut made = vec![sql.to_owned()];
    // Partitions and derived tables do as the table that they belong to.
    if !sql.contains(" PARTITION OF ") && !sql.contains("colocate_with") {
        made.push(format!("ALTER TABLE {name} SET (on_replica_down = 'catch_up')"));
    }
    made
}

/// Whether everything is still there when one node is not.
pub async fn outlast_a_node(client: &mut Client, nodes: u16) -> Result<bool, ClientError> {
    Ok(nodes >= 3 && client.query(AT_ONE_NODE).await?.rows.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_lies_at_one_site_gets_a_second_copy() {
        let one = "CREATE TABLE users_bj PARTITION OF users FOR VALUES IN ('Beijing') TABLESPACE beijing";
        let both = "CREATE TABLE users_bj PARTITION OF users FOR VALUES IN ('Beijing') \
                    WITH (sites = 'beijing, node3', replication = 'all')";
        assert_eq!(doubled(one, "node3"), [both]);
        assert_eq!(doubled(both, "node4"), [both]);
        let users = "CREATE TABLE users (\n  region text\n) PARTITION BY LIST (region)";
        assert_eq!(doubled(users, "node3"), [users, "ALTER TABLE users SET (on_replica_down = 'catch_up')"]);
        let site = "CREATE SITE hongkong ENGINE embedded";
        assert_eq!(doubled(site, "node3"), [format!("{site} OPTIONS (node '2')")]);
        for as_it_is in
            ["CREATE SITE beijing ENGINE postgres", "CREATE TABLE r (uid text) WITH (colocate_with = 'users')"]
        {
            assert_eq!(doubled(as_it_is, "node3"), [as_it_is]);
        }
    }

    #[test]
    fn two_nodes_have_no_majority_to_lose() {
        assert_eq!([1, 2, 3, 9].map(second_site), [None, None, Some("node3".into()), Some("node9".into())]);
    }
}
