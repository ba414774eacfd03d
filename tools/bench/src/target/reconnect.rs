//! Continues a run after a lost connection: operations fail while their server is unavailable, and succeed again when it is back.
//!
//! Until its first loss a generator uses a plain target, which keeps no account of what is in flight, so that a run without a loss pays
//! nothing for this. It then closes all its connections, and goes on with a [cluster target](super::cluster), which connects to each node
//! on another thread. A single server is a cluster of one node. An *outage* lasts from a loss until every key has a server that
//! answers. A server that is back may refuse operations until its shards have leaders, and the outage includes that time.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::cluster::{Cluster, ClusterTarget, Layout, Place, SLOTS, TIMEOUT};
use super::{Completion, Connector, Failure, Outage, Outcome, Request, Target, TargetError, Token};

/// How long an operation takes to fail during an outage. A closed loop would otherwise fail millions a second.
const FAILURE_DELAY: Duration = Duration::from_millis(10);
/// The most outages that are told apart. The last one includes all later ones.
const MAX_OUTAGES: usize = 100;

/// How a run goes on after a loss.
pub struct Recovery {
    cluster: Arc<dyn Cluster>,
    limit: Duration,
}

impl Recovery {
    /// Connects again with `connector`. An outage that is longer than `limit` ends the run.
    pub fn new(connector: Arc<dyn Connector>, limit: Duration) -> Self {
        Self {
            cluster: connector.cluster().unwrap_or_else(|| Arc::new(Standalone(connector))),
            limit,
        }
    }

    /// The target that takes the place of one that has failed with `cause`.
    pub(crate) fn replace(&self, lost: &dyn Target, cause: &TargetError) -> Box<dyn Target> {
        let began = Instant::now();
        Box::new(Reconnecting {
            target: ClusterTarget::disconnected(&self.cluster, &lost.nodes(), lost.connections()),
            first_refusal: lost.first_refusal(),
            limit: self.limit,
            absent_since: Some(began),
            outages: vec![Outage {
                began,
                ended: None,
                cause: cause.to_string(),
            }],
            delayed: VecDeque::new(),
            arrived: Vec::new(),
        })
    }
}

/// A server that has all keys.
struct Standalone(Arc<dyn Connector>);

impl Standalone {
    /// Only a name: the connector resolves the server's address at each attempt.
    const PLACE: Place = Place {
        addr: SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0),
        core: 0,
    };
}

impl Cluster for Standalone {
    fn name(&self) -> String {
        self.0.name()
    }

    fn nodes(&self) -> Vec<SocketAddr> {
        vec![Self::PLACE.addr]
    }

    fn layout(&self, _: SocketAddr) -> Result<Layout, TargetError> {
        Ok(Layout {
            version: 0,
            places: vec![Self::PLACE],
            owner: vec![Some(0); SLOTS],
        })
    }

    fn connect_to(&self, _: Place, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        self.0.connect(connections)
    }
}

struct Reconnecting {
    target: ClusterTarget,
    /// The first refusal that the original target recorded before it lost a connection.
    first_refusal: Option<String>,
    limit: Duration,
    /// The start of the present outage.
    absent_since: Option<Instant>,
    outages: Vec<Outage>,
    /// Failures, with the times at which they are due.
    delayed: VecDeque<(Instant, Completion)>,
    arrived: Vec<Completion>,
}

impl Reconnecting {
    fn begin_outage(&mut self, now: Instant, cause: String) {
        self.absent_since = Some(now);
        match self.outages.get_mut(MAX_OUTAGES - 1) {
            Some(last) => last.ended = None,
            None => self.outages.push(Outage {
                began: now,
                ended: None,
                cause,
            }),
        }
    }
}

impl Target for Reconnecting {
    fn connections(&self) -> usize {
        self.target.connections()
    }

    fn submit(&mut self, connection: usize, token: Token, request: &Request<'_>) -> Result<(), TargetError> {
        self.target.submit(connection, token, request)
    }

    fn flush(&mut self) -> Result<(), TargetError> {
        self.target.flush()
    }

    fn poll(&mut self, wait: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        self.target.poll(wait, &mut self.arrived)?;
        let now = Instant::now();
        if let Some(cause) = self.target.take_loss()
            && self.absent_since.is_none()
        {
            self.begin_outage(now, cause.to_string());
        }
        let mut is_answered = false;
        for completion in self.arrived.drain(..) {
            match completion.outcome {
                Outcome::Failed(Failure::Unavailable) if self.absent_since.is_some() => {
                    self.delayed.push_back((now + FAILURE_DELAY, completion));
                }
                outcome => {
                    if outcome == Outcome::Failed(Failure::Unavailable)
                        && let Some(Outage { ended: Some(ended), .. }) = self.outages.last_mut()
                        && now - *ended < TIMEOUT
                    {
                        *ended = now;
                    }
                    is_answered |= outcome != Outcome::Failed(Failure::ConnectionLost);
                    completions.push(completion);
                }
            }
        }
        let due = self.delayed.iter().take_while(|(at, _)| *at <= now).count();
        completions.extend(self.delayed.drain(..due).map(|(_, completion)| completion));
        let (Some(since), Some(outage)) = (self.absent_since, self.outages.last_mut()) else {
            return Ok(());
        };
        if is_answered && self.target.serves_every_key() {
            self.absent_since = None;
            outage.ended = Some(now);
        } else if now - since > self.limit {
            return Err(outage.error());
        }
        Ok(())
    }

    fn first_refusal(&self) -> Option<String> {
        self.first_refusal.clone().or_else(|| self.target.first_refusal())
    }

    fn outages(&self) -> &[Outage] {
        &self.outages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without a connection, every operation fails as unavailable.
    struct Unreachable;

    impl Connector for Unreachable {
        fn name(&self) -> String {
            "unreachable".to_owned()
        }
        fn connect(&self, _: usize) -> Result<Box<dyn Target>, TargetError> {
            Err(TargetError::Settings(self.name()))
        }
    }

    /// Whether an unavailable operation extends an outage that ended so long ago.
    fn is_extended(age: Duration) -> bool {
        let cluster: Arc<dyn Cluster> = Arc::new(Standalone(Arc::new(Unreachable)));
        let mut target = Reconnecting {
            target: ClusterTarget::disconnected(&cluster, &[], 1),
            first_refusal: None,
            limit: Duration::MAX,
            absent_since: None,
            outages: Vec::new(),
            delayed: VecDeque::new(),
            arrived: Vec::new(),
        };
        target.submit(0, 0, &Request::Delete { key: b"key" }).unwrap();
        let ended = Instant::now().checked_sub(age).unwrap();
        target.outages.push(Outage {
            began: ended,
            ended: Some(ended),
            cause: String::new(),
        });
        target.poll(Duration::ZERO, &mut Vec::new()).unwrap();
        target.outages[0].ended > Some(ended)
    }

    #[test]
    fn an_outage_includes_the_refusals_that_follow_it_but_no_later_ones() {
        assert!(is_extended(Duration::from_millis(1)));
        assert!(!is_extended(TIMEOUT));
    }
}
