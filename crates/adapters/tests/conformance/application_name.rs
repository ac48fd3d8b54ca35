//! Tests that fencing finds a node's connections by the suffix of `application_name` that identifies its cluster and
//! incarnation, however the server escapes or truncates that name.

use crate::faults::create_accounts;
use crate::fixture::{TestResult, begin, definition, insert};
use crate::server::Server;
use atoll_adapters::site::{Owner, open_database};
use atoll_model::{ClusterId, SiteEngine};
use atoll_ports::site::{FenceTarget, Isolation};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finds_marker_in_any_application_name() -> TestResult {
    let server = Server::start().await?;
    for (n, name) in ["shop", &"long".repeat(20), &"ü".repeat(10), &"商店".repeat(12), "tab%09 and \\", "100%25_"]
        .into_iter()
        .enumerate()
    {
        let url = format!("{}?application_name={name}", server.url(&server.create_database().await?));
        let open = |incarnation| {
            let site = definition(SiteEngine::Postgres, 1, &url, &[]);
            open_database(&site, Some(Owner::new(ClusterId(n as u64), incarnation)))
        };
        let ended_site = open(1)?;
        let current_site = open(2)?;
        let replica = create_accounts(&ended_site, 1).await?;
        let fenced_branch = begin(&ended_site, Isolation::ReadCommitted).await?;
        fenced_branch.apply(&replica, vec![insert(10, "10", 1)]).await?;
        let other = begin(&current_site, Isolation::ReadCommitted).await?;
        other.apply(&replica, vec![insert(11, "11", 1)]).await?;
        current_site.fence_incarnations(FenceTarget::Incarnation(1)).await?;
        assert!(fenced_branch.commit().await.is_err(), "{name}: a fenced node committed");
        other.commit().await?;
    }
    Ok(())
}
