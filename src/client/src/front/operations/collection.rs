//! Reads a collection in pages, and writes one in parts.

use std::future::IntoFuture;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use generation_proto::collection::{Item, ItemPage, Items, Kind, Load, Loaded, Query, QueryReply, Resume};
use generation_proto::reply::ReplyError;
use generation_proto::txn::Expiry;
use generation_proto::{Operation, Status};
use tokio::time::{Instant, sleep};

use super::staging::{self, Staging};
use super::transaction::write;
use super::upload;
use crate::core::collection::{Collection, CollectionItem, parts};
use crate::core::consistency::Consistency;
use crate::core::error::{Error, NotSent, Rejected};
use crate::core::reply::WriteReply;
use crate::core::session::SessionToken;
use crate::core::transaction::Condition;
use crate::front::connections::answer::Answer;
use crate::front::handle::Client;
use crate::front::requests::attempt::To;
use crate::front::requests::dispatch::check_key;
use crate::front::requests::options::{Sending, common_options, in_database, read_options};
use crate::front::requests::pieces;
use crate::front::routing::placement::Route;

/// How often a read of a whole collection begins before it gives up.
const READ_ATTEMPTS: u32 = 8;

/// The pause before a part that was not executed is sent again.
const RESEND_PAUSE: Duration = Duration::from_millis(10);

/// The longest part that is tried in one frame, in bytes. No node's limit on values reaches 16 MiB.
const FRAMED_BYTES: usize = 17 << 20;

/// A read of a collection; see [`Client::collection`]. The timeout applies to each page.
#[must_use = "a request is sent when it is awaited"]
#[derive(Debug)]
pub struct ReadCollection<'c, K> {
    client: &'c Client,
    key: K,
    consistency: Option<Consistency>,
    timeout: Option<Duration>,
}

impl<'c, K: AsRef<[u8]>> ReadCollection<'c, K> {
    pub(crate) const fn new(client: &'c Client, key: K) -> Self {
        Self {
            client,
            key,
            consistency: None,
            timeout: None,
        }
    }

    common_options!();
    read_options!();

    /// Reads all items of one version. `None`: the key is absent.
    pub async fn send(self) -> Result<Option<Collection>, Error> {
        let mut items = Vec::new();
        let mut has_expiring_fields = false;
        let gather = |page: &Collection| {
            items.truncate(page.offset as usize);
            has_expiring_fields = page.has_expiring_fields || (has_expiring_fields && page.offset > 0);
            items.extend_from_slice(&page.items);
            Ok::<_, Error>(())
        };
        let last = self.for_each_page(gather).await?;
        Ok(last.map(|last| Collection {
            items,
            offset: 0,
            has_expiring_fields,
            ..last
        }))
    }

    /// Passes the pages of one version to `visit`, and returns the last. `None`: the key is absent.
    ///
    /// The node retains that version while it is being read. If it is lost, for instance in a failover, the read begins again: a page
    /// with offset 0 voids those before it, and so does the result `None`.
    pub async fn for_each_page<E: From<Error>>(
        &self,
        mut visit: impl FnMut(&Collection) -> Result<(), E>,
    ) -> Result<Option<Collection>, E> {
        let mut resume = Resume::default();
        let mut attempts = 1;
        let mut consistency = Some(self.wanted());
        loop {
            match self.query(resume, u32::MAX, consistency).await {
                Ok(Some(page)) => {
                    visit(&page)?;
                    let (version, Some(skip)) = (page.meta.version, page.next) else {
                        return Ok(Some(page));
                    };
                    resume = Resume { version, skip };
                }
                Err(Error::Rejected(Rejected::ConditionFailed { .. })) if attempts < READ_ATTEMPTS => {
                    // The pages may have gone to different replicas, of which only one retains the version. The leader gets them all.
                    (resume, attempts, consistency) = (Resume::default(), attempts + 1, None);
                }
                Err(Error::Rejected(Rejected::ConditionFailed { .. })) => {
                    return Err(Error::from(NotSent::Conflict { attempts }).into());
                }
                result => return Ok(result?),
            }
        }
    }

