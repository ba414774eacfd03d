use std::pin::Pin;
use std::rc::Rc;

use openraft_rt::testing::Suite;

use super::{Driver, Runtime, with_driver};
use crate::runtime::testing::Bench;

/// openraft's own suite for runtimes.
#[test]
fn the_conformance_suite_passes() {
    with_driver(Rc::new(Bench::new()), Suite::<Runtime>::test_all);
}

/// Runs what blocks beside the tasks of a core's scheduler.
struct Scheduled(Bench);

impl Driver for Scheduled {
    fn drive(&self, future: Pin<&mut dyn Future<Output = ()>>) {
        self.0.run(self.0.tasks().drive(future));
    }
}

#[test]
fn the_conformance_suite_passes_on_a_scheduler() {
    with_driver(Rc::new(Scheduled(Bench::new())), Suite::<Runtime>::test_all);
}
