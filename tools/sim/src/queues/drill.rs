//! Three clients block on one list in turn, through any nodes. The first goes away, and then two elements are pushed.

use std::time::{Duration, Instant};

use super::caller::{Answer, Caller, jobs_in, words};
use crate::dice::Dice;
use crate::resp::Resp;
use crate::sim::Sim;

/// The least time between two steps.
const STEP: Duration = Duration::from_millis(700);

/// How soon after the push most clients must have their element. One that polled would take longer.
const PROMPT: Duration = Duration::from_millis(250);

/// The links that the push, its commit, the wake-up, the pop, its commit and its reply cross, one after the other.
const HOPS: u32 = 10;

/// Callers, in the order in which they act.
const LEAVER: usize = 0;
const FIRST: usize = 1;
const SECOND: usize = 2;
const PUSHER: usize = 3;

#[derive(Debug)]
pub(super) struct Drill {
    key: String,
    callers: [Caller; 4],
    /// How many callers have acted.
    acted: usize,
    /// When the next one acts, once the last one's command is on its way.
    next_at: Option<Instant>,
    pushed_at: Option<Instant>,
    /// What the first and the second got, and how long after the push.
    got: [Option<(Vec<u64>, Duration)>; 2],
    /// A connection was lost or a command rejected, as when a node leaves.
    is_void: bool,
}

impl Drill {
    pub(super) fn new(number: usize, caller: impl Fn() -> Caller) -> Self {
        Self {
            key: format!("bell-{number}"),
            callers: std::array::from_fn(|_| caller().with_timeout(Duration::from_secs(30))),
            acted: 0,
            next_at: None,
            pushed_at: None,
            got: [None, None],
            is_void: false,
        }
    }

    pub(super) const fn is_judged(&self) -> bool {
        !self.is_void && matches!(self.got, [Some(_), Some(_)])
    }

    pub(super) const fn is_done(&self) -> bool {
        self.is_void || self.is_judged()
    }

    pub(super) fn turn(&mut self, sim: &mut Sim, dice: &mut Dice) {
        if self.is_done() {
            return;
        }
        for number in 0..self.acted {
            match (number, self.callers[number].poll(sim, dice)) {
                (_, Some(Answer::Lost | Answer::Reply(Resp::Error(_)))) => self.is_void = true,
                (FIRST | SECOND, Some(Answer::Reply(reply))) => {
                    let delay = self.pushed_at.map_or(Duration::ZERO, |at| sim.now() - at);
                    self.got[number - FIRST] = Some((jobs_in(&reply), delay));
                }
                _ => {}
            }
        }
        if self.acted > 0 && self.next_at.is_none() && self.callers[self.acted - 1].has_sent() {
            let at = sim.now() + STEP + Duration::from_millis(dice.below(500));
            self.next_at = Some(at);
            sim.wake_at(at);
            self.pushed_at = (self.acted > PUSHER).then(|| sim.now());
        }
        if self.acted > PUSHER || (self.acted > 0 && self.next_at.is_none_or(|at| sim.now() < at)) {
            return;
        }
        let command = match self.acted {
            PUSHER => format!("RPUSH {} job-1 job-2", self.key),
            _ => format!("BLPOP {} 20", self.key),
        };
        if self.acted == SECOND {
            self.callers[LEAVER].hang_up(sim, dice);
        }
        self.callers[self.acted].ask(sim, dice, vec![words(&command)]);
        (self.acted, self.next_at) = (self.acted + 1, None);
    }
}

/// What was wrong with the drills, on links that take this long.
pub(super) fn fault(drills: &[Drill], distance: Duration) -> Option<String> {
    let prompt = PROMPT + HOPS * distance;
    let mut judged = 0;
    let mut slow = 0;
    for drill in drills.iter().filter(|drill| !drill.is_void) {
        let [Some((first, delay)), Some((second, _))] = &drill.got else {
            continue;
        };
        if (first.as_slice(), second.as_slice()) != (&[1], &[2]) {
            return Some(format!(
                "the clients blocked on {} got {first:?} and {second:?}",
                drill.key
            ));
        }
        judged += 1;
        slow += usize::from(*delay > prompt);
    }
    (slow > 1 && 2 * slow > judged).then(|| format!("{slow} of {judged} pushes took over {prompt:?} to wake a client"))
}
