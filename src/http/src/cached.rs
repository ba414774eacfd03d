//! A result that is computed at most once in a period, however many ask.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

/// See the module. Clones share the result.
#[derive(Debug, Clone)]
pub(crate) struct Cached<T> {
    lifetime: Duration,
    latest: Arc<Mutex<Option<(Instant, T)>>>,
}

impl<T: Clone + Send + 'static> Cached<T> {
    pub(crate) fn new(lifetime: Duration) -> Self {
        Self {
            lifetime,
            latest: Arc::default(),
        }
    }

    /// The latest result, or that of `compute`. It runs to its end even if the client hangs up, which would otherwise defeat the limit.
    pub(crate) async fn get(&self, compute: impl Future<Output = T> + Send + 'static) -> T {
        let mut latest = Arc::clone(&self.latest).lock_owned().await;
        if let Some((_, value)) = latest.as_ref().filter(|(at, _)| at.elapsed() < self.lifetime) {
            return value.clone();
        }
        let task = tokio::spawn(async move {
            let value = compute.await;
            *latest = Some((Instant::now(), value.clone()));
            value
        });
        match task.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(value) => value,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and drops this task too.
            Err(Err(_)) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_client_that_hangs_up_does_not_cause_another_computation() {
        let cached = Cached::new(Duration::from_hours(1));
        assert_eq!(cached.get(async { 1 }).now_or_never(), None);
        assert_eq!(cached.get(async { 2 }).await, 1);
        let expired = Cached::new(Duration::ZERO);
        assert_eq!((expired.get(async { 1 }).await, expired.get(async { 2 }).await), (1, 2));
    }
}
