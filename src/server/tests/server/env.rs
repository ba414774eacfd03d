//! The environment of a core on real sockets and executors: steering, waiting, stopping.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::task::Poll;
use std::time::{Duration, Instant};

use generation_env::disk::{BLOCK_BYTES, Open};
use generation_env::{Env, Transmit};
use generation_runtime::backend::Backend;
use generation_runtime::executors::Executors;
use generation_runtime::net::port::{self, Port, PortError};
use tempfile::TempDir;

use crate::backends::{failing, filtered, on_each_backend};

on_each_backend!(
    a_stop_that_a_task_sees_first_ends_the_park,
    datagrams_go_to_the_core_their_connection_id_names,
    a_datagram_without_a_connection_id_still_reaches_some_core,
    parking_ends_at_the_deadline_and_never_before,
    tasks_go_on_while_the_core_is_parked,
    a_busy_core_still_serves_its_timers,
    a_request_to_stop_wakes_every_core,
    a_notice_from_another_thread_ends_the_park_under_way_or_the_next_one,
    files_are_written_in_blocks_read_anywhere_and_renamed,
    a_core_is_pinned_to_its_processor,
    operations_that_nobody_waits_for_do_no_harm,
    a_read_ends_with_its_file_whatever_its_buffer_held_before,
    tasks_and_timers_go_on_while_a_core_is_parked,
    a_panic_on_one_core_stops_the_node_and_is_reported,
    a_core_does_not_sleep_on_a_runnable_task_under_contention,
);

/// Far longer than anything here takes, even on a busy machine: what lasts this long has failed.
const HANG: Duration = Duration::from_secs(20);
const BUFFER_BYTES: usize = 1 << 20;

fn open(cores: u16) -> Port {
    port::open(SocketAddr::from(([127, 0, 0, 1], 0)), cores, BUFFER_BYTES).unwrap()
}

/// Echoes every datagram with the core's index in front, until asked to stop.
async fn echo(env: Env) {
    let mut datagrams = Vec::new();
    while !env.stopping() {
        env.receive(64, &mut datagrams);
        let idle = datagrams.is_empty();
        for datagram in datagrams.drain(..) {
            let mut answer = vec![env.core() as u8];
            answer.extend_from_slice(&datagram.payload);
            let transmit = Transmit {
                remote: datagram.remote,
                local_ip: datagram.local_ip,
                ecn: 0,
                segment_size: None,
            };
            env.transmit(&transmit, &answer);
        }
        if idle {
            env.park(None).await;
        }
        env.yield_now().await;
    }
}

/// A directory for cores that keep nothing in it.
fn scratch() -> TempDir {
    tempfile::tempdir().unwrap()
}

fn client(server: SocketAddr) -> UdpSocket {
    let client = UdpSocket::bind("127.0.0.1:0").unwrap();
    client.connect(server).unwrap();
    client.set_read_timeout(Some(HANG)).unwrap();
    client
}

/// Sends one datagram and returns what came back.
fn ask(client: &UdpSocket, payload: &[u8]) -> Vec<u8> {
    client.send(payload).unwrap();
    let mut answer = [0; 2048];
    let length = loop {
        match client.recv(&mut answer) {
            // The kernel interrupts this thread when it frees the ring with which the thread has probed for io_uring.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => break result.expect("an answer: the core sleeps although a datagram is there"),
        }
    };
    answer[..length].to_vec()
}

fn datagrams_go_to_the_core_their_connection_id_names(backend: Backend) {
    let cores = 3;
    let port = open(cores);
    assert!(port.steered);
    let address = port.address;
    let executors = Executors::start(backend, port, None, scratch().path(), echo, |_| ()).unwrap();
    for id in 0..=255_u8 {
        // A new socket each time: by the hash of the addresses they would be scattered.
        let client = client(address);
        let long = [0xc0, 0, 0, 0, 1, 8, id, 1, 2, 3, 4, 5, 6, 7];
        let short = [0x40, id, 1, 2, 3, 4, 5, 6, 7];
        for packet in [&long[..], &short[..]] {
            let answer = ask(&client, packet);
            assert_eq!(u16::from(answer[0]), u16::from(id) % cores);
            assert_eq!(&answer[1..], packet);
        }
    }
    executors.shared().stop();
    executors.join().unwrap();
}

