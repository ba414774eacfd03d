//! Futures that wait for virtual time.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use crate::world::{TimerKey, World};

/// Which clock a deadline is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Clock {
    Node,
    World,
}

struct Sleep {
    world: Rc<RefCell<World>>,
    node: usize,
    clock: Clock,
    deadline: Instant,
    timer: Option<TimerKey>,
}

/// Waits until `at` on the world's clock, on behalf of a node.
pub(crate) fn until(world: &Rc<RefCell<World>>, node: usize, at: Instant) -> impl Future<Output = ()> + use<> {
    Sleep {
        world: Rc::clone(world),
        node,
        clock: Clock::World,
        deadline: at,
        timer: None,
    }
}

/// Waits until `at` on a node's own clock.
pub(crate) fn until_node_time(
    world: &Rc<RefCell<World>>,
    node: usize,
    at: Instant,
) -> impl Future<Output = ()> + use<> {
    Sleep {
        world: Rc::clone(world),
        node,
        clock: Clock::Node,
        deadline: at,
        timer: None,
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let mut world = this.world.borrow_mut();
        if let Some(timer) = this.timer.take() {
            world.cancel(timer);
        }
        let now = match this.clock {
            Clock::Node => world.node_now(this.node),
            Clock::World => world.now,
        };
        if now >= this.deadline {
            return Poll::Ready(());
        }
        let waker = context.waker().clone();
        this.timer = Some(match this.clock {
            Clock::Node => world.wake_at_node_time(this.node, this.deadline, waker),
            Clock::World => world.wake_at(Some(this.node), this.deadline, waker),
        });
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(timer) = self.timer {
            self.world.borrow_mut().cancel(timer);
        }
    }
}
