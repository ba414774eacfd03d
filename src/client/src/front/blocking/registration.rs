//! Registrations of the blocking client.

use std::sync::Arc;
use std::time::Duration;

use super::{Background, Client};
use crate::core::error::{Error, NotSent};
use crate::front::registrations::registration;
use crate::front::state::rosters::RegistrationLost;

impl Client {
    /// Writes a key that exists for as long as this process keeps its [`Registration`]; see [`crate::Client::register`].
    pub fn register(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Register<'_> {
        Register {
            request: self.client.register(key, value),
            background: &self.background,
        }
    }
}

/// The request for a [`Registration`]; see [`crate::Register`].
#[must_use = "a request is sent by `send`"]
#[derive(Debug)]
pub struct Register<'c> {
    request: registration::Register<'c>,
    background: &'c Arc<Background>,
}

impl Register<'_> {
    options! { Register:
        ttl(ttl: Duration);
    }

    /// Writes the key.
    pub fn send(self) -> Result<Registration, Error> {
        Ok(Registration {
            open: Some(self.background.run(self.request.send())??),
            background: Arc::clone(self.background),
        })
    }
}

/// A key that the client's thread keeps alive; see [`crate::Registration`]. Dropping it waits for the key's removal.
#[must_use = "the key is removed when its registration is dropped"]
#[derive(Debug)]
pub struct Registration {
    /// `None` once it is being closed.
    open: Option<registration::Registration>,
    background: Arc<Background>,
}

impl Registration {
    /// Replaces the value; see [`crate::Registration::set`].
    pub fn set(&self, value: impl AsRef<[u8]>) -> Result<(), Error> {
        let open = self.open.as_ref().ok_or(NotSent::Closed)?;
        self.background.run(open.set(value))?
    }

    /// As [`crate::Registration::is_confirmed`].
    pub fn is_confirmed(&self) -> bool {
        self.open.as_ref().is_some_and(registration::Registration::is_confirmed)
    }

    /// As [`crate::Registration::error`].
    pub fn error(&self) -> Option<Error> {
        self.open.as_ref()?.error()
    }

    /// Waits for at most `wait` for a loss that no earlier call has returned; see [`crate::Registration::lost`]. It fails once the client is
    /// closed.
    pub fn lost_within(&self, wait: Duration) -> Result<Option<RegistrationLost>, Error> {
        let open = self.open.as_ref().ok_or(NotSent::Closed)?;
        let waited = async { tokio::time::timeout(wait, open.lost()).await.ok() };
        let lost = self.background.run(waited)?;
        lost.map(|lost| lost.ok_or(NotSent::Closed.into())).transpose()
    }

    /// Removes the key; see [`crate::Registration::close`].
    pub fn close(mut self) -> Result<(), Error> {
        self.remove()
    }

    fn remove(&mut self) -> Result<(), Error> {
        match self.open.take() {
            Some(open) => self.background.run(open.close())?,
            None => Ok(()),
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // A key that cannot be removed expires.
        let _ = self.remove();
    }
}