    /// Reads up to `limit` items from `offset` on, and about 256 KiB at most. Each call reads the version that is current.
    pub async fn page(&self, offset: u64, limit: u32) -> Result<Option<Collection>, Error> {
        let resume = Resume {
            version: 0,
            skip: offset,
        };
        // The highest limit would make the node retain the version.
        self.query(resume, limit.clamp(1, u32::MAX - 1), Some(self.wanted()))
            .await
    }

    fn wanted(&self) -> &Consistency {
        self.consistency
            .as_ref()
            .unwrap_or(&self.client.inner.settings.consistency)
    }

    async fn query(
        &self,
        resume: Resume,
        limit: u32,
        consistency: Option<&Consistency>,
    ) -> Result<Option<Collection>, Error> {
        let inner = &self.client.inner;
        let key = self.key.as_ref();
        check_key(key)?;
        let program = Query::with_expiries(Query::items(limit), true);
        let mut buffer = Vec::new();
        let mut query = Query::new([key], &program, &mut buffer);
        query.resume = resume;
        let send = |route: Route, timeout| {
            let to = To::Shard(route.shard);
            let options = in_database(route.database);
            inner.call(to, Operation::Query(query), options, consistency, timeout)
        };
        let answer = match inner.routed((self.client.database, key), self.timeout, send).await {
            Err(error) if pieces::is_too_long(&error) => return Box::pin(self.long_item(resume, consistency)).await,
            answer => answer?,
        };
        let page = answer.found.then(|| decode(&answer, resume.skip));
        page.transpose().map_err(|error| answer.malformed(&error))
    }

    /// Reads the key as a string, which may be longer than a frame. Returns it with its expiry.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    pub async fn string(self) -> Result<Option<(Bytes, Option<u64>, crate::Meta)>, Error> {
        let name = (self.client.database, self.key.as_ref());
        let start = Resume {
            version: 0,
            skip: u64::MAX,
        };
        let found = pieces::read(
            &self.client.inner,
            name,
            (start, false),
            (Some(&Consistency::Linearizable), self.timeout),
        )
        .await?;
        Ok(found.map(|(answer, value)| (value, answer.expires_at_ms, answer.meta)))
    }

    /// The page with only an item that no frame holds.
    async fn long_item(&self, resume: Resume, consistency: Option<&Consistency>) -> Result<Option<Collection>, Error> {
        let name = (self.client.database, self.key.as_ref());
        let Some((answer, bytes)) =
            pieces::read(&self.client.inner, name, (resume, true), (consistency, self.timeout)).await?
        else {
            return Ok(None);
        };
        let page = page_of(&answer, &bytes, resume.skip).map_err(|error| answer.malformed(&error))?;
        let next = Some(resume.skip + 1).filter(|next| *next < page.total);
        Ok(Some(Collection { next, ..page }))
    }
}

impl<'c, K: AsRef<[u8]> + Send + Sync + 'c> IntoFuture for ReadCollection<'c, K> {
    type Output = Result<Option<Collection>, Error>;
    type IntoFuture = Sending<'c, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

fn decode(answer: &Answer, offset: u64) -> Result<Collection, ReplyError> {
    let body = answer.value();
    let reply = QueryReply::decode(&body)?;
    if reply.next.is_some_and(|next| next <= offset) {
        return Err(ReplyError("items"));
    }
    let page = page_of(answer, &body.slice_ref(reply.bytes), offset)?;
    Ok(Collection {
        next: reply.next,
        ..page
    })
}

/// The page in these bytes, as if it were the last.
fn page_of(answer: &Answer, bytes: &Bytes, offset: u64) -> Result<Collection, ReplyError> {
    let page = ItemPage::decode(bytes)?;
    let items = CollectionItem::decode_all(&bytes.slice_ref(page.items.bytes()));
    Ok(Collection {
        kind: page.kind,
        items: items.ok_or(ReplyError("items"))?,
        offset,
        total: page.total,
        len: page.len,
        has_expiring_fields: page.items.have_expiries(),
        next: None,
        expires_at_ms: answer.expires_at_ms,
        meta: answer.meta,
    })
}

