//! `math.random`. Each task draws from its own seed, through a keyed hash that does not reveal it. After `math.randomseed` the numbers are
//! Redis's for that seed.

use crate::library_state::Generator;
use crate::stack::{Function, Index, Stack};

pub(super) const FUNCTIONS: &[(&str, Function)] = &[("random", random), ("randomseed", seed)];

fn random(stack: &Stack<'_>) -> Index {
    let cell = &stack.context().libraries.random;
    let mut generator = cell.get();
    let fraction = generator.fraction();
    cell.set(generator);
    let (low, high) = match stack.top() {
        0 => {
            stack.push_number(fraction);
            return 1;
        }
        1 => (1, stack.check_integer(1)),
        2 => (stack.check_integer(1), stack.check_integer(2)),
        _ => stack.raise("wrong number of arguments"),
    };
    if low > high {
        stack.raise_argument(stack.top(), "interval is empty");
    }
    stack.push_number((fraction * (high.abs_diff(low) as f64 + 1.0)).floor() + low as f64);
    1
}

fn seed(stack: &Stack<'_>) -> Index {
    let seed = stack.check_integer(1).cast_unsigned() & u64::from(u32::MAX);
    stack
        .context()
        .libraries
        .random
        .set(Generator::Seeded(seed << 16 | 0x330E));
    0
}
