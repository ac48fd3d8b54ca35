//! Compares the estimates for statements with the rows that they would return.

use super::Estimator;
use crate::algebra::Plan;
use crate::catalog::TypeId;
use crate::functions::testing::Session;
use crate::planner::shop::Shop;
use crate::types::{Array, Datum};
use atoll_model::Result;

impl Shop {
    fn rows(&self, plan: &Plan) -> f64 {
        let session = Session::default();
        Estimator::new(plan, self, &[], &session).rows(&plan.root)
    }

    /// Plans a statement with the first value of its parameter, and returns the bucket of each value.
    fn buckets(&self, text: &str, values: &[Datum]) -> Result<Vec<u64>> {
        let plan = self.bind(text)?;
        let session = Session::default();
        let estimator = Estimator::new(&plan, self, &values[..1], &session);
        estimator.rows(&plan.root);
        let sensitivity = estimator.sensitivity();
        Ok(values.chunks(1).map(|parameters| sensitivity.bucket(parameters, &session)).collect())
    }
}

#[test]
fn estimates_are_within_a_factor_of_two() -> Result<()> {
    let conditions = [
        ("id = 7", 1),
        ("id IN (1, 2, 3, 4, 5)", 5),
        ("customer = 7", 50),
        ("customer = ANY ('{1,2,3,4}')", 200),
        ("status = 'done'", 90_000),
        ("status = 'failed'", 2000),
        ("status <> 'done'", 10_000),
        ("status NOT IN ('done', 'open')", 2000),
        ("status = 'failed' OR customer = 7", 2050),
        ("status = 'open' AND id < 10000", 800),
        ("id BETWEEN 50000 AND 50999", 1000),
        ("id > 10 AND id > 90000 AND 95000 > id", 5000),
        ("(id, customer) > (99000, 5)", 1000),
        ("placed > now() - interval '1 day'", 1440),
        ("placed >= date '1969-12-30' AND placed < date '1969-12-31'", 1440),
        ("note IS NULL", 75_000),
        ("note IS NOT NULL", 25_000),
        ("note IS DISTINCT FROM 'note 1'", 100_000),
        ("note LIKE 'note 12%'", 250),
        ("status LIKE '%pe%'", 8000),
        ("upper(status) = 'DONE'", 90_000),
        ("customer % 10 BETWEEN 3 AND 4", 20_000),
        ("customer IN (SELECT id FROM customers WHERE region = 3)", 5000),
        ("EXISTS (SELECT FROM customers c WHERE c.id = customer AND region < 2)", 10_000),
        ("placed = (SELECT max(placed) FROM orders o WHERE o.customer = orders.customer)", 2000),
        ("1 = 2", 1),
    ];
    let statements = [
        ("SELECT * FROM orders o JOIN customers c ON c.id = o.customer WHERE region = 3", 5000),
        ("SELECT * FROM customers c LEFT JOIN orders o ON c.id = o.customer AND o.id < 10", 2000),
        ("SELECT * FROM customers c, LATERAL (SELECT FROM orders WHERE customer = c.id LIMIT 3) o", 6000),
        ("SELECT * FROM customers a, customers b WHERE int4range(a.id, a.id + 200) @> b.id", 380_000),
        ("SELECT FROM orders NATURAL JOIN (SELECT customer, max(placed) AS placed FROM orders GROUP BY 1) m", 2000),
        ("SELECT * FROM customers c JOIN orders o ON o.id >= c.id AND c.id + 500 > o.id", 1_000_000),
        ("SELECT status FROM orders GROUP BY status", 3),
        ("SELECT DISTINCT customer FROM orders WHERE id < 5000", 1840),
        ("SELECT customer / 100 FROM orders GROUP BY 1", 20),
        ("SELECT * FROM orders LIMIT 500 OFFSET 99900", 100),
        ("WITH o AS MATERIALIZED (SELECT * FROM orders) SELECT * FROM o WHERE status = 'failed'", 2000),
        ("SELECT * FROM generate_series(1, 5000, 10)", 500),
        ("SELECT * FROM generate_series(now(), now() + interval '30 days', interval '1 hour')", 721),
        ("SELECT * FROM unnest('{1,2,3}'::int[]) n JOIN orders ON id = n", 3),
    ];
    let shop = Shop::new();
    let filters = conditions.map(|(condition, rows)| (format!("SELECT * FROM orders WHERE {condition}"), rows));
    let mut wrong = Vec::new();
    for (text, rows) in filters.into_iter().chain(statements.map(|(text, rows)| (text.to_owned(), rows))) {
        let estimate = shop.rows(&shop.bind(&text)?);
        if !(0.5..=2.0).contains(&(estimate / f64::from(rows))) {
            wrong.push(format!("{text}: {estimate} rows, not {rows}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

#[test]
fn what_the_sample_lacks_is_rare_but_not_absent() -> Result<()> {
    let shop = Shop::new();
    for condition in ["status = 'lost'", "id > 200000", "placed > now()", "note LIKE '%lost%'"] {
        let estimate = shop.rows(&shop.bind(&format!("SELECT * FROM orders WHERE {condition}"))?);
        assert!(1.0 < estimate && estimate < 50.0, "{condition}: {estimate}");
    }
    Ok(())
}

#[test]
fn volatile_and_failing_conditions_get_assumed_shares() -> Result<()> {
    let shop = Shop::new();
    // The session's random numbers are all 0.
    for condition in ["random() * id < 1", "id < random()::int", "1 / (id - id) > 0", "id > 1 / 0"] {
        let estimate = shop.rows(&shop.bind(&format!("SELECT * FROM orders WHERE {condition}"))?);
        assert_eq!(estimate.round(), 33_333.0, "{condition}");
    }
    Ok(())
}

#[test]
fn estimates_behind_a_barrier_do_not_depend_on_values() -> Result<()> {
    let shop = Shop::new();
    let estimate = |condition: &str| -> Result<f64> {
        let mut plan = shop.bind(&format!("SELECT * FROM orders WHERE {condition}"))?;
        plan.accesses[0].is_barrier = true;
        Ok(shop.rows(&plan))
    };
    for (common, rare) in [
        ("status = 'done'", "status = 'lost'"),
        ("id > 5", "id > 99999"),
        ("status LIKE 'do%'", "status LIKE 'lo%'"),
        ("length(status) = 4", "length(status) = 9"),
    ] {
        assert_eq!(estimate(common)?, estimate(rare)?, "{common}");
    }
    Ok(())
}

#[test]
fn parameters_share_a_bucket_if_their_estimates_are_similar() -> Result<()> {
    let shop = Shop::new();
    let ids = |count: i32| Datum::from(Array::from_elements(TypeId::INT4, (0..count).map(Datum::Int4).collect()));
    // In each case, the first two values are similar and the third is not.
    let cases: [(&str, [Datum; 3]); 6] = [
        ("status = $1", ["lost".into(), "found".into(), "done".into()]),
        ("id > $1", [10, 20_000, 99_500].map(Datum::Int4)),
        ("id = ANY ($1)", [ids(1), ids(5), ids(500)]),
        ("note LIKE $1", ["note 1234%".into(), "note 4567%".into(), "note%".into()]),
        ("$1::int IS NULL OR id = $1", [Datum::Int4(1), Datum::Int4(2), Datum::Null]),
        ("true LIMIT $1", [Datum::Int8(1), Datum::Int8(10), Datum::Int8(10_000)]),
    ];
    for (condition, values) in cases {
        let buckets = shop.buckets(&format!("SELECT * FROM orders WHERE {condition}"), &values)?;
        assert!(buckets[0] == buckets[1] && buckets[1] != buckets[2], "{condition}: {buckets:?}");
    }
    assert_eq!(shop.buckets("SELECT * FROM orders WHERE id = $1", &[Datum::Int4(1), Datum::Null])?, [0, 0]);
    Ok(())
}

#[test]
fn each_kind_of_statistics_object_improves_its_own_estimates() -> Result<()> {
    // The estimates without a kind, with `ndistinct`, with `dependencies` and with `mcv`.
    let cases = [
        ("SELECT * FROM addresses WHERE city = 42 AND country = 4", [20, 20, 200, 200]),
        ("SELECT * FROM addresses WHERE city IN (41, 42) AND country = 4", [40, 40, 400, 400]),
        ("SELECT * FROM addresses WHERE city = 42 AND country = 5", [20, 20, 200, 5]),
        ("SELECT * FROM addresses WHERE city < 20 AND country <= 1", [800, 800, 800, 4000]),
        ("SELECT * FROM addresses WHERE city < 20 AND country <> 0", [3600, 3600, 3600, 2000]),
        ("SELECT * FROM addresses WHERE country = 4 AND floor = 1", [400, 400, 400, 400]),
        ("SELECT * FROM addresses WHERE city = $1 AND country = $2", [20, 20, 200, 20]),
        ("SELECT city, country FROM addresses GROUP BY 1, 2", [1000, 100, 1000, 1000]),
        ("SELECT DISTINCT city, country, floor FROM addresses", [5000, 500, 5000, 5000]),
    ];
    let mut wrong = Vec::new();
    for (position, kinds) in ["", "d", "f", "m"].into_iter().enumerate() {
        let shop = Shop::with_addresses(kinds);
        for (text, rows) in cases {
            let estimate = shop.rows(&shop.bind(text)?);
            if !(0.5..=2.0).contains(&(estimate / f64::from(rows[position]))) {
                wrong.push(format!("{text} with '{kinds}': {estimate} rows, not {}", rows[position]));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

#[test]
fn statistics_objects_have_no_effect_behind_a_barrier() -> Result<()> {
    let text = "SELECT * FROM addresses WHERE city = 42 AND country = 4";
    let estimate = |kinds: &str| -> Result<f64> {
        let shop = Shop::with_addresses(kinds);
        let mut plan = shop.bind(text)?;
        plan.accesses[0].is_barrier = true;
        Ok(shop.rows(&plan))
    };
    assert_eq!(estimate("dfm")?, estimate("")?);
    Ok(())
}

#[test]
fn a_combination_that_never_occurs_has_its_own_bucket() -> Result<()> {
    let text = "SELECT * FROM addresses WHERE city = 42 AND country = $1";
    let buckets = Shop::with_addresses("m").buckets(text, &[4, 5].map(Datum::Int4))?;
    assert_ne!(buckets[0], buckets[1]);
    Ok(())
}