fn a_datagram_without_a_connection_id_still_reaches_some_core(backend: Backend) {
    let port = open(2);
    let address = port.address;
    let executors = Executors::start(backend, port, None, scratch().path(), echo, |_| ()).unwrap();
    let client = client(address);
    for packet in [
        &[0x40][..],
        &[0xc0, 0, 0, 0, 1, 0, 0],
        &[0xc0, 0],
        &[0xc0, 0, 0, 0, 1, 8],
    ] {
        assert_eq!(&ask(&client, packet)[1..], packet);
    }
    executors.shared().stop();
    executors.join().unwrap();
}

#[test]
fn a_port_in_use_is_refused_with_its_remedy() {
    let held = UdpSocket::bind("127.0.0.1:0").unwrap();
    let error = port::open(held.local_addr().unwrap(), 1, BUFFER_BYTES).unwrap_err();
    assert!(matches!(error, PortError::InUse { .. }), "{error}");
    // A port of ours is not shared with a second node either.
    let port = open(2);
    assert!(matches!(
        port::open(port.address, 2, BUFFER_BYTES),
        Err(PortError::InUse { .. })
    ));
    let address = port.address;
    drop(port);
    port::open(address, 2, BUFFER_BYTES).expect("the port is free at once");
    let elsewhere = port::open(SocketAddr::from(([192, 0, 2, 1], 0)), 1, BUFFER_BYTES).unwrap_err();
    assert!(matches!(elsewhere, PortError::NotLocal(_)), "{elsewhere}");
}

fn parking_ends_at_the_deadline_and_never_before(backend: Backend) {
    for with_task in [false, true] {
        let executors = Executors::start(
            backend,
            open(1),
            None,
            scratch().path(),
            move |env: Env| async move {
                if with_task {
                    let sleeper = env.clone();
                    env.spawn(async move { sleeper.sleep_until(Instant::now() + HANG).await });
                }
                for wait in [Duration::ZERO, Duration::from_micros(300), Duration::from_millis(30)] {
                    let deadline = Instant::now() + wait;
                    while Instant::now() < deadline {
                        env.park(Some(deadline)).await;
                    }
                    env.sleep_until(deadline + wait).await;
                    assert!(Instant::now() >= deadline + wait);
                }
            },
            |_| (),
        )
        .unwrap();
        executors.join().unwrap();
    }
}

fn tasks_go_on_while_the_core_is_parked(backend: Backend) {
    let executors = Executors::start(
        backend,
        open(1),
        None,
        scratch().path(),
        |env: Env| async move {
            let done = std::rc::Rc::new(std::cell::Cell::new(0));
            for task in 1..=10_u64 {
                let inner = env.clone();
                let done = done.clone();
                env.spawn(async move {
                    inner.sleep_until(Instant::now() + Duration::from_millis(task)).await;
                    inner.yield_now().await;
                    done.set(done.get() + 1);
                    if done.get() == 10 {
                        inner.wake();
                    }
                });
            }
            let start = Instant::now();
            while done.get() < 10 {
                assert!(start.elapsed() < HANG);
                env.park(Some(start + HANG)).await;
            }
        },
        |_| (),
    )
    .unwrap();
    executors.join().unwrap();
}

fn a_busy_core_still_serves_its_timers(backend: Backend) {
    let executors = Executors::start(
        backend,
        open(1),
        None,
        scratch().path(),
        |env: Env| async move {
            let done = std::rc::Rc::new(std::cell::Cell::new(false));
            let inner = env.clone();
            let set = done.clone();
            env.spawn(async move {
                for _ in 0..10 {
                    inner.sleep_until(Instant::now() + Duration::from_millis(1)).await;
                }
                set.set(true);
            });
            // Never parks, so only yielding lets the reactor in.
            let start = Instant::now();
            while !done.get() {
                assert!(start.elapsed() < HANG, "a busy core starves its timers");
                env.yield_now().await;
            }
        },
        |_| (),
    )
    .unwrap();
    executors.join().unwrap();
}

