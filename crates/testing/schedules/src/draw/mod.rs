//! Draws a schedule from a seed.

mod choice;
pub mod features;
mod route_round;
mod schema;
mod statements;

use crate::routes::Route;
use crate::schedule::statement::{Isolation, Statement};
use crate::schedule::{Protocol, SESSIONS, Schedule, Session, Step};
use atoll_e2e::rng::Rng;
use choice::Choose as _;
use features::Feature;
use statements::Statements;
use std::collections::VecDeque;

/// The number of consecutive seeds that share a schema, because creating it costs more than a schedule.
pub const SEEDS_PER_SCHEMA: u64 = 8;

/// Settings that change how a statement runs, apart from those of a forced route. PostgreSQL accepts those of
/// Atoll, without effect.
const SETTINGS: [&str; 9] = [
    "enable_seqscan = off",
    "enable_indexscan = off",
    "enable_hashjoin = off",
    "enable_nestloop = off",
    "enable_sort = off",
    "atoll.relay = on",
    "atoll.local_reads = on",
    "atoll.distribute = on",
    "atoll.read_consistency = follower",
];

/// Makes a table of any size count as large, so that DDL reads its rows in side transactions.
const ONLINE_DDL: &str = "atoll.online_ddl_threshold = 0";

/// The isolation levels that the transactions of a schedule can have. The first entry is the most frequent, because
/// only at that level does a statement continue with a row that has changed.
const LEVELS: [&[Isolation]; 8] = [
    &[Isolation::ReadCommitted],
    &[Isolation::ReadCommitted],
    &[Isolation::ReadCommitted],
    &[Isolation::ReadCommitted],
    &[Isolation::RepeatableRead],
    &[Isolation::Serializable],
    &[Isolation::ReadCommitted, Isolation::RepeatableRead],
    &[Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable],
];

/// Returns the schedule of a seed, and the features that it may use. Its sessions force `route`, if there is one.
/// `forced_theme` replaces the theme of the seed.
pub fn draw(seed: u64, route: Option<Route>, forced_theme: Option<&[Feature]>) -> (Schedule, Vec<Feature>) {
    let schema_rng = &mut Rng::new(!(seed / SEEDS_PER_SCHEMA));
    let mut features = features::draw(features::OF_SCHEMA, schema_rng);
    let schema = schema::draw(&features, schema_rng);

    let rng = &mut Rng::new(seed);
    let levels = rng.choose(&LEVELS);
    features.extend(features::draw(features::OF_STATEMENTS, rng));
    let theme = if rng.chance(70) { rng.choose(features::THEMES) } else { &[] };
    let theme = forced_theme.unwrap_or(theme);
    features.retain(|feature| !theme.contains(feature));
    features.extend(theme);
    let rows = schema::draw_rows(&schema, rng);
    let mut sessions: [Session; SESSIONS] = std::array::from_fn(|_| draw_session(&features, route, rng));
    let mut steps = Vec::new();
    // A round in `READ COMMITTED` would exempt a schedule from the check for a serial order.
    if let Some(route) = route.filter(|_| *levels != [Isolation::Serializable]) {
        steps.extend(route_round::draw(route, &schema, rng));
    }
    steps.extend(draw_steps(levels, &mut Statements::new(&schema, &features, theme, rng)));
    if features.contains(&Feature::Ddl) && rng.chance(60) {
        sessions.iter_mut().for_each(|session| session.settings.push(ONLINE_DDL.to_owned()));
    }
    (Schedule { schema, rows, sessions, steps }, features)
}

fn draw_session(features: &[Feature], route: Option<Route>, rng: &mut Rng) -> Session {
    let drawn = SETTINGS.into_iter().filter(|_| features.contains(&Feature::Settings) && rng.chance(25));
    let drawn = drawn.filter(|setting| route.is_none_or(|route| !route.is_prevented_by(setting)));
    let mut settings: Vec<String> = drawn.map(str::to_owned).collect();
    settings.extend(route.into_iter().flat_map(Route::settings));
    let needs_key = route.is_some_and(Route::needs_key);
    Session {
        settings,
        is_restricted: features.contains(&Feature::Policies) && !needs_key && rng.chance(70),
        uses_views: features.contains(&Feature::Views) && !needs_key && rng.chance(70),
        protocol: rng.choose(&Protocol::ALL),
    }
}

