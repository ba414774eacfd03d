//! Collections in the blocking client.

use std::time::{Duration, SystemTime};

use generation_proto::collection::Kind;

use super::{Client, Request};
use crate::core::collection::{Collection, CollectionItem};
use crate::core::consistency::Consistency;
use crate::core::error::Error;
use crate::core::reply::WriteReply;
use crate::core::session::SessionToken;
use crate::front::operations::collection::{LoadCollection, ReadCollection};

impl Client {
    /// Reads a collection; see [`crate::Client::collection`].
    pub fn collection<K: AsRef<[u8]>>(&self, key: K) -> Request<'_, ReadCollection<'_, K>> {
        self.request(self.client.collection(key))
    }

    /// Writes a collection; see [`crate::Client::load_collection`].
    pub fn load_collection<'c, K: AsRef<[u8]>>(
        &'c self,
        key: K,
        kind: Kind,
        items: &'c [CollectionItem],
    ) -> Request<'c, LoadCollection<'c, K>> {
        self.request(self.client.load_collection(key, kind, items))
    }
}

impl<K: AsRef<[u8]>> Request<'_, ReadCollection<'_, K>> {
    read_options!(ReadCollection);
    send!(Option<Collection>);

    /// As [`crate::ReadCollection::page`].
    pub fn page(&self, offset: u64, limit: u32) -> Result<Option<Collection>, Error> {
        self.background.run(self.request.page(offset, limit))?
    }

    /// As [`crate::ReadCollection::for_each_page`]. `visit` cannot use a blocking client.
    pub fn for_each_page<E: From<Error>>(
        &self,
        visit: impl FnMut(&Collection) -> Result<(), E>,
    ) -> Result<Option<Collection>, E> {
        self.background
            .run(self.request.for_each_page(visit))
            .map_err(Error::from)?
    }
}

impl<K: AsRef<[u8]>> Request<'_, LoadCollection<'_, K>> {
    options! { LoadCollection:
        timeout(timeout: Duration);
        expires_at(time: SystemTime);
        if_absent();
        if_version(version: u64);
        after(items: u64);
    }
    send!(WriteReply);
}
