//! The rows of a shop, as CSV.
//!
//! Invariant: a row depends only on its table, its number and the scale. Orders and events are in time order.

use atoll_cli::random::Random;
use atoll_model::text::civil_from_days;

use crate::analytics::Lines;

/// 2024-01-01, in days since 1970-01-01. Customers sign up in the year before.
const OPENING_DAY: u64 = 19_723;
const SECONDS_PER_DAY: u64 = 86_400;
const OPEN_SECONDS: u64 = 731 * SECONDS_PER_DAY;
const TOP_CATEGORIES: u64 = 8;

const NAMES: [&str; 8] = ["Amara", "Boris", "Chloe", "Diego", "Emre", "Farah", "Goro", "Helen"];
const DOMAINS: [&str; 4] = ["example.com", "example.org", "mail.example.net", "shop.example"];
const COUNTRIES: [&str; 12] = ["US", "US", "US", "DE", "DE", "GB", "FR", "JP", "BR", "IN", "CA", "SE"];
const PLANS: [&str; 5] = ["free", "free", "free", "plus", "business"];
const MATERIALS: [&str; 6] = ["oak", "steel", "linen", "glass", "copper", "wool"];
const ARTICLES: [&str; 7] = ["lamp", "chair", "shelf", "bowl", "blanket", "mirror", "basket"];
const STATUSES: [&str; 8] =
    ["delivered", "delivered", "delivered", "delivered", "sent", "paid", "returned", "cancelled"];
const EXCHANGE_RATES: [&str; 5] = ["1", "1", "1.08", "1.265", "0.0067"];
const TAGS: [&str; 6] = ["gift", "express", "coupon", "mobile", "bulk", "subscription"];
const EVENT_TYPES: [&str; 8] = ["view", "view", "view", "view", "search", "search", "cart", "checkout"];
const PAGES: [&str; 5] = ["products", "products", "search", "categories", "orders"];
const REFERRERS: [&str; 4] = ["", "", "?ref=mail", "?ref=ad"];
const SYSTEMS: [&str; 4] = ["android", "ios", "linux", "windows"];
const BROWSERS: [&str; 3] = ["chrome", "firefox", "safari"];

/// The numbers of rows.
#[derive(Clone, Copy)]
struct Sizes {
    customers: u64,
    categories: u64,
    products: u64,
    orders: u64,
    events: u64,
}

/// Returns the rows for one ID, which starts at 1.
type Generator = fn(Sizes, u64, &mut Random) -> Vec<String>;

/// Returns the name and the rows of each table.
pub(super) fn tables(scale: f64) -> Vec<(String, Lines)> {
    let rows = |at_scale_one: f64| (at_scale_one * scale).round().max(20.0) as u64;
    let sizes = Sizes {
        customers: rows(20_000.0),
        categories: rows(2_000.0),
        products: rows(10_000.0),
        orders: rows(200_000.0),
        events: rows(300_000.0),
    };
    let table = |name: &str, stream: u64, ids: u64, generate: Generator| -> (String, Lines) {
        let lines = (1..=ids).flat_map(move |id| generate(sizes, id, &mut Random::new(stream, id)));
        (name.to_owned(), Box::new(lines.map(Ok)))
    };
    vec![
        table("customers", 0, sizes.customers, customer),
        table("categories", 1, sizes.categories, category),
        table("products", 2, sizes.products, product),
        // These share a stream, so that an order's total is that of its items.
        table("orders", 3, sizes.orders, order),
        table("order_items", 3, sizes.orders, order_items),
        table("events", 4, sizes.events, event),
    ]
}