/// A write of a collection; see [`Client::load_collection`]. The timeout applies to each part.
#[must_use = "a request is sent when it is awaited"]
#[derive(Debug)]
pub struct LoadCollection<'c, K> {
    client: &'c Client,
    key: K,
    kind: Kind,
    items: &'c [CollectionItem],
    offset: u64,
    expires_at_ms: u64,
    if_absent: bool,
    if_version: Option<u64>,
    is_string: bool,
    is_pinned: bool,
    timeout: Option<Duration>,
}

impl<'c, K: AsRef<[u8]>> LoadCollection<'c, K> {
    pub(crate) const fn new(client: &'c Client, key: K, kind: Kind, items: &'c [CollectionItem]) -> Self {
        Self {
            client,
            key,
            kind,
            items,
            offset: 0,
            expires_at_ms: 0,
            if_absent: false,
            if_version: None,
            is_string: false,
            is_pinned: false,
            timeout: None,
        }
    }

    /// A write of a string, which may be longer than a frame. [`Self::send_part`] takes it as the value of the only item.
    pub(super) fn of_string(client: &'c Client, key: K, is_pinned: bool) -> Self {
        Self {
            is_string: true,
            is_pinned,
            ..Self::new(client, key, Kind::List, &[])
        }
    }

    common_options!();

