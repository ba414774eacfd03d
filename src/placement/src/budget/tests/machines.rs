//! Each state machine by itself: its fencing, and when it has work.

use super::*;

const TERM: Term = Term { epoch: 0, number: 5 };

fn ballot(node: u64, number: u64) -> Ballot {
    let term = Term { epoch: 0, number };
    let tenure = Tenure { term, nonce: 0 };
    Ballot { node, tenure }
}

fn requested(actions: impl IntoIterator<Item = Action>) -> Tenure {
    match actions.into_iter().last() {
        Some(Action::ConfirmLeadership(tenure)) => tenure,
        other => panic!("no confirmation was requested: {other:?}"),
    }
}

fn notices(actions: Vec<Action>) -> Vec<Notice> {
    let notice = |action| match action {
        Action::Send {
            message: Message::Notice(_, notice),
            ..
        } => Some(notice),
        _ => None,
    };
    actions.into_iter().filter_map(notice).collect()
}

/// A confirmed coordinator of one node with 8 MiB, to which one shard for each of `shards` has reported.
fn in_office(cx: &mut PollContext, shards: &[Usage]) -> Coordinator {
    let mut coordinator = Coordinator::default();
    coordinator.set_term(Some(TERM));
    coordinator.set_topology(Some(one_node(8 * MIB, shards.len())), vec![1]);
    let tenure = requested(coordinator.poll(cx, &|_| true));
    assert_eq!(coordinator.poll(cx, &|_| true), [], "nothing precedes the confirmation");
    coordinator.handle_confirmation(tenure, true);
    let report = |(shard, usage): (u16, &Usage)| Report {
        shard,
        usage: *usage,
        ..Report::default()
    };
    let reports = (0..).zip(shards).map(report).collect();
    coordinator.handle_reports(1, Ballot { node: 1, tenure }, reports, cx.now_ms);
    coordinator
}

#[test]
fn orders_are_sent_only_after_a_confirmation_of_their_own_office() {
    for is_confirmed in [true, false] {
        let cx = &mut context(1);
        let mut coordinator = in_office(cx, &[idle(MIB, MIB); 2]);
        let actions = coordinator.poll(cx, &|_| true);
        let tenure = requested(actions.clone());
        assert!(notices(actions).iter().all(|notice| notice.orders.is_empty()));
        coordinator.handle_confirmation(Tenure { nonce: 99, ..tenure }, true);
        assert_eq!(coordinator.poll(cx, &|_| true), []);
        coordinator.handle_confirmation(tenure, is_confirmed);
        let sent = notices(coordinator.poll(cx, &|_| true));
        assert_eq!(sent.iter().any(|notice| !notice.orders.is_empty()), is_confirmed);
        assert_eq!(
            coordinator.ledger().unwrap().usage(0).is_some(),
            is_confirmed,
            "a new office knows nothing"
        );
    }
}

#[test]
fn an_idle_coordinator_only_repeats_its_notice_once_a_second_however_often_it_is_polled() {
    for interval_ms in [100, 250] {
        let cx = &mut context(1);
        let mut coordinator = in_office(cx, &[idle(4 * MIB, MIB); 2]);
        assert_eq!(notices(coordinator.poll(cx, &|_| true)).len(), 1);
        let mut sent = Vec::new();
        while cx.now_ms < 2_000 {
            cx.now_ms += interval_ms;
            for action in coordinator.poll(cx, &|_| true) {
                assert!(matches!(action, Action::Send { is_urgent: false, .. }), "{action:?}");
                sent.push(cx.now_ms);
            }
        }
        assert_eq!(sent, [1_000, 2_000]);
    }
}

#[test]
fn a_change_of_a_budget_or_of_spare_memory_is_announced_by_the_next_periodic_poll() {
    let cx = &mut context(1);
    let mut coordinator = in_office(cx, &[idle(4 * MIB, MIB); 2]);
    let mut announced = |coordinator: &mut Coordinator| notices(coordinator.poll(cx, &|_| true))[0].node_bytes;
    assert_eq!(announced(&mut coordinator), 8 * MIB);
    coordinator.set_spare_bytes(1, 100);
    assert_eq!(announced(&mut coordinator), 8 * MIB + 100);
    coordinator.set_topology(Some(one_node(8 * MIB + 1, 2)), vec![1]);
    assert_eq!(announced(&mut coordinator), 8 * MIB + 101);
}

