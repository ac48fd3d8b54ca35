//! Tests that the statistics of a replica describe all of its rows.

use super::{Fixture, TestResult, manual};
use atoll_storage::segments::SummaryLimit;

#[tokio::test]
async fn a_sample_follows_the_density_of_the_keys() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path(), manual())?;
    // A tenth of the rows have half of the key range.
    fixture.commit((0..3000).map(|n| n * 1000), Some(1)).await?;
    fixture.commit((0..27_000).map(|n| 3_000_000 + n * 111), Some(1)).await?;
    let limit = SummaryLimit { rows: 1000, prefers_rows: false };
    let statistics = fixture.segments.summary(fixture.replica(), limit)?;
    let ids: Vec<i64> = statistics.sample(&fixture.codec)?.iter().filter_map(|row| row[0].as_i64()).collect();
    assert!((1000..=2100).contains(&statistics.rows()), "{}", statistics.rows());
    for (end, expected) in [(3_000_000, 0.1), (4_500_000, 0.55), (5_700_000, 0.91)] {
        let share = ids.iter().filter(|id| **id < end).count() as f64 / ids.len() as f64;
        assert!((share - expected).abs() < 0.05, "{share} of the sample is below {end}");
    }
    Ok(())
}

#[tokio::test]
async fn a_summary_can_prefer_the_rows_to_their_segments() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::built(dir.path(), manual()).await?;
    fixture.commit([7], None).await?;
    let rows = |prefers_rows| fixture.segments.summary(fixture.replica(), SummaryLimit { rows: 1000, prefers_rows });
    assert_eq!([rows(false)?.rows(), rows(true)?.rows()], [256, 255]);
    Ok(())
}
