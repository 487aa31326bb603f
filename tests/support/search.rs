//! Chooses the cases of the tests that generate them. Reads `SEED` and `DRAW`.

use fixtures::rng::Rng;

/// Returns `SEED`, or 1.
pub fn seed() -> u64 {
    number("SEED").unwrap_or(1)
}

/// Returns `DRAW`, the number of cases that [`draw`] keeps.
pub fn draw_size() -> Option<usize> {
    number("DRAW")
}

/// Returns `DRAW` of the cases, chosen by the seed. Without `DRAW`, returns all in their order.
pub fn draw<T>(cases: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut cases: Vec<T> = cases.into_iter().collect();
    if let Some(size) = draw_size() {
        let mut rng = Rng::new(seed());
        cases.sort_by_cached_key(|_| rng.between(0, 1 << 32));
        cases.truncate(size);
    }
    cases
}

/// Returns the value of an environment variable, if it is set. Panics unless it is a number.
pub fn number<T: std::str::FromStr>(variable: &str) -> Option<T> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}
