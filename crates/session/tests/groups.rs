//! SQL tests of replica groups, using sessions on a node with embedded sites.

mod world;

use atoll_defects as _;
use world::{Client, TestResult, TestServer};

async fn with_sites(fixture: &TestServer) -> Result<Client, Box<dyn std::error::Error>> {
    let mut c = fixture.session("atoll").await?;
    c.run("CREATE SITE a; CREATE SITE b; CREATE SITE c; CREATE SITE d").await?;
    c.run("CREATE SITE g ENGINE quorum OPTIONS (members 'a, b, c')").await?;
    Ok(c)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn creates_uses_and_lists_groups() -> TestResult {
    let fixture = TestServer::new().await?;
    let mut c = with_sites(&fixture).await?;
    c.run("CREATE TABLE t (id int PRIMARY KEY) TABLESPACE g").await?;
    c.run(
        "CREATE TABLE u (id int) WITH (sites = 'a, b, c, d', replication = 'quorum', failures = 1, election = bully)",
    )
    .await?;
    c.run("CREATE TABLE v (id int PRIMARY KEY) WITH (colocate_with = 't', colocate_on = 'id', replication = 'quorum')")
        .await?;
    c.run("CREATE TABLE w (id int) TABLESPACE d").await?;
    c.run("INSERT INTO t VALUES (1), (2); INSERT INTO u VALUES (1)").await?;
    c.run("ALTER TABLE u ADD PRIMARY KEY (id)").await?;
    assert_eq!(
        c.run("SELECT name, replication FROM atoll.tables ORDER BY 1").await?,
        ["t quorum", "u quorum", "v quorum", "w all"]
    );
    assert_eq!(
        c.run("SELECT name, leader, quorum, commit_quorum, seal_quorum, election FROM atoll.groups ORDER BY 1").await?,
        ["a_b_c_d_group a cabinet 2 3 bully", "g a majority 2 2 seer"]
    );
    assert_eq!(
        c.run("SELECT member, role FROM atoll.group_members WHERE group_name = 'g' ORDER BY 1").await?,
        ["a leader", "b follower", "c follower"]
    );
    c.run("SET atoll.read_consistency = 'follower'").await?;
    assert_eq!(c.run("SELECT count(*) FROM t JOIN u USING (id)").await?, ["1"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replication_options_are_applied_or_rejected() -> TestResult {
    let fixture = TestServer::new().await?;
    let mut c = with_sites(&fixture).await?;
    c.run("CREATE TABLE plain (id int PRIMARY KEY) PARTITION BY LIST (id)").await?;
    c.run("CREATE TABLE agreed (id int PRIMARY KEY) PARTITION BY LIST (id) WITH (sites = 'g', replication = 'quorum')")
        .await?;
    for invalid in [
        "(id int) WITH (replication = 'quorum', replicas = 1)",
        "(id int) WITH (replication = 'quorum', replicas = 2)",
        "(id int) WITH (replication = 'quorum', sites = 'a, b')",
        "(id int) WITH (replication = 'quorum', sites = 'g', replicas = 3)",
        "(id int) WITH (replication = 'quorum', sites = 'g', failures = 1)",
        "(id int) WITH (replication = 'quorum', election = 'dice')",
        "(id int) WITH (quorum = 'cabinet')",
        "(id int) WITH (colocate_with = 'plain', colocate_on = 'id', replication = 'quorum')",
        "(id int) WITH (colocate_with = 'agreed', colocate_on = 'id', replication = 'all')",
        "PARTITION OF plain DEFAULT WITH (sites = 'a, b, c', replication = 'quorum')",
        "PARTITION OF plain DEFAULT WITH (sites = 'g', replication = 'all')",
        "PARTITION OF agreed DEFAULT WITH (replication = 'all')",
        "PARTITION OF agreed DEFAULT WITH (failures = 1)",
    ] {
        assert_eq!(c.error_sqlstate(&format!("CREATE TABLE x {invalid}")).await, "22023", "{invalid}");
    }
    c.run("CREATE TABLE p1 PARTITION OF plain FOR VALUES IN (1) WITH (sites = 'g', replication = 'quorum')").await?;
    c.run("CREATE TABLE p2 PARTITION OF plain FOR VALUES IN (2) WITH (sites = 'a, b', replication = 'all')").await?;
    c.run("CREATE TABLE a1 PARTITION OF agreed DEFAULT WITH (sites = 'b, c, d', replication = 'quorum')").await?;
    assert_eq!(
        c.run("SELECT fragment, site FROM atoll.replicas ORDER BY 1, 2").await?,
        ["a1 b_c_d_group", "p1 g", "p2 a", "p2 b"]
    );
    Ok(())
}
