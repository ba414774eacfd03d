//! How every front end divides a bounded resource among its clients.
//!
//! A holder may have at most seven times what is still free. Alone it gets seven eighths, the next gets seven eighths of the rest, and
//! holders that compete end up with equal parts. No share is configured, and none is set aside for a holder that does not use it. This is
//! the dynamic threshold by which network switches divide a buffer among their ports.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// How many times the free part one holder may have.
const FACTOR: usize = 7;

/// The use up to which [`admits`] refuses nobody, so that the holder need not be looked up.
#[inline]
pub const fn uncontended(limit: usize) -> usize {
    limit / (FACTOR + 1) * FACTOR
}

/// Whether a holder of `held` may take `amount` more, while all together have `used`.
///
/// One that has nothing may take any amount while something is free. So the limit can be passed, by one amount at most.
pub const fn admits(limit: usize, used: usize, held: usize, amount: usize) -> bool {
    let free = limit.saturating_sub(used.saturating_add(amount));
    (held == 0 && used < limit) || held.saturating_add(amount) <= free.saturating_mul(FACTOR)
}

/// How many of so many connections only administrators get: one in 64, and none of fewer than 16.
pub const fn reserve(limit: usize) -> usize {
    if limit < 16 { 0 } else { limit.div_ceil(64) }
}

/// Whom a use counts for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    /// A client that has not authenticated; see [`Holder::at`].
    Address(IpAddr),
    /// Such as `client/web` or `token/ci`.
    Identity(Arc<str>),
}

impl Holder {
    /// The holder for an address. An IPv6 /64 network is one holder, because one machine usually has all of it.
    pub fn at(address: IpAddr) -> Self {
        Self::Address(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        })
    }
}

/// A resource, and what each holder has of it.
#[derive(Debug)]
pub struct Shares {
    limit: usize,
    used: usize,
    held: BTreeMap<Holder, usize>,
}

impl Shares {
    /// A resource of which nothing is taken.
    pub const fn new(limit: usize) -> Self {
        Self {
            limit,
            used: 0,
            held: BTreeMap::new(),
        }
    }

    /// What all holders have.
    pub const fn used(&self) -> usize {
        self.used
    }

    /// Changes the limit. What is taken stays taken.
    pub const fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    /// Takes an amount if the holder's share [`admits`] it, and returns whether it did.
    pub fn try_take(&mut self, holder: &Holder, amount: usize) -> bool {
        self.take_within(self.limit, holder, amount)
    }

    /// Takes an amount that is in use already.
    pub fn take(&mut self, holder: &Holder, amount: usize) {
        self.used += amount;
        *self.held.entry(holder.clone()).or_default() += amount;
    }

    /// Returns an amount that the holder has taken.
    pub fn give_back(&mut self, holder: &Holder, amount: usize) {
        self.used -= amount;
        if let Some(held) = self.held.get_mut(holder) {
            *held -= amount;
            if *held == 0 {
                self.held.remove(holder);
            }
        }
    }

    /// Counts a connection for `to` instead of `from`, if that has room. Only an administrator gets the [`reserve`].
    pub fn transfer(&mut self, from: Option<&Holder>, to: &Holder, is_administrator: bool) -> bool {
        let limit = self.limit - if is_administrator { 0 } else { reserve(self.limit) };
        if let Some(from) = from {
            self.give_back(from, 1);
        }
        let is_taken = self.take_within(limit, to, 1);
        if let Some(from) = from.filter(|_| !is_taken) {
            self.take(from, 1);
        }
        is_taken
    }

    fn take_within(&mut self, limit: usize, holder: &Holder, amount: usize) -> bool {
        let held = self.held.get_mut(holder);
        if !admits(limit, self.used, held.as_deref().copied().unwrap_or(0), amount) {
            return false;
        }
        match held {
            Some(held) => (*held, self.used) = (*held + amount, self.used + amount),
            None => self.take(holder, amount),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(name: impl std::fmt::Display) -> Holder {
        Holder::Identity(name.to_string().into())
    }

    #[test]
    fn one_holder_gets_most_and_leaves_some() {
        let mut shares = Shares::new(4_096);
        let mut fill = |name| std::iter::from_fn(|| shares.try_take(&named(name), 1).then_some(())).count();
        assert_eq!([fill("a"), fill("b"), fill("c"), fill("a")], [3_584, 448, 56, 0]);
        assert_eq!(uncontended(4_096), 3_584);
        shares.give_back(&named("a"), 3_584);
        assert!(shares.try_take(&named("b"), 2_000));
    }

    #[test]
    fn a_first_amount_may_pass_the_limit() {
        let mut shares = Shares::new(100);
        assert!(shares.try_take(&named("a"), 300));
        assert!(!shares.try_take(&named("b"), 1));
    }

    #[test]
    fn no_number_of_clients_takes_the_reserve() {
        let mut shares = Shares::new(640);
        let address = Holder::at([192, 0, 2, 1].into());
        let admitted = (0..1_000).filter(|name| shares.transfer(None, &named(name), false));
        assert_eq!(admitted.count(), 630);
        assert!(shares.try_take(&address, 1));
        assert!(!shares.transfer(Some(&address), &named("late"), false));
        assert!(shares.transfer(Some(&address), &named("admin"), true));
        assert_eq!(shares.used(), 631);
    }

    #[test]
    fn a_network_of_64_bits_is_one_holder() {
        let at = |text: &str| Holder::at(text.parse().unwrap());
        assert_eq!(at("2001:db8:1:2::1"), at("2001:db8:1:2:3:4:5:6"));
        assert_eq!(at("::ffff:192.0.2.7"), at("192.0.2.7"));
        assert_ne!(at("192.0.2.7"), at("192.0.2.8"));
    }
}