fn draw_steps(levels: &[Isolation], statements: &mut Statements<'_>) -> Vec<Step> {
    let mut sessions: Vec<usize> = (0..SESSIONS).collect();
    for _ in 0..statements.rng.choose(&[0, 1, 1, 2, 2, 2]) {
        sessions.remove(statements.rng.below(sessions.len()));
    }
    let mut steps = Vec::new();
    let rechecks = if levels.contains(&Isolation::ReadCommitted) { statements.rng.between(1, 3) } else { 0 };
    for _ in 0..rechecks {
        sessions.rotate_left(1);
        steps.extend(draw_recheck(sessions[0], sessions[1], statements));
    }
    for _ in 0..statements.rng.between(2, 3) - i64::from(rechecks > 1) {
        // Each round begins with another session.
        sessions.rotate_left(1);
        steps.extend(draw_round(&sessions, levels, statements));
    }
    steps
}

/// Draws a short round in which a statement waits for an update. Longer rounds seldom get that far without an error.
fn draw_recheck(holder: usize, waiter: usize, statements: &mut Statements<'_>) -> [Step; 4] {
    let (update, recheck) = statements.recheck();
    [
        Step { session: holder, statement: Statement::Begin(Isolation::ReadCommitted) },
        Step { session: holder, statement: update },
        Step { session: waiter, statement: recheck },
        Step { session: holder, statement: Statement::Commit },
    ]
}

/// Draws a transaction for each session, and interleaves them. The first session writes early, and tends to end last.
fn draw_round(sessions: &[usize], levels: &[Isolation], statements: &mut Statements<'_>) -> Vec<Step> {
    let mut transactions: Vec<VecDeque<Step>> = Vec::new();
    for &session in sessions {
        let isolation = statements.rng.choose(levels);
        let transaction = draw_transaction(isolation, transactions.is_empty(), statements);
        transactions.push(transaction.into_iter().map(|statement| Step { session, statement }).collect());
    }
    let head_start = if statements.rng.chance(75) { 2 } else { 0 };
    let mut steps: Vec<Step> = transactions[0].drain(..head_start).collect();
    while !transactions.is_empty() {
        let position = statements.rng.below(transactions.len());
        let would_end_early = transactions[position].len() == 1 && transactions.iter().any(|other| other.len() > 1);
        if would_end_early && statements.rng.chance(80) {
            continue;
        }
        steps.extend(transactions[position].pop_front());
        transactions.retain(|transaction| !transaction.is_empty());
    }
    steps
}

fn draw_transaction(isolation: Isolation, writes_first: bool, statements: &mut Statements<'_>) -> Vec<Statement> {
    if isolation == Isolation::ReadCommitted && !writes_first && statements.rng.chance(30) {
        return vec![statements.any()];
    }
    let mut transaction = vec![Statement::Begin(isolation)];
    if writes_first {
        transaction.push(if statements.rng.chance(45) { statements.plain_update() } else { statements.write() });
    } else if isolation != Isolation::ReadCommitted && statements.rng.chance(60) {
        transaction.push(Statement::Select(statements.plain_query()));
    }
    for _ in 0..statements.rng.between(i64::from(!writes_first), 2) {
        if !statements.uses(Feature::Savepoints, 45) {
            transaction.push(statements.any());
            continue;
        }
        transaction.push(Statement::Savepoint);
        transaction.extend((0..statements.rng.between(1, 2)).map(|_| statements.any()));
        let is_undone = statements.rng.chance(75);
        transaction.push(if is_undone { Statement::RollbackToSavepoint } else { Statement::ReleaseSavepoint });
    }
    transaction.push(if statements.rng.chance(88) { Statement::Commit } else { Statement::Rollback });
    transaction
}