#[test]
fn a_live_node_that_has_not_reported_is_waited_for_only_where_nodes_have_spare_memory() {
    let cx = &mut context(1);
    let mut coordinator = in_office(cx, &[idle(4 * MIB, MIB); 2]);
    let mut topology = one_node(8 * MIB, 2);
    topology.nodes.insert(2, MIB);
    coordinator.set_topology(Some(topology), vec![1, 2]);
    let mut budgets = |node, spare_bytes, is_alive| {
        coordinator.set_spare_bytes(node, spare_bytes);
        cx.now_ms += 1_000;
        let sent = notices(coordinator.poll(cx, &|_| is_alive));
        sent.iter().map(|notice| notice.node_bytes).collect::<Vec<_>>()
    };
    assert_eq!(budgets(1, 0, true), [8 * MIB, MIB]);
    assert_eq!(budgets(1, 50, true), [0, 0]);
    assert_eq!(budgets(1, 50, false), [8 * MIB + 50]);
    assert_eq!(budgets(2, 70, true), [8 * MIB + 50, MIB + 70]);
}

#[test]
fn a_replica_is_admitted_only_in_office_and_may_use_spare_memory() {
    let mut coordinator = in_office(&mut context(1), &[idle(4 * MIB, MIB); 2]);
    let mut topology = one_node(8 * MIB, 2);
    topology.nodes.insert(2, 3 * MIB);
    assert!(!coordinator.admit_replica(&topology, 0, 2, 0));
    coordinator.set_spare_bytes(2, MIB);
    assert!(coordinator.admit_replica(&topology, 0, 2, 0));
    coordinator.set_term(None);
    assert!(!coordinator.admit_replica(&topology, 0, 2, 0));
}

#[test]
fn a_leader_reports_once_it_is_confirmed_and_a_new_coordinator_voids_its_orders() {
    let cx = &mut context(1);
    let mut budget = ShardBudget::default();
    budget.set_term(Some(TERM));
    let mut poll = |budget: &mut ShardBudget, coordinator| {
        budget.set_usage(0, idle(MIB, 0), vec![1]);
        budget.poll(cx, coordinator)
    };
    let tenure = requested(poll(&mut budget, ballot(1, 1)));
    assert_eq!(poll(&mut budget, ballot(1, 1)), None);
    budget.handle_confirmation(tenure, true);
    assert!(matches!(
        poll(&mut budget, ballot(1, 1)),
        Some(Action::Send { to: 1, .. })
    ));
    let order = |number| Order {
        shard: 0,
        tenure,
        number,
        budget_bytes: 2 * MIB,
        may_evict: false,
    };
    assert_eq!(budget.handle_order(order(2)), Some(Action::SetBudget(order(2))));
    assert_eq!([1, 2].map(|number| budget.handle_order(order(number))), [None, None]);
    assert_ne!(requested(poll(&mut budget, ballot(2, 2))), tenure);
    assert_eq!(budget.handle_order(order(3)), None);
    budget.handle_confirmation(tenure, true);
    assert!(
        !budget.can_report(),
        "that confirmation began before the new coordinator was known"
    );
}

#[test]
fn a_coordinator_gives_way_to_one_of_a_lower_term_only_after_its_timeout() {
    let mut known = KnownCoordinator::default();
    assert!(known.handle_notice(ballot(2, 2), 0));
    assert!(!known.handle_notice(ballot(1, 1), COORDINATOR_TIMEOUT_MS - 1));
    assert_eq!(known.ballot(), Some(ballot(2, 2)));
    assert!(known.handle_notice(ballot(1, 1), COORDINATOR_TIMEOUT_MS));
    assert_eq!(known.ballot(), Some(ballot(1, 1)));
}