    /// Sets the expiry to a time on the clock of the shard's leader. A time in the past deletes the key.
    pub fn expires_at(mut self, time: SystemTime) -> Self {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        self.expires_at_ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX).max(1);
        self
    }

    /// Writes only if the key is absent; else [`Rejected::Present`].
    pub const fn if_absent(mut self) -> Self {
        (self.if_absent, self.if_version) = (true, None);
        self
    }

    /// Writes only if the key has this version (0: only if it is absent); else [`Rejected::ConditionFailed`]. The version of a collection
    /// that was read is in its `meta`.
    ///
    /// Such a write is atomic at any size. It takes two more requests, and goes through a temporary key that begins with this key.
    pub const fn if_version(mut self, version: u64) -> Self {
        (self.if_absent, self.if_version) = (false, Some(version));
        self
    }

    /// Continues a collection of which earlier requests have written `items` items, with the same expiry.
    pub const fn after(mut self, items: u64) -> Self {
        self.offset = items;
        self
    }

    /// Writes the value of its only item as a string, which may be longer than a frame.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    pub const fn string(mut self, is_pinned: bool) -> Self {
        (self.is_string, self.is_pinned) = (true, is_pinned);
        self
    }

    /// Writes nothing, and returns whether the key could get a value that is longer than a frame.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    pub async fn may_be_long(&self) -> Result<bool, Error> {
        upload::are_taken(self.client, self.load(0, Items::default())).await
    }

    fn load<'a>(&'a self, offset: u64, items: Items<'a>) -> Load<'a> {
        Load {
            key: self.key.as_ref(),
            kind: self.kind,
            offset,
            expires_at_ms: self.expires_at_ms,
            if_absent: self.if_absent && offset == 0,
            is_piece: false,
            is_string: self.is_string,
            is_pinned: self.is_pinned,
            items,
        }
    }

    /// Sends the parts one after the other, and returns the reply to the last. After an error the earlier parts stay written.
    pub async fn send(self) -> Result<WriteReply, Error> {
        check_key(self.key.as_ref())?;
        match self.if_version {
            Some(version) => Box::pin(self.send_staged(version)).await,
            None => self.send_parts().await,
        }
    }

    async fn send_staged(&self, version: u64) -> Result<WriteReply, Error> {
        if self.offset != 0 {
            let reason = "`if_version` replaces the whole collection, so it cannot be combined with `after`";
            return Err(Rejected::InvalidArgument(reason.to_owned()).into());
        }
        let key = self.key.as_ref();
        let conditions = [Condition::version(version)];
        let (_, now_ms) = staging::check(self.client, key, &conditions, self.timeout).await?;
        let staging = Staging::new(self.client, key, now_ms);
        let parts = LoadCollection {
            timeout: self.timeout,
            ..LoadCollection::new(&staging.client, &staging.key, self.kind, self.items)
        };
        let staged = parts.expires_at(staging.expires_at).send_parts().await;
        // Only the staging key may have been written.
        staged.map_err(Error::without_effect)?;
        let expiry = (self.expires_at_ms != 0).then_some(Expiry::At(self.expires_at_ms));
        staging.commit(&conditions, expiry, self.timeout).await
    }

    async fn send_parts(&self) -> Result<WriteReply, Error> {
        let mut offset = self.offset;
        let mut last = None;
        for part in parts(self.items) {
            let items: Vec<Item<'_>> = part
                .iter()
                .map(|item| (&item.name[..], &item.value[..], item.expires_at_ms))
                .collect();
            last = Some(self.send_part(offset, &items).await?);
            offset += part.len() as u64;
        }
        last.ok_or_else(|| Rejected::InvalidArgument("a collection has at least one item".to_owned()).into())
    }

    /// Sends a part in one frame, or in pieces if no frame holds it. `timeout` is what is left for the frame.
    async fn deliver(&self, offset: u64, items: &[Item<'_>], timeout: Option<Duration>) -> Result<Answer, Error> {
        let client = self.client;
        let len = upload::encoded_len(items);
        let mut refusal = None;
        if len <= FRAMED_BYTES {
            let encoded = upload::encode(items, 0..len);
            let items = Items::new(&encoded).expect("invariant: they were encoded here");
            let operation = Operation::Load(self.load(offset, items));
            let send = |route, timeout| write(client, route, &operation, None, timeout);
            let name = (client.database, self.key.as_ref());
            match client.inner.routed(name, timeout, send).await {
                Err(error @ Error::Rejected(Rejected::ValueTooLarge { .. })) => refusal = Some(error),
                answer => return answer,
            }
        }
        let load = self.load(offset, Items::default());
        match Box::pin(upload::load(client, load, items, self.timeout)).await {
            // The cluster limits the length of values.
            Err(Error::Rejected(Rejected::Other { .. })) => Err(refusal.unwrap_or_else(|| {
                let limit = client.inner.connections.limits().0.max_value_len;
                Rejected::ValueTooLarge { len, limit }.into()
            })),
            answer => answer,
        }
    }

    /// Writes the items from `offset` on with one load.
    pub(super) async fn send_part(&self, offset: u64, items: &[Item<'_>]) -> Result<WriteReply, Error> {
        let deadline = Instant::now() + self.client.inner.allowed(self.timeout);
        let mut timeout = self.timeout;
        loop {
            let answer = self.deliver(offset, items, timeout).await?;
            let body = answer.body();
            let meta = answer.meta;
            return match Loaded::decode(&body).map_err(|error| answer.malformed(&error))? {
                Loaded::Done => Ok(WriteReply {
                    found: true,
                    counter: 0,
                    expires_at_ms: Some(self.expires_at_ms).filter(|at_ms| *at_ms != 0),
                    meta,
                }),
                Loaded::Present => Err(Rejected::Present.into()),
                Loaded::OutOfMemory => Err(Rejected::OutOfMemory.into()),
                Loaded::Refused(reason) => Err(Rejected::InvalidArgument(reason.to_owned()).into()),
                Loaded::Again if Instant::now() + RESEND_PAUSE * 2 < deadline => {
                    sleep(RESEND_PAUSE).await;
                    timeout = Some(deadline.saturating_duration_since(Instant::now()));
                    continue;
                }
                Loaded::Again => Err(NotSent::Other {
                    peer: answer.peer().to_owned(),
                    code: Status::Busy.code(),
                    message: "the shard's leader did not execute the write; try again".to_owned(),
                }
                .into()),
            };
        }
    }
}

impl<'c, K: AsRef<[u8]> + Send + Sync + 'c> IntoFuture for LoadCollection<'c, K> {
    type Output = Result<WriteReply, Error>;
    type IntoFuture = Sending<'c, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
