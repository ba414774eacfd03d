//! Subscriptions to channels. A task fetches messages while its queue has room, and subscribes again after a loss.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use tokio::sync::{mpsc, oneshot};

use super::call::{Call, malformed, may_pass};
use crate::core::command::{Command, CommandError, ToArg, Value, is_one_of};
use crate::core::error::{Error, NotSent, Rejected};
use crate::core::retry::jittered;
use crate::core::retryable::Retryable as _;
use crate::front::handle::Client;
use crate::front::runtime::lifetime::AbortOnDrop;

/// Replies of the node that wait for the consumer. Each has up to 256 KiB of messages, or ends a longer message.
const QUEUED_REPLIES: usize = 16;

/// The longest pause before subscribing again.
const PAUSE: Duration = Duration::from_millis(100);

type Events = Result<Vec<Event>, CommandError>;

/// A published message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Message {
    /// The channel on which it was published.
    pub channel: Bytes,
    /// Its bytes.
    pub payload: Bytes,
}

/// What a subscription yields.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A message.
    Message(Message),
    /// The subscription was interrupted and is in force again. Messages in between may have been missed.
    Missed,
}

/// The messages of some channels; see [`Client::subscribe`]. It ends after an error, and dropping it unsubscribes.
pub struct Subscription {
    ready: std::vec::IntoIter<Event>,
    queue: mpsc::Receiver<Events>,
    _task: AbortOnDrop,
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription").finish_non_exhaustive()
    }
}

impl Client {
    /// Publishes a message, and returns how many subscribers got it. It is never published twice, and may end in doubt.
    pub async fn publish(&self, channel: impl ToArg, payload: impl ToArg) -> Result<u64, CommandError> {
        self.without_sessions()
            .command("PUBLISH")
            .key(channel)
            .arg(payload)
            .fetch()
            .await
    }

    /// Subscribes to a channel. Every message that is published after this returns is yielded, or else [`Event::Missed`].
    pub async fn subscribe(&self, channel: impl ToArg) -> Result<Subscription, CommandError> {
        self.subscribe_with(Command::new("SUBSCRIBE").key(channel)).await
    }

    /// Subscribes to the channels that match a glob pattern, such as `news:*`.
    pub async fn subscribe_pattern(&self, pattern: impl ToArg) -> Result<Subscription, CommandError> {
        self.subscribe_with(Command::new("PSUBSCRIBE").key(pattern)).await
    }

    /// Subscribes by `SUBSCRIBE`, `PSUBSCRIBE` or `SSUBSCRIBE`, with any number of channels or patterns.
    pub async fn subscribe_with(&self, command: Command) -> Result<Subscription, CommandError> {
        if !is_one_of(command.name(), &["subscribe", "psubscribe", "ssubscribe"]) {
            let message = "`subscribe_with` takes SUBSCRIBE, PSUBSCRIBE or SSUBSCRIBE".to_owned();
            return Err(Error::from(Rejected::InvalidArgument(message)).into());
        }
        let (sender, mut queue) = mpsc::channel(QUEUED_REPLIES);
        let (confirm, confirmed) = oneshot::channel();
        let listener = Listener {
            client: self.without_sessions(),
            command,
            sender,
            confirm: Some(confirm),
        };
        let task = AbortOnDrop(tokio::spawn(listener.run()));
        if confirmed.await.is_err() {
            let error = queue.recv().await.and_then(Result::err);
            return Err(error.unwrap_or_else(|| Error::from(NotSent::Closed).into()));
        }
        Ok(Subscription {
            ready: Vec::new().into_iter(),
            queue,
            _task: task,
        })
    }

    fn without_sessions(&self) -> Self {
        Self {
            sessions: None,
            ..self.clone()
        }
    }
}

impl Subscription {
    /// Waits for the next event. Dropping the future loses none.
    pub async fn recv(&mut self) -> Result<Event, CommandError> {
        let event = futures_util::StreamExt::next(self).await;
        event.unwrap_or_else(|| Err(Error::from(NotSent::Closed).into()))
    }
}

impl Stream for Subscription {
    type Item = Result<Event, CommandError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ready.len() == 0 {
            self.ready = std::task::ready!(self.queue.poll_recv(cx)?)
                .unwrap_or_default()
                .into_iter();
        }
        Poll::Ready(self.ready.next().map(Ok))
    }
}

/// The task of a subscription.
struct Listener {
    client: Client,
    command: Command,
    sender: mpsc::Sender<Events>,
    /// Taken when the subscription is first in force.
    confirm: Option<oneshot::Sender<()>>,
}

impl Listener {
    async fn run(mut self) {
        let mut commands = Vec::new();
        let closed = self.client.inner.closing.raised();
        self.command.encode(&mut commands);
        let listening = async {
            loop {
                let Err(error) = self.listen(&commands).await;
                if self.confirm.is_some() || !is_transient(&error) {
                    return error;
                }
                tokio::time::sleep(jittered(PAUSE, self.client.inner.random())).await;
            }
        };
        let error = tokio::select! {
            error = listening => error,
            () = closed => Error::from(NotSent::Closed).into(),
        };
        drop(self.sender.send(Err(error)).await);
    }

    /// Subscribes, and passes messages on until that exchange ends.
    async fn listen(&mut self, commands: &[u8]) -> Result<std::convert::Infallible, CommandError> {
        let mut call = Call::new(&self.client, commands, 0, self.command.first_key(), None).await?;
        let mut is_confirmed = false;
        loop {
            call.advance().await?;
            let is_open = call.exchange.is_open();
            let reply = call.exchange.reply();
            let mut rest = &reply[..];
            let mut events = Vec::new();
            while let Some(value) = Value::take(&mut rest).map_err(|error| malformed(commands, error))? {
                match value.convert()? {
                    Value::Array(items) if is_open => events.extend(message(&items)),
                    reply => {
                        return Err(CommandError::Type {
                            expected: "Subscription",
                            reply,
                        });
                    }
                }
                if !std::mem::replace(&mut is_confirmed, true) {
                    match self.confirm.take() {
                        Some(confirm) => _ = confirm.send(()),
                        None => events.insert(0, Event::Missed),
                    }
                }
            }
            let read = reply.len() - rest.len();
            reply.drain(..read);
            if !events.is_empty() {
                let sent = self.sender.send(Ok(events)).await;
                sent.map_err(|_| Error::from(NotSent::Closed))?;
            }
        }
    }
}

/// The message that a push is. A confirmation ends with a count instead.
fn message(push: &[Value]) -> Option<Event> {
    let [_, .., Value::Bytes(channel), Value::Bytes(payload)] = push else {
        return None;
    };
    Some(Event::Message(Message {
        channel: channel.clone(),
        payload: payload.clone(),
    }))
}

/// Whether a command may succeed later, because its error may be that of an outage.
pub(in crate::front) fn is_transient(error: &CommandError) -> bool {
    match error {
        CommandError::Server(error) => error.is_retryable(),
        CommandError::Request(error) => may_pass(error),
        CommandError::Type { .. } => false,
    }
}
