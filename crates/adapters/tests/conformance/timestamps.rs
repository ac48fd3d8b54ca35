//! Tests of commits and reads at timestamps, on embedded sites in this process and on another node.

use crate::fixture::{Fixture, TestResult, account, full_scan, insert, key, lock, rows, update};
use crate::remote::in_memory;
use atoll_model::CommitTime;
use atoll_ports::site::{CommitTiming, Isolation, LockMode, LockWait, PreparedName};

#[tokio::test]
async fn branch_reads_at_its_timestamp_until_the_next_statement() -> TestResult {
    for fixture in [Fixture::embedded().await?, Fixture::remote(in_memory).await?] {
        let replica = fixture.accounts(1).await?;
        let name = PreparedName::new("atoll_timed")?;
        let version = |balance: i64| account(1, "1@x", balance);
        let [first, second] =
            [fixture.begin(Isolation::ReadCommitted).await?, fixture.begin(Isolation::ReadCommitted).await?];
        lock(&*first, &replica, 1).await?;
        first.apply(&replica, vec![update(version(100), version(10))]).await?;
        first.set_commit_timing(CommitTiming::After(CommitTime::at(10)));
        first.commit().await?;
        lock(&*second, &replica, 1).await?;
        second.apply(&replica, vec![update(version(10), version(20))]).await?;
        second.prepare(&name).await?;
        fixture.first_site().finish_at(&name, CommitTime::at(20)).await?;

        let reader = fixture.begin(Isolation::ReadCommitted).await?;
        reader.read_at(CommitTime::at(10));
        reader.begin_statement();
        assert_eq!(reader.get(&replica, &key(1)).await?, Some(version(20)));
        for (time, balance) in [(20, 20), (10, 100), (11, 10)] {
            reader.begin_statement();
            reader.read_at(CommitTime::at(time));
            assert_eq!(reader.get(&replica, &key(1)).await?, Some(version(balance)));
            assert_eq!(reader.version(&replica).await?.is_some(), time == 20);
        }
        assert!(reader.lock(&replica, &[key(1)], LockMode::Exclusive, LockWait::Wait).await?[0].changed);
        reader.apply(&replica, vec![insert(2, "2@x", 0)]).await?;
        assert_eq!(rows(&*reader, &replica, full_scan(&replica)).await?, [version(10), account(2, "2@x", 0)]);
    }
    Ok(())
}
