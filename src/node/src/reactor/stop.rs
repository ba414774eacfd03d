//! The orderly stop of a core.
//!
//! ```text
//! serving ─▶ handing over ─▶ draining ─▶ closing ─▶ done
//!            leaderships     requests     clients are closed, and acknowledge
//!            move            are refused  their last replies
//! ```
//! In a cache, an [evacuation](super::evacuation) comes first.

use std::time::{Duration, Instant};

use generation_env::CoreId;
use generation_env::types::config::CoreConfig;
use generation_env::types::mesh::MeshMessage;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::close_code;
use generation_quic::Driver;

use super::control::Control;
use super::evacuation::Evacuation;
use crate::frontend::redis::farewell::Farewell;
use crate::service::Service;

/// How often the hand-overs are advanced.
const HAND_OVER_STEP: Duration = Duration::from_millis(5);

/// For how long a node still serves after its hand-overs, so that requests on their way to it are redirected and not cut off.
const HAND_OVER_LINGER: Duration = Duration::from_millis(20);

/// The reason that clients are given.
pub(super) const REASON: &str = "the node is stopping";

#[derive(Debug, Clone, Copy)]
enum Phase {
    Serving,
    HandingOver {
        next_step: Instant,
        /// When it ends unless a leadership is still waited for.
        until: Instant,
        deadline: Instant,
    },
    Draining {
        deadline: Instant,
    },
    Closing {
        deadline: Instant,
    },
}

/// See the module.
#[derive(Debug)]
pub(super) struct Stop {
    phase: Phase,
    /// The longest time of each phase.
    timeout: Duration,
    /// The other cores were notified that this one sends them no more requests.
    is_drained: bool,
    /// Other cores that have yet to say so.
    undrained_cores: CoreId,
    /// Set in a cache, until it is over.
    pub(super) evacuation: Option<Evacuation>,
    pub(super) farewell: Farewell,
}

impl Stop {
    pub(super) fn new(config: &CoreConfig, cores: CoreId) -> Self {
        Self {
            phase: Phase::Serving,
            timeout: config.node_limits.drain,
            evacuation: Evacuation::of(config, cores),
            is_drained: false,
            undrained_cores: cores - 1,
            farewell: Farewell::new(config.peers.limits.suspect_after),
        }
    }

    /// Whether new requests are refused.
    pub(super) const fn refuses(&self) -> bool {
        matches!(self.phase, Phase::Draining { .. } | Phase::Closing { .. })
    }

    /// Whether clients are being closed, and the other nodes have not been told that the last message is out.
    #[inline]
    pub(super) const fn owes_farewell(&self) -> bool {
        matches!(self.phase, Phase::Closing { .. }) && !self.farewell.is_sent()
    }

    /// Another core sends this one no more requests.
    pub(super) const fn core_drained(&mut self) {
        self.undrained_cores = self.undrained_cores.saturating_sub(1);
    }

    pub(super) const fn next_deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::Serving => None,
            Phase::HandingOver { next_step, .. } => Some(next_step),
            Phase::Draining { deadline } | Phase::Closing { deadline } => Some(deadline),
        }
    }

    /// Advances a stop that was asked for.
    #[cold]
    pub(super) fn advance(
        &mut self,
        now: Instant,
        service: &mut Service,
        control: Option<&Control>,
        driver: &mut Driver,
    ) {
        if let (Some(evacuation), Some(control)) = (&mut self.evacuation, control) {
            if !evacuation.advance(now, service, control.context()) {
                return;
            }
            self.evacuation = None;
        }
        let deadline = now + self.timeout;
        if !self.refuses() {
            if control.is_some_and(|control| !self.hand_over(now, || control.hand_over(service, now))) {
                return;
            }
            driver.refuse_new();
            self.phase = Phase::Draining { deadline };
        }
        if !self.is_drained && service.is_mesh_idle() {
            self.is_drained = true;
            service.broadcast(|| MeshMessage::Drained);
        }
        if let Phase::Draining { deadline: end } = self.phase
            && (end <= now || (self.is_drained && service.is_settled()))
        {
            self.phase = Phase::Closing { deadline };
            service.close_all(close_code::SHUTTING_DOWN, REASON);
        }
    }

    /// Whether the core's loop ends.
    pub(super) fn is_done(&self, service: &Service, now: impl FnOnce() -> Instant) -> bool {
        let Phase::Closing { deadline } = self.phase else {
            return false;
        };
        deadline <= now() || (self.undrained_cores == 0 && service.is_empty() && self.farewell.is_confirmed())
    }

    /// Advances the hand-overs by `step`, which returns whether none is left. Returns whether the phase is over.
    fn hand_over(&mut self, now: Instant, step: impl FnOnce() -> bool) -> bool {
        let (until, deadline) = match self.phase {
            Phase::HandingOver { next_step, .. } if now < next_step => return false,
            Phase::HandingOver { until, deadline, .. } => (until, deadline),
            _ => (now + HAND_OVER_LINGER, now + self.timeout),
        };
        let until = if step() { until } else { now + HAND_OVER_LINGER };
        self.phase = Phase::HandingOver {
            next_step: now + HAND_OVER_STEP,
            until,
            deadline,
        };
        now >= until.min(deadline) || active(Mutant::HandOverUnawaited)
    }
}
