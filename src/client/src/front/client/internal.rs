//! The methods of [`Client`] and its builder that only Generation's own tools call. They need the feature `internal`.

use std::time::Duration;

use bytes::Bytes;
use generation_proto::backup::Backup;
use generation_proto::{Operation, RequestOptions};

use super::ClientBuilder;
use crate::core::error::{ConnectError, Error};
use crate::core::reply::Meta;
use crate::front::handle::Client;
use crate::front::requests::attempt::{To, request_len};

#[doc(hidden)]
impl Client {
    /// Makes one attempt at a [`Backup::ImportOrder`] with a page of encoded keys, and returns the body of the reply.
    pub async fn ask_backup_with_keys(
        &self,
        node: u64,
        request: Backup,
        page: &[u8],
        timeout: Duration,
    ) -> Result<Bytes, Error> {
        let inner = &self.inner;
        let to = To::Node(node);
        let operation = Operation::Backup(request);
        let target = inner.target(to, operation.opcode(), 0)?;
        let len = request_len(&operation) + page.len();
        let options = RequestOptions::default();
        let deadline = tokio::time::Instant::now() + timeout;
        let attempt = inner.attempt_with(to, target, operation, page, len, options, (deadline, deadline), timeout);
        Ok(attempt.await.map_err(|failure| failure.error)?.body())
    }

    /// Where the databases' keys are, as of the latest [map](Client::map).
    pub fn placement(&self) -> generation_proto::placement::Placement {
        self.inner.placement()
    }

    /// Sends a raw request to the leader of `shard`, without a session or the near cache, and returns the reply.
    pub async fn ask_shard(
        &self,
        shard: u16,
        operation: Operation<'_>,
        options: RequestOptions,
    ) -> Result<(Meta, Bytes), Error> {
        let answer = self
            .inner
            .call(To::Shard(shard), operation, options, None, None)
            .await?;
        Ok((answer.meta, answer.body()))
    }

    /// Sends a procedure's program to the leader of `slot`, without a session, and returns the body of the reply.
    pub async fn ask_procedure(&self, (database, slot): (u8, u16), program: &[u8]) -> Result<Bytes, Error> {
        let procedure = generation_proto::procedure::Procedure {
            slot: Some(slot),
            databases: 1 << database,
            program,
            caller: &[],
        };
        self.inner.wait_for_map(None).await?;
        let shard = self.inner.read_routes().shard_of_slot(slot);
        let answer = self.ask_shard(shard, Operation::Job(procedure), RequestOptions::default());
        Ok(answer.await?.1)
    }

    /// Waits until the map shows every split that a reply reflects.
    pub async fn catch_up_with(&self, meta: &Meta) -> Result<(), Error> {
        self.inner.catch_up_with(meta, None).await
    }
}

#[doc(hidden)]
impl ClientBuilder {
    /// Connects to the node at the seed, even if it was removed from its cluster, and returns its id.
    pub async fn connect_to_seed(self) -> Result<(Client, u64), ConnectError> {
        let client = self.open(true).await?;
        let node = client.inner.seeds.answered();
        Ok((client, node))
    }
}
