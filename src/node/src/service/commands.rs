//! Hands the [commands](generation_proto::command) of native clients to the core's gateway, and their replies back.
//!
//! Such a request is neither dispatched nor counted. The requests that the gateway makes of it are, under its client's identity.

use std::net::SocketAddr;

use generation_env::types::origin::ChannelRef;
use generation_proto::frame::HEADER_LEN;
use generation_proto::reply::{META_LEN, ReplyWriter};
use generation_proto::{Opcode, ReplyMeta, ReplyOptions, Status};

use super::Service;
use super::clients::{ClientId, Frontend};
use super::inbox::CommandRequest;

impl Service {
    /// Whether commands have been submitted.
    #[inline]
    pub(crate) fn has_commands(&self) -> bool {
        self.inbox.has_commands()
    }

    /// Takes the next command, with its client. Admission answers those of a client that has not been greeted.
    pub(crate) fn next_command(&mut self) -> Option<(ClientId, CommandRequest)> {
        loop {
            let request = self.inbox.next_command()?;
            match self.replies.channels().get(request.channel).map(super::Channel::client) {
                Some(client) if self.is_greeted(client) => return Some((client, request)),
                _ => self.inbox.add(request.channel, request.frame, request.arrival, None),
            }
        }
    }

    /// Leaves the commands to admission, which refuses them. It is for a core without a gateway.
    #[cold]
    pub(crate) fn pass_commands(&mut self) {
        while let Some(request) = self.inbox.next_command() {
            self.inbox.add(request.channel, request.frame, request.arrival, None);
        }
    }

    /// Whether a client may name the owner of an idempotency key.
    pub(crate) fn may_use_idempotency(&self, client: ClientId) -> bool {
        self.is_administrator(client)
            || self
                .clients
                .get(client)
                .is_some_and(|client| client.frontend == Frontend::Bridge)
    }

    /// Connects a client of the gateway that acts for this one, with its credentials. The error is the reason for refusing it.
    pub(crate) fn connect_proxy(&mut self, client: ClientId) -> Result<(ClientId, SocketAddr), String> {
        let found = self.clients.get(client).ok_or("the connection is closed")?;
        let remote = found.remote;
        let is_sticky = found.is_sticky;
        let passport = found
            .principal
            .passport()
            .ok_or("the client's credentials have ended")?;
        let proxy = self.adopt(&passport, remote)?;
        if let Some(found) = self.clients.get_mut(proxy) {
            (found.is_proxy, found.is_sticky) = (true, is_sticky);
        }
        Ok((proxy, remote))
    }

    /// Whether a client is connected, and its credentials have not ended.
    pub(crate) fn has_credentials(&self, client: ClientId) -> bool {
        let client = self.clients.get(client);
        client.is_some_and(|client| client.principal.ended.is_none())
    }

    /// Whether a channel has so much output that it should get little more.
    pub(crate) fn is_full(&self, channel: ChannelRef) -> bool {
        self.replies.channels().is_full(channel)
    }

    /// Answers a command. `meta` has its status, and what its shard has said. The body is given in two parts.
    pub(crate) fn answer_command(
        &mut self,
        channel: ChannelRef,
        id: u64,
        meta: ReplyMeta,
        options: ReplyOptions<'_>,
        [head, rest]: [&[u8]; 2],
    ) {
        let ReplyMeta {
            server_time_ms,
            map_epoch,
            ..
        } = self.replies.meta(Status::Ok);
        let meta = ReplyMeta {
            server_time_ms,
            map_epoch,
            ..meta
        };
        let len_bytes = HEADER_LEN + META_LEN + head.len() + rest.len();
        if let Some(output) = self.replies.channels_mut().reply_uncounted(channel, len_bytes) {
            output.reserve(len_bytes);
            let writer = ReplyWriter::begin(output, Opcode::Job.code(), id, &meta, &options);
            output.extend_from_slice(head);
            output.extend_from_slice(rest);
            writer.end(output);
        }
    }
}