fn customer(_: Sizes, id: u64, random: &mut Random) -> Vec<String> {
    let name = random.pick(&NAMES);
    let domain = random.pick(&DOMAINS);
    let country = random.pick(&COUNTRIES);
    let referrer = if id > 1 && random.chance(80) { (1 + random.below(id - 1)).to_string() } else { String::new() };
    let signed_up = timestamp(OPENING_DAY - 365, random.below(365 * SECONDS_PER_DAY));
    let plan = random.pick(&PLANS);
    let newsletter = random.chance(40);
    let profile = quoted(&format!(r#"{{"plan": "{plan}", "newsletter": {newsletter}}}"#));
    vec![format!("{id},{name} {id},user{id}@{domain},{country},{referrer},{signed_up},{profile}")]
}

fn category(_: Sizes, id: u64, random: &mut Random) -> Vec<String> {
    let parent = if id > TOP_CATEGORIES { (1 + random.below(id - 1)).to_string() } else { String::new() };
    vec![format!("{id},{parent},{} {id}", random.pick(&ARTICLES))]
}

fn product(sizes: Sizes, id: u64, random: &mut Random) -> Vec<String> {
    let category = 1 + random.below(sizes.categories);
    let material = random.pick(&MATERIALS);
    let article = random.pick(&ARTICLES);
    vec![format!("{id},{category},{material} {article} {id},{}", amount(list_cents(id)))]
}

fn list_cents(product: u64) -> u64 {
    (3 + product * 7 % 120) * 100
}

/// Returns the product, the quantity and the price in cents of each item of an order.
fn basket(sizes: Sizes, random: &mut Random) -> Vec<(u64, u64, u64)> {
    let items = 1 + random.below(4);
    let item = |_| {
        let product = skewed(random, sizes.products);
        let quantity = skewed(random, 5);
        let percent = if random.chance(30) { 70 + random.below(30) } else { 100 };
        (product, quantity, list_cents(product) * percent / 100)
    };
    (0..items).map(item).collect()
}

fn order(sizes: Sizes, id: u64, random: &mut Random) -> Vec<String> {
    let total = amount(basket(sizes, random).iter().map(|(_, quantity, cents)| quantity * cents).sum());
    let customer = skewed(random, sizes.customers);
    let placed = time_of(id, sizes.orders, random);
    let status = random.pick(&STATUSES);
    let rate = random.pick(&EXCHANGE_RATES);
    let mut tags = vec![random.pick(&TAGS), random.pick(&TAGS)];
    tags.dedup();
    let tags = quoted(&format!("{{{}}}", tags.join(",")));
    vec![format!("{id},{customer},{placed},{status},{total},{rate},{tags}")]
}

fn order_items(sizes: Sizes, order: u64, random: &mut Random) -> Vec<String> {
    let items = (1_u32..).zip(basket(sizes, random));
    items
        .map(|(line, (product, quantity, cents))| format!("{order},{line},{product},{quantity},{}", amount(cents)))
        .collect()
}

fn event(sizes: Sizes, id: u64, random: &mut Random) -> Vec<String> {
    let customer = skewed(random, sizes.customers);
    let occurred = time_of(id, sizes.events, random);
    let page = random.pick(&PAGES);
    let number = skewed(random, sizes.products);
    let referrer = random.pick(&REFERRERS);
    let duration = 20 + skewed(random, 3000);
    let kind = random.pick(&EVENT_TYPES);
    let os = random.pick(&SYSTEMS);
    let browser = random.pick(&BROWSERS);
    let items = random.below(6);
    let value = amount(random.below(50_000));
    let campaign = if random.chance(25) { format!(r#", "campaign": "c{}""#, random.below(12)) } else { String::new() };
    let device = format!(r#"{{"os": "{os}", "browser": "{browser}"}}"#);
    let payload = quoted(&format!(
        r#"{{"type": "{kind}", "device": {device}, "cart_items": {items}, "cart_value": {value}{campaign}}}"#
    ));
    vec![format!("{id},{customer},{occurred},/{page}/{number}{referrer},{duration},{payload}")]
}

/// Returns a number from 1 to `max`. Small numbers are the most frequent.
fn skewed(random: &mut Random, max: u64) -> u64 {
    let limit = 1 + random.below(max);
    1 + random.below(limit)
}

/// Returns a time in the part of the opening period that belongs to one of `rows` rows.
fn time_of(id: u64, rows: u64, random: &mut Random) -> String {
    timestamp(OPENING_DAY, ((id - 1) * OPEN_SECONDS + random.below(OPEN_SECONDS)) / rows)
}

fn timestamp(first_day: u64, seconds: u64) -> String {
    let (year, month, day) = civil_from_days((first_day + seconds / SECONDS_PER_DAY) as i64);
    format!("{year}-{month:02}-{day:02} {:02}:{:02}:{:02}+00", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
}

/// Formats cents as applications often do: a whole amount has no decimal places.
fn amount(cents: u64) -> String {
    match cents % 100 {
        0 => (cents / 100).to_string(),
        fraction => format!("{}.{fraction:02}", cents / 100),
    }
}

fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\"\""))
}
