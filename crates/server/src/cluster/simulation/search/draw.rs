//! Random values whose orders of magnitude are equally likely.

use std::time::Duration;

use atoll_sim::Rng;

/// Returns a number in `min..=max`, on a logarithmic scale.
pub fn scaled_between(rng: &mut Rng, min: u64, max: u64) -> u64 {
    let magnitude = |value: u64| u64::from(value.max(1).ilog2());
    let floor = 1_u64 << rng.between(magnitude(min), magnitude(max));
    let lowest = if floor == 1 { min } else { floor.max(min) };
    rng.between(lowest, (floor + (floor - 1)).min(max))
}

/// Like [`scaled_between`], in steps of a microsecond.
pub fn duration_between(rng: &mut Rng, min: Duration, max: Duration) -> Duration {
    Duration::from_micros(scaled_between(rng, min.as_micros() as u64, max.as_micros() as u64))
}

/// Like [`duration_between`], with bounds in milliseconds.
pub fn millis_between(rng: &mut Rng, min: u64, max: u64) -> Duration {
    Duration::from_micros(scaled_between(rng, min * 1000, max * 1000))
}

/// Returns one of the choices, of which there must be at least one.
pub fn one_of<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len())]
}

/// Returns about half of the choices, and at least one.
pub fn subset<T: Copy>(rng: &mut Rng, choices: &[T]) -> Vec<T> {
    let drawn: Vec<T> = choices.iter().copied().filter(|_| rng.chance(500)).collect();
    if drawn.is_empty() { vec![one_of(rng, choices)] } else { drawn }
}

#[test]
fn scaled_numbers_cover_every_magnitude_within_their_bounds() {
    let mut rng = Rng::new(1);
    let mut by_digits = [0; 6];
    for _ in 0..1000 {
        let number = scaled_between(&mut rng, 3, 70_000);
        assert!((3..=70_000).contains(&number), "{number}");
        by_digits[number.to_string().len()] += 1;
    }
    assert!(by_digits[1..].iter().all(|count| *count > 100), "{by_digits:?}");
    assert_eq!(scaled_between(&mut rng, 0, 0), 0);
    assert_eq!(scaled_between(&mut rng, u64::MAX, u64::MAX), u64::MAX);
}
