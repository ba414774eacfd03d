//! Redis commands and subscriptions in the blocking client.

use std::sync::Arc;
use std::time::Duration;

use super::{Background, Client, Request};
use crate::core::error::Error;
use crate::front::command::{self, Batch, Command, CommandError, Event, FromValue, ToArg};

impl Background {
    fn finish<T>(&self, work: impl Future<Output = Result<T, CommandError>>) -> Result<T, CommandError> {
        self.run(work).map_err(Error::from)?
    }
}

impl Client {
    /// As [`crate::Client::command`].
    pub fn command(&self, name: impl ToArg) -> Request<'_, command::Request<'_>> {
        self.request(self.client.command(name))
    }

    /// As [`crate::Client::call`].
    pub fn call(&self, command: Command) -> Request<'_, command::Request<'_>> {
        self.request(self.client.call(command))
    }

    /// As [`crate::Client::block`].
    pub fn block(&self, commands: impl IntoIterator<Item = Command>) -> Request<'_, Batch<'_>> {
        self.request(self.client.block(commands))
    }

    /// As [`crate::Client::pipeline`].
    pub fn pipeline(&self, commands: impl IntoIterator<Item = Command>) -> Request<'_, Batch<'_>> {
        self.request(self.client.pipeline(commands))
    }

    /// As [`crate::Client::publish`].
    pub fn publish(&self, channel: impl ToArg, payload: impl ToArg) -> Result<u64, CommandError> {
        self.background.finish(self.client.publish(channel, payload))
    }

    /// As [`crate::Client::subscribe`].
    pub fn subscribe(&self, channel: impl ToArg) -> Result<Subscription, CommandError> {
        self.subscription(self.client.subscribe(channel))
    }

    /// As [`crate::Client::subscribe_pattern`].
    pub fn subscribe_pattern(&self, pattern: impl ToArg) -> Result<Subscription, CommandError> {
        self.subscription(self.client.subscribe_pattern(pattern))
    }

    /// As [`crate::Client::subscribe_with`].
    pub fn subscribe_with(&self, command: Command) -> Result<Subscription, CommandError> {
        self.subscription(self.client.subscribe_with(command))
    }

    fn subscription(
        &self,
        start: impl Future<Output = Result<command::Subscription, CommandError>>,
    ) -> Result<Subscription, CommandError> {
        Ok(Subscription {
            events: self.background.finish(start)?,
            background: Arc::clone(&self.background),
        })
    }
}

macro_rules! methods {
    ($of:ty, $path:literal: $($name:ident($kind:ty)),+) => {
        impl Request<'_, $of> {
            $(
                #[doc = concat!("As [`crate::command::", $path, "::", stringify!($name), "`].")]
                pub fn $name(self, $name: $kind) -> Self {
                    Self { request: self.request.$name($name), ..self }
                }
            )+

            /// Sends it, and converts its reply.
            pub fn fetch<T: FromValue>(self) -> Result<T, CommandError> {
                self.background.finish(self.request.fetch())
            }

            /// Sends it, and ignores a reply that has no error.
            pub fn run(self) -> Result<(), CommandError> {
                self.fetch()
            }
        }
    };
}

methods!(command::Request<'_>, "Request": timeout(Duration), key(impl ToArg), arg(impl ToArg), args(impl IntoIterator<Item = impl ToArg>));
methods!(Batch<'_>, "Batch": timeout(Duration));

/// The messages of some channels; see [`crate::command::Subscription`].
#[derive(Debug)]
pub struct Subscription {
    events: command::Subscription,
    background: Arc<Background>,
}

impl Subscription {
    /// Waits for the next event.
    pub fn recv(&mut self) -> Result<Event, CommandError> {
        self.background.finish(self.events.recv())
    }

    /// The same, for at most `timeout`.
    pub fn recv_timeout(&mut self, timeout: Duration) -> Result<Option<Event>, CommandError> {
        self.background
            .finish(async { tokio::time::timeout(timeout, self.events.recv()).await.ok().transpose() })
    }
}
