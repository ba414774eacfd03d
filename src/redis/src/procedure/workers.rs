//! Recognises the writes by which queue libraries' workers keep their books, so that they may use the reserve of a full database.
//!
//! A producer or a session writes none of these. Only a unit that has not fitted is looked at.

/// Parts of the names of keys that only workers write.
const NAME_PARTS: [&[u8]; 10] = [
    // Celery: bindings.
    b"_kombu.binding.",
    // RQ: registration, heartbeats, locks, and what became of a job.
    b"rq:worker",
    b"rq:clean_",
    b":intermediate:first_seen:",
    b"rq:scheduler",
    b"rq:execution",
    b"rq:wip:",
    b"rq:results:",
    b"rq:finished:",
    b"rq:failed:",
];

/// The ends of such names: Celery's jobs in progress, and `BullMQ`'s check for stalled ones.
const NAME_ENDS: [&[u8]; 5] = [
    b"unacked",
    b"unacked_index",
    b"unacked_mutex",
    b":stalled",
    b":stalled-check",
];

/// Parts of the names of Celery's results and of the counters of its groups.
const RESULT_PARTS: [&[u8]; 3] = [b"celery-task-meta-", b"celery-taskset-meta-", b"chord-unlock-"];

/// How much of each end of an added job is searched. Its headers stand before or behind its arguments.
const SEARCHED_BYTES: usize = 2 << 10;

/// Whether only a worker writes this key.
pub fn is_workers_key(key: &[u8]) -> bool {
    NAME_ENDS.iter().any(|end| key.ends_with(end)) || NAME_PARTS.iter().any(|part| after(key, part).is_some())
}

/// Whether this key is the result of a job, of a library that may keep those apart from its queues.
pub fn is_results_key(key: &[u8]) -> bool {
    RESULT_PARTS.iter().any(|part| after(key, part).is_some())
}

/// Whether the bytes that were added to a collection are a job that has been in a queue before, and would be lost if they were refused.
pub fn is_requeued(added: &[u8]) -> bool {
    let len = added.len().min(SEARCHED_BYTES);
    [&added[..len], &added[added.len() - len..]].into_iter().any(|part| {
        let is_celerys_retry = number_after(part, b"\"retries\": ").is_some_and(|retries| retries > 0);
        let has_failed_in_sidekiq =
            [&b"\"failed_at\":"[..], b"\"retry_count\":"].map(|name| number_after(part, name).is_some()) == [true; 2];
        // Sidekiq moves a job that is due out of its schedule, and enqueues it with another request. Its times are seconds, or milliseconds.
        let times = number_after(part, b"\"created_at\":").zip(number_after(part, b"\"enqueued_at\":"));
        let second = |time: u64| if time > 1 << 36 { 1_000 } else { 1 };
        is_celerys_retry
            || has_failed_in_sidekiq
            || times.is_some_and(|(created, enqueued)| enqueued > created.saturating_add(second(created)))
    })
}

fn after<'a>(text: &'a [u8], part: &[u8]) -> Option<&'a [u8]> {
    memchr::memmem::find(text, part).map(|at| &text[at + part.len()..])
}

fn number_after(text: &[u8], name: &[u8]) -> Option<u64> {
    let rest = after(text, name)?;
    let len = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    str::from_utf8(&rest[..len]).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_producers_and_sessions_write_is_no_workers() {
        for key in [
            "unacked",
            "app:unacked_mutex",
            "rq:workers",
            "rq:clean_started_registry:default",
            "bull:a:stalled",
        ] {
            assert!(is_workers_key(key.as_bytes()), "{key}");
        }
        for key in [
            "celery",
            "rq:job:1",
            "rq:queue:default",
            "rq:queues",
            "session:1",
            "bull:a:wait",
        ] {
            assert!(
                !is_workers_key(key.as_bytes()) && !is_results_key(key.as_bytes()),
                "{key}"
            );
        }
        assert!(is_results_key(b"celery-task-meta-1") && !is_workers_key(b"celery-task-meta-1"));
        for (job, expected) in [
            (r#"{"headers": {"retries": 0}}"#, false),
            (r#"{"headers": {"retries": 2}}"#, true),
            (r#"{"args":[{"failed_at":1800000000}]}"#, false),
            (r#"{"failed_at":1800000000.9,"retry_count":0}"#, true),
            (r#"{"created_at":1800000000.9,"enqueued_at":1800000001.0}"#, false),
            (r#"{"created_at":1800000000.9,"enqueued_at":1800000015.0}"#, true),
            (r#"{"created_at":1800000000900,"enqueued_at":1800000000950}"#, false),
            (r#"{"created_at":1800000000900,"enqueued_at":1800000015000}"#, true),
        ] {
            assert_eq!(is_requeued(job.as_bytes()), expected, "{job}");
            assert_eq!(
                is_requeued(&[&[b' '; 9_000], job.as_bytes()].concat()),
                expected,
                "{job}"
            );
        }
    }
}
