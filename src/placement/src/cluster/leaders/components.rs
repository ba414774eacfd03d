//! The strongly connected components of a directed graph (Tarjan, *Depth-First Search and Linear Graph Algorithms*, 1972), without
//! recursion.

/// By vertex: a number that two of the `count` vertices share if and only if each can be reached from the other.
pub(super) fn components<I: Iterator<Item = usize>>(count: usize, successors: impl Fn(usize) -> I) -> Vec<usize> {
    // By vertex: its place on `open` when it was visited, and its component once that is complete.
    let mut places = vec![None; count];
    let mut components = vec![None; count];
    // The visited vertices without a component.
    let mut open = Vec::new();
    // The path of the search: each vertex with its other successors, and the lowest place that it is known to reach.
    let mut path: Vec<(usize, I, usize)> = Vec::new();
    for root in 0..count {
        let mut next = Some(root);
        loop {
            if let Some(vertex) = next.filter(|vertex| places[*vertex].is_none()) {
                places[vertex] = Some(open.len());
                path.push((vertex, successors(vertex), open.len()));
                open.push(vertex);
            }
            let Some((vertex, rest, lowest)) = path.last_mut() else {
                break;
            };
            next = rest.next();
            if let Some(successor) = next {
                let place = places[successor].filter(|_| components[successor].is_none());
                *lowest = place.map_or(*lowest, |place| place.min(*lowest));
                continue;
            }
            let vertex = *vertex;
            let lowest = *lowest;
            path.pop();
            if places[vertex] == Some(lowest) {
                open.drain(lowest..)
                    .for_each(|member| components[member] = Some(vertex));
            } else if let Some((.., above)) = path.last_mut() {
                *above = lowest.min(*above);
            }
        }
    }
    components.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const COUNT: usize = 10;

    proptest! {
        #[test]
        fn vertices_share_a_component_if_they_reach_each_other(edges in prop::collection::vec((0..COUNT, 0..COUNT), 0..25)) {
            let mut reaches: [[bool; COUNT]; COUNT] = std::array::from_fn(|a| std::array::from_fn(|b| a == b));
            for &(a, b) in edges.iter().cycle().take(COUNT * edges.len()) {
                for row in &mut reaches {
                    row[b] |= row[a];
                }
            }
            let found = components(COUNT, |vertex| edges.iter().filter(move |(a, _)| *a == vertex).map(|(_, b)| *b));
            for (a, b) in (0..COUNT * COUNT).map(|pair| (pair / COUNT, pair % COUNT)) {
                prop_assert_eq!(found[a] == found[b], reaches[a][b] && reaches[b][a]);
            }
        }
    }
}
