//! The client of commands that send many requests.

use std::time::Duration;

use generation_client::{Client, RetryPolicy};

use crate::Failure;
use crate::connection::Connection;

/// Options of bulk commands.
#[derive(Debug, clap::Args)]
pub(crate) struct Bulk {
    /// The value of `--timeout`.
    #[arg(from_global)]
    pub(crate) timeout: Duration,
}

impl Bulk {
    /// Connects with a client that retries each request, such as one answered `Busy`, until its timeout.
    pub(crate) async fn connect(&self, connection: &Connection) -> Result<Client, Failure> {
        let client = Client::builder()
            .config(connection.config()?)
            .name(concat!("generation-cli/", env!("CARGO_PKG_VERSION")))
            .timeout(self.timeout)
            .connect_timeout(self.timeout.min(Duration::from_secs(3)))
            .retry(retry_policy())
            .connect()
            .await?;
        connection.require_cluster(client).await
    }
}

/// The default policy without its retry budget. The budget keeps a service's retries from multiplying its load. A bulk command has
/// a fixed number of requests in flight, so backoff already bounds its load, and a budget would only end it early.
fn retry_policy() -> RetryPolicy {
    RetryPolicy {
        budget_percent: u32::MAX,
        budget_capacity: u32::MAX,
        ..RetryPolicy::default()
    }
}

#[cfg(test)]
mod tests {
    use generation_client::NotSent;
    use generation_client::core::retry::{Attempts, Budget};

    use super::*;

    #[test]
    fn busy_is_retried_until_the_timeout_however_often_it_happens() {
        let policy = retry_policy();
        let timeout = Duration::from_mins(2);
        let budget = Budget::new(&policy);
        let retry_after = Duration::from_millis(10);
        let peer = String::new();
        let busy = NotSent::Busy { peer, retry_after }.into();
        for request in 0..100 {
            budget.deposit();
            let mut attempts = Attempts::new(timeout, false);
            let mut now = Duration::ZERO;
            while let Some(delay) = attempts.after(&busy, false, now, &policy, &budget, request) {
                assert!(delay >= retry_after);
                now += delay;
            }
            assert!(
                now + retry_after + policy.max_backoff >= timeout,
                "request {request} gave up after {now:?}"
            );
        }
    }
}