fn a_request_to_stop_wakes_every_core(backend: Backend) {
    for with_task in [false, true] {
        let executors = Executors::start(
            backend,
            open(3),
            None,
            scratch().path(),
            move |env: Env| async move {
                if with_task {
                    let sleeper = env.clone();
                    env.spawn(async move { sleeper.sleep_until(Instant::now() + HANG).await });
                }
                echo(env).await;
            },
            |_| (),
        )
        .unwrap();
        let shared = executors.shared();
        let start = Instant::now();
        shared.stop();
        executors.join().unwrap();
        assert!(start.elapsed() < HANG / 2);
    }
}

fn a_notice_from_another_thread_ends_the_park_under_way_or_the_next_one(backend: Backend) {
    const NOTICES: u64 = 2_000;
    let put_down = Arc::new(AtomicU64::new(0));
    let found = Arc::new(AtomicU64::new(0));
    let to_find = Arc::clone(&put_down);
    let report = Arc::clone(&found);
    let executors = Executors::start(
        backend,
        open(1),
        None,
        scratch().path(),
        move |env: Env| {
            let to_find = Arc::clone(&to_find);
            let report = Arc::clone(&report);
            async move {
                while !env.stopping() {
                    report.store(to_find.load(Ordering::Acquire), Ordering::Release);
                    env.park(None).await;
                }
            }
        },
        |_| (),
    )
    .unwrap();
    let shared = executors.shared();
    for number in 1..=NOTICES {
        put_down.store(number, Ordering::Release);
        shared.notify(0);
        let start = Instant::now();
        while found.load(Ordering::Acquire) < number {
            assert!(start.elapsed() < HANG, "notice {number} woke nobody");
            std::hint::spin_loop();
            // Sometimes before the core sleeps, sometimes after.
            if number % 3 == 0 {
                std::thread::yield_now();
            }
        }
    }
    shared.stop();
    executors.join().unwrap();
}

