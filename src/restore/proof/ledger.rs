//! Decides whether the later transactions turn a restored table into the primary's.

use std::ops::RangeInclusive;

use crate::mysql::checksum::sums::{Layout, Sum};

/// How many of the later transactions a reading of the primary has seen, at least and at most.
pub(super) type Span = RangeInclusive<u64>;

/// The account of one table.
pub(super) struct Ledger {
    pub layout: Layout,
    balance: Balance,
}

impl Ledger {
    /// `difference` is the primary's sum minus the restored one.
    pub(super) fn new(layout: Layout, difference: Sum, span: Span) -> Self {
        Self {
            layout,
            balance: Balance::new(difference, span),
        }
    }

    /// Books what the later transaction with this `number`, counted from 1, has changed.
    pub(super) fn book(&mut self, number: u64, change: Sum) {
        self.balance.book(number, change);
    }

    pub(super) fn is_balanced(&self) -> bool {
        self.balance.is_settled()
    }

    /// Returns about how many rows the restored table lacks, which is negative if it has too many.
    pub(super) fn lacking_rows(&self) -> i64 {
        self.balance.unexplained.rows
    }
}

struct Balance {
    /// The part of the difference that the transactions so far do not explain.
    unexplained: Sum,
    span: Span,
}

impl Balance {
    fn new(unexplained: Sum, span: Span) -> Self {
        Self { unexplained, span }
    }

    /// The reading has seen all transactions before the span, and none after it. Within the span, it ends wherever
    /// everything is explained.
    fn book(&mut self, number: u64, change: Sum) {
        let is_certainly_seen = number <= *self.span.start();
        let may_be_seen = number <= *self.span.end();
        if is_certainly_seen || (may_be_seen && !self.is_settled()) {
            self.unexplained -= change;
        }
    }

    fn is_settled(&self) -> bool {
        self.unexplained == Sum::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each of five transactions inserts one row. The primary has `rows` more of them than the restored server.
    fn is_settled(rows: RangeInclusive<u128>, span: Span) -> bool {
        let mut difference = Sum::default();
        rows.for_each(|row| difference += Sum::from(1 << row));

        let mut balance = Balance::new(difference, span);
        (1..=5).for_each(|number| balance.book(number, Sum::from(1 << number)));
        balance.is_settled()
    }

    #[test]
    fn only_a_moment_of_the_reading_explains_a_difference() {
        for seen in 1..=5 {
            assert_eq!(is_settled(1..=seen, 2..=4), (2..=4).contains(&seen), "{seen}");
        }
    }

    #[test]
    fn a_backup_that_has_a_discarded_row_is_not_explained() {
        assert!(!is_settled(2..=3, 2..=4));
    }
}
