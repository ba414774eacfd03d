//! Ordered listings in the blocking client.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;

use super::{Background, Client, next};
use crate::core::consistency::Consistency;
use crate::core::error::Error;
use crate::core::session::SessionToken;
use crate::front::ordered::{OrderedEntry, OrderedPage, OrderedStream};

impl Client {
    /// Lists keys in order; see [`crate::Client::ordered_keys`].
    pub fn ordered_keys(&self) -> OrderedScan {
        OrderedScan {
            background: Arc::clone(&self.background),
            request: self.client.ordered_keys(),
        }
    }

    /// Lists keys and values in order; see [`crate::Client::ordered_entries`].
    pub fn ordered_entries(&self) -> OrderedScan {
        OrderedScan {
            background: Arc::clone(&self.background),
            request: self.client.ordered_entries(),
        }
    }
}

/// A listing of a range of keys in order; see [`crate::OrderedScan`].
#[must_use = "a scan does nothing until a page or an iterator is asked for"]
#[derive(Debug, Clone)]
pub struct OrderedScan {
    background: Arc<Background>,
    request: crate::OrderedScan,
}

impl OrderedScan {
    read_options!(OrderedScan);
    options! { OrderedScan:
        database(database: u8);
        prefix(prefix: impl AsRef<[u8]>);
        start(key: impl AsRef<[u8]>);
        end(key: impl AsRef<[u8]>);
        descending();
        after(key: impl AsRef<[u8]>);
        limit(entries: u64);
    }

    /// Fetches the first entries; see [`crate::OrderedScan::page`].
    pub fn page(&self) -> Result<OrderedPage, Error> {
        self.background.run(self.request.page())?
    }

    /// Returns an iterator over the entries.
    pub fn iter(self) -> OrderedIter {
        OrderedIter {
            stream: self.request.stream(),
            background: self.background,
            is_over: false,
        }
    }
}

/// An iterator over the entries of an ordered listing; see [`OrderedScan::iter`]. It ends after an error.
#[derive(Debug)]
pub struct OrderedIter {
    stream: OrderedStream,
    background: Arc<Background>,
    is_over: bool,
}

impl Iterator for OrderedIter {
    type Item = Result<OrderedEntry, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        next(&self.background, self.stream.next(), &mut self.is_over)
    }
}