/// Runs a future on a core with a directory of its own, and gives back what it returns.
fn on_a_core<T, F>(backend: Backend, work: impl Fn(Env) -> F + Clone + Send + 'static) -> T
where
    T: Send + 'static,
    F: Future<Output = T> + 'static,
{
    // Not in /tmp, which may be a file system that does not know O_DIRECT.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let executors = Executors::start(backend, open(1), None, directory.path(), work, |_| ()).unwrap();
    executors.join().unwrap().remove(0)
}

fn files_are_written_in_blocks_read_anywhere_and_renamed(backend: Backend) {
    on_a_core(backend, async |env: Env| {
        let disk = env.disk();
        disk.create_directory("a/b").await.unwrap();
        let file = disk.open("a/b/file", Open::CreateNew).await.unwrap();
        let again = disk.open("a/b/file", Open::CreateNew).await.unwrap_err();
        assert_eq!(again.kind(), ErrorKind::AlreadyExists);
        file.allocate(64 << 10).await.unwrap();
        assert_eq!(file.len().await.unwrap(), 64 << 10);
        let bytes: Vec<u8> = (0..3 * BLOCK_BYTES).map(|place| (place % 251) as u8).collect();
        file.write_at(BLOCK_BYTES as u64, &bytes).await.unwrap();
        file.sync_data().await.unwrap();
        for (offset, len) in [(0, 10), (4_090, 20), (5_000, 9_000), (4_096, 12_288), (16_380, 8)] {
            let read = file.read_at(offset, len).await.unwrap();
            let expected = (offset as usize..offset as usize + len).map(|place| {
                place
                    .checked_sub(BLOCK_BYTES)
                    .and_then(|place| bytes.get(place))
                    .map_or(0, |byte| *byte)
            });
            assert_eq!(*read, expected.collect::<Vec<u8>>(), "{len} bytes at {offset}");
        }
        assert_eq!(*file.read_at((64 << 10) - 3, 10).await.unwrap(), [0; 3]);
        assert!(file.read_at(1 << 20, 10).await.unwrap().is_empty());
        let half = file.write_at(0, &bytes[..100]).await.unwrap_err();
        assert_eq!(half.kind(), ErrorKind::InvalidInput);
        file.close().await.unwrap();
        disk.rename("a/b/file", "a/b/other").await.unwrap();
        disk.sync_directory("a/b").await.unwrap();
        assert_eq!(disk.list("a/b").await.unwrap(), ["other"]);
        let gone = disk.open("a/b/file", Open::Read).await.unwrap_err();
        assert_eq!(gone.kind(), ErrorKind::NotFound);
        let outside = disk.open("../file", Open::Read).await.unwrap_err();
        assert_eq!(outside.kind(), ErrorKind::InvalidInput);
        disk.remove("a/b/other").await.unwrap();
        assert!(disk.list("a/b").await.unwrap().is_empty());
    });
}

/// A write is durable by a flag or by a sync. With both failing it must fail, and with only the flag missing it must not.
#[test]
fn a_durable_write_on_epoll_is_synced() {
    let write = || {
        on_a_core(Backend::Epoll, async |env: Env| {
            let file = env.disk().open("file", Open::CreateNew).await.unwrap();
            file.write_at(0, &[1; BLOCK_BYTES]).await.unwrap();
            // Longer than what a core writes itself to a file in memory.
            let written = file.write_blocks(0, file.blocks(1 << 20), || ()).await;
            written.map_err(|error| error.raw_os_error())
        })
    };
    let with_failing_sync = || filtered(&[libc::SYS_fdatasync], failing(libc::EIO), write);
    let without_flag = |write: &(dyn Fn() -> _ + Sync)| filtered(&[libc::SYS_pwritev2], failing(libc::ENOSYS), write);
    assert_eq!(
        filtered(&[libc::SYS_pwritev2], failing(libc::EIO), write),
        Err(Some(libc::EIO))
    );
    assert_eq!(without_flag(&with_failing_sync), Err(Some(libc::EIO)));
    assert_eq!(without_flag(&write), Ok(()));
}

fn a_core_is_pinned_to_its_processor(backend: Backend) {
    let cpu = *generation_host::preflight::cpus().last().unwrap();
    let allowed = async |_| generation_host::preflight::cpus();
    let executors = Executors::start(backend, open(1), Some(&[cpu]), scratch().path(), allowed, |_| ());
    assert_eq!(executors.unwrap().join().unwrap(), [[cpu]]);
}

fn operations_that_nobody_waits_for_do_no_harm(backend: Backend) {
    on_a_core(backend, async |env: Env| {
        let disk = env.disk();
        let file = disk.open("file", Open::CreateNew).await.unwrap();
        let bytes = vec![7; 16 * BLOCK_BYTES];
        for round in 0..300_u64 {
            // More than the ring holds, each polled once and dropped.
            let mut write = Box::pin(file.write_at((round % 16) * BLOCK_BYTES as u64, &bytes));
            poll_fn(|context| {
                let _ = write.as_mut().poll(context);
                Poll::Ready(())
            })
            .await;
        }
        file.sync_data().await.unwrap();
        // What was given up may or may not be there; what is written now is.
        file.write_at(0, &bytes).await.unwrap();
        assert_eq!(*file.read_at(0, bytes.len()).await.unwrap(), bytes);
    });
}

fn a_read_ends_with_its_file_whatever_its_buffer_held_before(backend: Backend) {
    on_a_core(backend, async |env: Env| {
        let file = env.disk().open("file", Open::CreateNew).await.unwrap();
        let mut bytes: Vec<u8> = (0..9_usize << 20).map(|place| (place % 251) as u8).collect();
        file.write_at(0, &bytes).await.unwrap();
        // It ends in the middle of a block.
        bytes.extend([0; 100]);
        let end = bytes.len();
        file.allocate(end as u64).await.unwrap();
        for (offset, len) in [
            (1, 2 * end),
            (0, 9_000),
            (end - 200, 9_000),
            (end, 1),
            (end + 1, 1),
            (0, 0),
        ] {
            // One that was begun and is never looked at.
            drop(file.read_at(0, BLOCK_BYTES));
            let read = file.read_at(offset as u64, len).await.unwrap();
            assert!(
                *read == bytes[end.min(offset)..end.min(offset + len)],
                "{len} bytes at {offset}"
            );
        }
    });
}

fn tasks_and_timers_go_on_while_a_core_is_parked(backend: Backend) {
    on_a_core(backend, async |env: Env| {
        let begin = Instant::now();
        let count = Rc::new(Cell::new(0));
        for number in 0..10_u64 {
            let env = env.clone();
            let count = Rc::clone(&count);
            env.clone().spawn(async move {
                env.sleep_until(begin + Duration::from_millis(5 * number)).await;
                count.set(count.get() + 1);
                if number == 9 {
                    env.wake();
                }
            });
        }
        while count.get() < 10 {
            // Ended by the last task's wake; without it, and without a deadline, this would be for ever.
            env.park(None).await;
        }
        assert!(begin.elapsed() >= Duration::from_millis(45));
        // A task that was spawned is not run within the call.
        let cell = Rc::new(RefCell::new(0));
        let held = cell.borrow_mut();
        let task_env = env.clone();
        let task_cell = Rc::clone(&cell);
        env.spawn(async move {
            *task_cell.borrow_mut() = 1;
            task_env.wake();
        });
        drop(held);
        while *cell.borrow() == 0 {
            env.park(None).await;
        }
    });
}

fn a_panic_on_one_core_stops_the_node_and_is_reported(backend: Backend) {
    let (sender, ended) = mpsc::channel();
    let executors = Executors::start(
        backend,
        open(2),
        None,
        scratch().path(),
        |env: Env| async move {
            assert!(env.core() != 1, "core one gives up");
            echo(env).await;
        },
        move |core| {
            let _ = sender.send(core);
        },
    )
    .unwrap();
    ended.recv_timeout(HANG).unwrap();
    ended.recv_timeout(HANG).unwrap();
    let error = executors.join().unwrap_err().to_string();
    assert!(error.contains("core 1") && error.contains("gives up"), "{error}");
}

/// glommio sleeps on a runnable task when its preemption timer fires between two steps of its executor, as happens on a machine
/// short of processors. With that timer at 5 µs, 22 answers of 3,000 came only with the next completion of anything.
fn a_core_does_not_sleep_on_a_runnable_task_under_contention(backend: Backend) {
    const ROUNDS: u64 = 500;
    let port = open(1);
    let address = port.address;
    let stop = Arc::new(AtomicBool::new(false));
    let spinners: Vec<_> = (0..4)
        .map(|_| {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || {
                pin_to_first_cpu();
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            })
        })
        .collect();
    let executors = Executors::start(
        backend,
        port,
        Some(&[0]),
        scratch().path(),
        |env: Env| async move {
            // Each park meets a task that can run, or will in a moment.
            let sleeper = env.clone();
            env.spawn(async move {
                while !sleeper.stopping() {
                    sleeper.sleep_until(Instant::now() + Duration::from_millis(1)).await;
                }
            });
            echo(env).await;
        },
        |_| (),
    )
    .unwrap();
    let client = client(address);
    let mut late = 0;
    for round in 0..ROUNDS {
        let start = Instant::now();
        ask(&client, &round.to_le_bytes());
        late += u32::from(start.elapsed() > Duration::from_secs(2));
    }
    stop.store(true, Ordering::Relaxed);
    for spinner in spinners {
        spinner.join().unwrap();
    }
    executors.shared().stop();
    executors.join().unwrap();
    assert_eq!(late, 0, "the core slept on a runnable task");
}

fn a_stop_that_a_task_sees_first_ends_the_park(backend: Backend) {
    let (report, reports) = mpsc::channel();
    let run = move |env: Env| {
        let report = report.clone();
        async move {
            let task = env.clone();
            let started = report.clone();
            env.spawn(async move {
                started.send(()).unwrap();
                // It holds the thread, so that the park cannot look first.
                while !task.stopping() {
                    std::thread::yield_now();
                }
            });
            while !env.stopping() {
                env.park(None).await;
            }
            report.send(()).unwrap();
        }
    };
    let executors = Executors::start(backend, open(1), None, scratch().path(), run, |_| ()).unwrap();
    reports.recv_timeout(HANG).unwrap();
    executors.shared().stop();
    reports.recv_timeout(HANG).expect("the end of the park");
    executors.join().unwrap();
}

fn pin_to_first_cpu() {
    let mut cpus = rustix::thread::CpuSet::new();
    cpus.set(0);
    rustix::thread::sched_setaffinity(None, &cpus).unwrap();
}
